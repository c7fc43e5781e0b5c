/**
 * Implements `dmio failover`, which continues all volumes without a host that is powered off.
 * core/handover/README.md gives the steps.
 *
 * The command keeps no state of its own. It asks the remaining hosts what they have, and lets one of
 * them do what is left, so that it can be repeated on any host after an interruption.
 */
import { ignore, isOperationalError } from '../../../core/base/expected-errors.ts';
import type { CommandArgs } from '../../../core/control/commands.ts';
import { formatAdvice } from '../../../core/control/device-text.ts';
import { ControlError, isControlError } from '../../../core/control/error.ts';
import {
  findPeerHost,
  isLegDeviceName,
  listPeerHosts,
  toLegDeviceName,
  toVolumeName,
} from '../../../core/control/leg-name.ts';
import { adviseOnDoubt, adviseOnNewerData } from '../../../core/control/peer-text.ts';
import { shellQuote } from '../../../core/control/shell-quote.ts';
import type { FailoverReport } from '../../../core/control/status.ts';
import { formatIsoTime } from '../../../core/mirror/format/bytes.ts';
import { formatPeerUri, parsePeerUri } from '../../../core/nbd/uri.ts';
import { isOwned } from '../../../core/nbd/writer.ts';
import type { Device } from '../../devices/device.ts';
import { canVouchForLegs } from '../../devices/peers/facts.ts';
import {
  ask,
  CHANGE_TIMEOUT,
  identifyAll,
  NoAnswerError,
  selectStates,
  type HostState,
  type PeerAnswer,
  type PeerRequest,
} from '../../devices/peers/messages.ts';
import { MAX_PEER_ITEMS } from '../../devices/peers/status.ts';
import { resumeFailedDevice } from '../../devices/startup/restart.ts';
import { DeviceQueue } from '../../host/os/device-queue.ts';
import { describeError } from '../../host/os/system-error.ts';
import { getHostName, listOtherPeers, requirePeers } from '../../nbd/remote/peers.ts';
import { takeFromLostHost } from './assemble.ts';
import type { Services } from './handler.ts';
import { describeVolume } from './volumes.ts';

type VolumeResult = FailoverReport['volumes'][number];

/** Every message names a device. Those about a whole host use this name, which need not exist. */
const ANY_DEVICE = 'failover';
const MOVE_WAIT_MS = 60_000;

/**
 * Continues each volume of the remaining hosts without `host`, or only `volume`, and returns a result for each.
 * @throws ControlError with code `busy` if any peer gets an answer from `host`. Nothing has changed then.
 */
export async function failover(args: CommandArgs<'failover'>): Promise<FailoverReport> {
  const { host, volume } = args;
  requirePeers(host);
  if (host === getHostName())
    throw new ControlError('busy', `cannot fail over: ${host} is this host. Name the lost host`);
  const remaining = [getHostName(), ...listOtherPeers().filter((peer) => peer !== host)];
  const surveys = await Promise.all(remaining.map((peer) => surveyPeer(peer, host)));
  const reaching = surveys.find(({ isAnswering }) => isAnswering);
  if (reaching !== undefined) {
    throw new ControlError(
      'busy',
      `cannot fail over: ${host} still answers ${reaching.peer}, so nothing was changed. If ${host} must leave, shut it down`,
    );
  }
  const known = [...new Set(surveys.flatMap((survey) => survey.names))].sort();
  if (volume !== undefined && !known.includes(volume))
    throw new ControlError(
      'no-device',
      `cannot fail over: no remaining host has a volume ${volume}`,
    );
  const names = volume === undefined ? known : [volume];
  const results = new Map<string, VolumeResult>();
  const queue = new DeviceQueue();
  const run = async (name: string): Promise<void> => {
    const members = surveys.filter((one) => one.names.includes(name)).map(({ peer }) => peer);
    results.set(name, await failOverVolume(name, members, args));
  };
  await Promise.all(names.map((name) => queue.run(() => run(name))));
  return {
    host,
    volumes: names.flatMap((name) => results.get(name) ?? []),
    warnings: surveys.flatMap(({ warning }) => warning ?? []),
  };
}

interface PeerSurvey extends PeerAnswer<'failover-check'> {
  readonly peer: string;
  readonly warning?: string;
}

/** @throws ControlError if `peer` answers, but cannot take part */
async function surveyPeer(peer: string, host: string): Promise<PeerSurvey> {
  const target = { host: peer, name: ANY_DEVICE };
  // The real request waits for the peer's devices to start, so its timeout is too long for a dead peer.
  if (!(await isAnswering(peer))) {
    const warning = `${peer} does not answer either. If it is powered off too, run: dmio failover ${shellQuote(peer)}`;
    return { peer, isAnswering: false, names: [], warning };
  }
  const names: string[] = [];
  for (;;) {
    const request = { action: 'failover-check', host, after: names.at(-1) ?? '' } as const;
    const answer = await ask(target, request, CHANGE_TIMEOUT);
    names.push(...answer.names.filter((name) => name > request.after));
    const isComplete = answer.names.length < MAX_PEER_ITEMS || names.at(-1) === request.after;
    if (answer.isAnswering || isComplete) return { peer, isAnswering: answer.isAnswering, names };
  }
}

/** Returns true if the daemon of `host` answers, even with a refusal. */
function isAnswering(host: string): Promise<boolean> {
  return ask({ host, name: ANY_DEVICE }, { action: 'volume' }).then(
    () => true,
    (error: unknown) => !(error instanceof NoAnswerError),
  );
}

/** Never rejects. `members` are the remaining hosts that have the volume. */
async function failOverVolume(
  name: string,
  members: readonly string[],
  { host, acceptDataLoss }: CommandArgs<'failover'>,
): Promise<VolumeResult> {
  const request = (peer: string, take: boolean) =>
    ask({ host: peer, name }, { action: 'failover', host, take, acceptDataLoss }, CHANGE_TIMEOUT);
  const answers = await identifyAll(members, name, CHANGE_TIMEOUT);
  const [first] = [...answers.values()].filter(
    (answer): answer is HostState => !(answer instanceof ControlError),
  );
  const states = first === undefined ? [] : selectStates(answers, first.mirrorUuid);
  let server: string | null = null;
  try {
    const chosen = chooseServer(states, await sortByLegs(name, members), host);
    server = chosen;
    const take = states.some((state) => state.host === chosen && state.role === 'forward');
    const { role, isAffected, recordedMs } = await request(chosen, take);
    if (role !== 'serve') throw new ControlError('busy', 'it has just moved. Repeat the command');
    const evidence =
      recordedMs === undefined
        ? ''
        : `. The witness recorded at ${formatIsoTime(recordedMs)} that a remaining leg was in sync`;
    return isAffected
      ? {
          name,
          outcome: 'continued',
          server,
          message: `continues on ${server} without ${host}${evidence}`,
        }
      : { name, outcome: 'unaffected', server, message: `does not depend on ${host}` };
  } catch (error) {
    return { name, outcome: 'refused', server: null, message: describeError(error) };
  } finally {
    const forwarders = states.filter((state) => state.role === 'forward' && state.host !== server);
    // A forwarder that misses this message finds the new server later by itself.
    await Promise.allSettled(forwarders.map((state) => request(state.host, false)));
  }
}

/** Puts the hosts with a leg first, because a server without one is a further point of failure. */
async function sortByLegs(name: string, members: readonly string[]): Promise<string[]> {
  const answers = await Promise.all(
    members.map((host) => ask({ host, name }, { action: 'volume' })),
  );
  const legHosts = listPeerHosts(answers.flatMap(({ legs }) => legs));
  return [...new Set([...members.filter((host) => legHosts.includes(host)), ...members])];
}

/**
 * Returns the host that is to serve a volume. That is its present server if there is one, and
 * otherwise the first of `members` that is able to.
 * @param states the states of the `members` whose device works, with the highest epoch first
 * @throws ControlError if the volume was last served by another host that does not answer
 */
function chooseServer(
  states: readonly HostState[],
  members: readonly string[],
  lost: string,
): string {
  const [newest] = states;
  if (newest === undefined) return members[0] ?? getHostName();
  const holder = newest.role === 'serve' ? newest.host : newest.holderHost;
  if (members.includes(holder)) return holder;
  if (holder !== lost) {
    throw new ControlError(
      'io',
      `it was last served by ${holder}, which does not answer or no longer has it. If that host is powered off, run: dmio failover ${shellQuote(holder)}`,
    );
  }
  const isAble = (state: HostState): boolean => state.role === 'forward' && !state.isRevoked;
  const able = members.find((host) => states.some((one) => one.host === host && isAble(one)));
  return able ?? newest.host;
}

/** Answers `failover-check`. */
export async function checkForFailover(
  services: Services,
  { host, after }: PeerRequest<'failover-check'>,
  signal: AbortSignal,
): Promise<PeerAnswer<'failover-check'>> {
  const { devices, starting, server } = services.manager;
  await starting.waitFor(() => true, signal);
  const isVolume = (name: string): boolean => {
    const { role, legs } = describeVolume(services, name);
    return role === 'forward' || legs.length + server.clients.listForwarders(name).length > 0;
  };
  // A leg shows that a volume exists, even if this host has no device for that volume.
  const isLegOfHost = (name: string): boolean => {
    try {
      const owner = isLegDeviceName(name) ? server.owners.getOwner(name) : null;
      return isOwned(owner) && owner.isPeer === true && owner.host === host;
    } catch (error) {
      if (!isOperationalError(error)) throw error;
      // An unreadable owner must not stop the other volumes. The failover of this one reports the error.
      return true;
    }
  };
  const legs = [...devices.keys()].filter(isLegOfHost);
  const volumes = [...[...devices.keys()].filter(isVolume), ...legs.map(toVolumeName)];
  const names = [...new Set(volumes)].filter((name) => name > after).sort();
  return { isAnswering: await isAnswering(host), names: names.slice(0, MAX_PEER_ITEMS) };
}

/**
 * Answers `failover`: does this host's part for the volume `name`.
 * @throws ControlError with the reason why the volume does not continue
 */
export async function continueWithoutHost(
  services: Services,
  name: string,
  { host, take, acceptDataLoss = false }: PeerRequest<'failover'>,
): Promise<PeerAnswer<'failover'>> {
  const { manager, witness } = services;
  if (!manager.has(name)) {
    const legs = [host, getHostName()].map((one) =>
      shellQuote(formatPeerUri(one, toLegDeviceName(name))),
    );
    throw new ControlError(
      'no-device',
      `it has a leg of ${name}, but not the volume. Before you repeat the failover, run there: dmio assemble ${legs.join(' ')}`,
    );
  }
  await resumeFailedDevice(manager, name);
  const device = manager.devices.getRunning(name);
  if (device.forwarding !== null && !take) {
    await device.forwarding.onHostLost(host);
    return { role: 'forward', isAffected: false };
  }
  const record = await witness.readRecord(name);
  const isStale = record?.inSync.every((leg) => findPeerHost(leg) === host) === true;
  if (!acceptDataLoss) {
    if (isStale) throw createStaleError(name, host, record.serial);
    await requireContact(device, describeVolume(services, name).legs, host);
  }
  const server = device.forwarding === null ? device : await takeVolume(services, device, host);
  const isAffected = (await dropHost(services, server, host)) || server !== device;
  if (record === null) return { role: 'serve', isAffected };
  await witness.deleteRecordOf(name, host).catch((error: unknown) => {
    throw new ControlError(
      'io',
      `I/O continues, but the witness still has the record of ${host}: ${describeError(error)}. Repeat the command when that is repaired`,
    );
  });
  return { role: 'serve', isAffected, ...(!isStale && { recordedMs: record.serial }) };
}

function createStaleError(name: string, host: string, recordedMs: number): ControlError {
  const reason = `the witness has recorded at ${formatIsoTime(recordedMs)} that only ${host} has a leg that is in sync`;
  return new ControlError('would-lose-data', formatAdvice(adviseOnNewerData(name, [host], reason)));
}

/** Makes a forwarder the server in place of `host`, and returns the new device. */
async function takeVolume(services: Services, forwarder: Device, host: string): Promise<Device> {
  const { name } = forwarder;
  await forwarder.forwarding?.onHostLost(host);
  // A move that the loss has interrupted holds the lock until it has failed or succeeded.
  await services.manager.waitUntilUnlocked(name, MOVE_WAIT_MS);
  const current = services.manager.devices.getRunning(name);
  return current.forwarding === null ? current : takeFromLostHost(services, current, host);
}

/**
 * Refuses a volume that `host` may have continued alone while the remaining hosts were off, unless the
 * witness lists a remaining leg.
 * @throws ControlError with code `would-lose-data`
 */
async function requireContact(
  device: Device,
  legs: readonly string[],
  host: string,
): Promise<void> {
  if (await canVouchForLegs(legs, [host])) return;
  if (device.forwarding === null) {
    // A mirror that was already running without that host loses nothing now.
    const { waitsFor } = await device.runner.call('status', null);
    if (!listPeerHosts(waitsFor).includes(host)) return;
  }
  throw new ControlError('would-lose-data', formatAdvice(adviseOnDoubt(device.name, [host])));
}

/**
 * Starts the mirror on a forwarding host to which the witness has given the volume. Unlike `dmio failover`,
 * this never contacts `host`, which may still run and answer small packets.
 * @throws ControlError, in which case the device still forwards
 */
export async function takeWithWitness(
  services: Services,
  forwarder: Device,
  host: string,
  minEpoch: number,
): Promise<void> {
  await forwarder.forwarding?.onHostLost(host);
  await takeFromLostHost(services, forwarder, host, minEpoch);
}

/** Ends the right of `host` to write to a mirror, and stops waiting for its legs. Returns false if it had neither. */
async function dropHost({ manager }: Services, device: Device, host: string): Promise<boolean> {
  const { name, runner, legManager, standings } = device;
  const { clients, forwarding } = manager.server;
  if (device.state.kind === 'taken-over')
    throw new ControlError('taken-over', `another host has taken over ${name}`);
  const hadRight = clients.listForwarders(name).some((forwarder) => forwarder.host === host);
  forwarding.revoke(name, host);
  const { legs } = await runner.call('status', null);
  const lost = legs.filter(({ leg }) => parsePeerUri(leg)?.host === host);
  if (lost.length > 0) {
    if (legs.every((leg) => lost.includes(leg) || (leg.state !== 'in-sync' && !leg.repairing))) {
      throw new ControlError(
        'would-lose-data',
        `only ${host} has a leg that is in sync, and the other legs are outdated. Bring that host back`,
      );
    }
    // This only saves the wait for the leg timeout, after which `confirmFenced` finds the same loss.
    for (const { leg } of lost)
      await runner.call('report-host-lost', { leg }).catch(ignore(isControlError));
    const { waitsFor } = await legManager.confirmFenced(lost.map(({ leg }) => leg));
    void standings.report();
    if (waitsFor.length > 0) {
      throw new ControlError(
        'io',
        `I/O still waits for leg ${waitsFor.join(' and leg ')}. To see why, run: dmio status ${shellQuote(name)}`,
      );
    }
  }
  await clients.requireSaved().catch((error: unknown) => {
    throw new ControlError(
      'io',
      `I/O continues, but after a reboot of this host, the clients of ${host} could write again: ${describeError(error)}. Repeat the command when that is repaired`,
    );
  });
  return hadRight || lost.length > 0;
}
