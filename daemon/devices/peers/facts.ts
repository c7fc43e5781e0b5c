/**
 * Asks the other hosts why a volume is in trouble, so that its status shows the present cause
 * (core/control/peer-text.ts). A volume without such trouble causes no message.
 */
import { fallBackOn } from '../../../core/base/expected-errors.ts';
import type { DeviceKind } from '../../../core/control/commands.ts';
import { ControlError, isControlError } from '../../../core/control/error.ts';
import { findPeerHost, listPeerHosts } from '../../../core/control/leg-name.ts';
import { NO_PEER_FACTS, type PeerFacts } from '../../../core/control/peer-text.ts';
import { getHealthyLegs } from '../../../core/control/redundancy.ts';
import type { DeviceStatus } from '../../../core/control/status.ts';
import { isOutdated } from '../../../core/handover/outdating.ts';
import { parsePeerUri } from '../../../core/nbd/uri.ts';
import { withTimeout } from '../../host/os/timing.ts';
import { findAtFormerEnds } from '../../legs/former-end.ts';
import { readOneLegMetadata } from '../../legs/inspect/superblocks.ts';
import type { OpenLegs } from '../../legs/open-legs.ts';
import { hasContact } from '../../nbd/remote/contacts.ts';
import { getHostName } from '../../nbd/remote/peers.ts';
import type { DeviceDefinition } from '../../state/device-record.ts';
import type { OutdatedMarks } from '../../state/outdated-marks.ts';
import { ask, NoAnswerError } from './messages.ts';
import type { ServedStatus } from './status.ts';

/** The parts of a running device that this module reads. */
interface Device {
  readonly name: string;
  readonly kind: DeviceKind;
  readonly definition: DeviceDefinition;
  readonly currentLegs: OpenLegs;
  readonly forwarding: { readonly lastSilence: string | null } | null;
  readonly standings: { readonly lastErrors: ReadonlyMap<string, string> };
}

/** Two rounds of requests must fit in the time for which a forwarding host waits for the status. */
const QUICK = { timeoutMs: 2000 };
/** For this long after a host was found silent, a report waits only briefly for the next attempt. */
const SILENCE_MEMORY_MS = 10_000;
const RECHECK_WAIT_MS = 250;

/** The requests in flight, which all devices share, and the latest silence of each host. */
const probes = new Map<string, Promise<string | null>>();
const silences = new Map<string, { readonly why: string; readonly timeMs: number }>();

/** Returns the error if the host does not answer, or else null. A refusal is an answer. */
export function findSilence(host: string, name: string): Promise<string | null> {
  const start = async (): Promise<string | null> => {
    const outcome = await ask({ host, name }, { action: 'volume' }, QUICK).catch(
      (error: unknown) => error,
    );
    probes.delete(host);
    silences.delete(host);
    if (!(outcome instanceof NoAnswerError)) return null;
    silences.set(host, { why: outcome.message, timeMs: performance.now() });
    return outcome.message;
  };
  const probe = probes.get(host) ?? start();
  probes.set(host, probe);
  const last = silences.get(host);
  const isRecent = last !== undefined && performance.now() - last.timeMs < SILENCE_MEMORY_MS;
  return isRecent ? withTimeout(probe, RECHECK_WAIT_MS, last.why) : probe;
}

/** Returns what the peers now say about the problems in `status`. Never rejects. */
export async function gatherPeerFacts(
  status: DeviceStatus,
  device: Device | undefined,
): Promise<PeerFacts> {
  const { name, forward, cause } = status;
  if (forward !== undefined) {
    if (cause?.code !== 'no-serving-host') return NO_PEER_FACTS;
    const why = await findSilence(forward.host, name);
    if (why !== null) return describeSilentServer(name, forward.host, why, cause.legs);
    return { ...NO_PEER_FACTS, isServerBack: cause.detail === device?.forwarding?.lastSilence };
  }
  const healthy = getHealthyLegs(status);
  const legs = status.legs
    .filter((one) => !healthy.includes(one) && (one.state !== 'resyncing' || one.recovery !== null))
    .map(({ leg }) => leg);
  const hosts = listPeerHosts(legs);
  if (hosts.length === 0 || status.state === 'starting') return NO_PEER_FACTS;
  const others = hosts.filter((host) => host !== getHostName());
  const silentHosts = await collect(
    others,
    async (host) => (await findSilence(host, name)) ?? undefined,
  );
  const allLegs = status.legs.map(({ leg }) => leg);
  const mayBeStale =
    silentHosts.size > 0 && !(await canVouchForLegs(allLegs, [...silentHosts.keys()]));
  const silence = { ...NO_PEER_FACTS, silentHosts, doubtedVolume: mayBeStale ? name : null };
  if (device === undefined) return silence;
  const answering = (host: string | null): boolean => host !== null && !silentHosts.has(host);
  const [exports, rivals] = await Promise.all([
    collect(
      legs.filter((leg) => answering(findPeerHost(leg))),
      findExportProblem,
    ),
    collect(
      others.filter(answering),
      async (host) => (await servesApart(host, status)) || undefined,
    ),
  ]);
  const [other] = rivals.keys();
  const split = other === undefined ? null : { other, self: getHostName() };
  return { ...silence, exports, split, markErrors: device.standings.lastErrors };
}

/** Returns the facts for a forwarding host whose serving host has not answered. */
export async function describeSilentServer(
  name: string,
  host: string,
  why: string,
  legs: readonly string[],
): Promise<PeerFacts> {
  const remaining = legs
    .flatMap((leg) => parsePeerUri(leg) ?? [])
    .filter((leg) => leg.host !== host);
  const verdicts = remaining.map((target) =>
    ask(target, { action: 'usable' }, QUICK).then(
      ({ isUsable }) => isUsable,
      // If a host cannot tell, `dmio failover` decides.
      fallBackOn(isControlError, true),
    ),
  );
  const [canVouch, ...usable] = await Promise.all([canVouchForLegs(legs, [host]), ...verdicts]);
  return {
    ...NO_PEER_FACTS,
    silentHosts: new Map([[host, why]]),
    hasUsableLeg: usable.includes(true),
    doubtedVolume: canVouch ? null : name,
  };
}

/**
 * Returns true if this host, or a remaining host with a leg, would know of an earlier failover that has left
 * the volume to `lostHosts` (daemon/nbd/remote/contacts.ts), or if the witness lists a remaining leg. Never rejects.
 */
export async function canVouchForLegs(
  legs: readonly string[],
  lostHosts: readonly string[],
): Promise<boolean> {
  const targets = legs.flatMap((leg) => parsePeerUri(leg) ?? []);
  if (targets.some(({ host, name }) => hasContact(host, name))) return true;
  const answers = await Promise.all(
    targets
      .filter(({ host }) => !lostHosts.includes(host))
      .map((target) =>
        ask(target, { action: 'usable' }, QUICK).catch(fallBackOn(isControlError, null)),
      ),
  );
  return answers.some((answer) => answer?.hasContact === true || answer?.isListed === true);
}

/**
 * Returns false if no mirror could start from the leg that this device exports. The advice and the takeover with a
 * witness depend on this, so the superblock is searched as in a takeover: a resize may have enlarged the leg.
 */
export async function isLegUsable(
  device: Device | undefined,
  marks: OutdatedMarks,
): Promise<boolean> {
  if (device?.kind !== 'linear') return false;
  const [path = ''] = device.definition.spec.legs;
  const leg = device.currentLegs.getBlockDeviceOrAbsent(path);
  const [found] = await findAtFormerEnds([leg], [await readOneLegMetadata(leg)]);
  if (found?.kind !== 'superblock') return false;
  const { superblock } = found;
  const own = superblock.legs.find(({ uuid }) => uuid === superblock.legUuid);
  return own?.state === 'in-sync' && !isOutdated(await marks.read(device.name), superblock);
}

/** Maps each key to its result, unless that is undefined. */
async function collect<T>(
  keys: readonly string[],
  find: (key: string) => Promise<T | undefined>,
): Promise<Map<string, T>> {
  const values = await Promise.all(keys.map(find));
  return new Map(
    keys.flatMap((key, i) => (values[i] === undefined ? [] : [[key, values[i]] as const])),
  );
}

async function fetchLocalStatus(target: { host: string; name: string }): Promise<ServedStatus> {
  return (await ask(target, { action: 'status', cells: 0, isLocal: true }, QUICK)).status;
}

/** Returns why the host of a leg cannot export it, null if it can, or undefined if that is unknown. */
async function findExportProblem(leg: string): Promise<string | null | undefined> {
  const target = parsePeerUri(leg);
  if (target === null) return undefined;
  try {
    const { state, conditions } = await fetchLocalStatus(target);
    return state === 'failed' ? (conditions[0]?.message.split('. ')[0] ?? 'it has failed') : null;
  } catch (error) {
    const isAbsent = error instanceof ControlError && error.code === 'no-device';
    return isAbsent ? `it has no device ${target.name}` : undefined;
  }
}

/**
 * Returns true if `host` and this host each accept writes on legs that the other has given up. The two
 * sides of a move list the same legs, and a server that a failover has replaced waits or has failed.
 */
async function servesApart(host: string, own: DeviceStatus): Promise<boolean> {
  const isWriting = ({ state, waitsFor }: ServedStatus): boolean =>
    state !== 'failed' && state !== 'starting' && waitsFor.length === 0;
  if (!isWriting(own)) return false;
  const other = await fetchLocalStatus({ host, name: own.name }).catch(
    fallBackOn(isControlError, null),
  );
  if (other?.uuid !== own.uuid || other.forward !== undefined || !isWriting(other)) return false;
  const listInSync = ({ legs }: ServedStatus): string[] =>
    legs.filter(({ state }) => state === 'in-sync').map(({ leg }) => leg);
  return !listInSync(other).some((leg) => listInSync(own).includes(leg));
}
