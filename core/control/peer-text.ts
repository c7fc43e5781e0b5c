/**
 * The advice for a volume that is affected by another host. The cause that a mirror has recorded for a
 * leg says why the leg left, but not what keeps it out now. This advice therefore follows from what the
 * hosts answer at the time of the report.
 */
import { advise, adviseFailover } from './device-text.ts';
import { listPeerHosts } from './leg-name.ts';
import { getHealthyLegs } from './redundancy.ts';
import { shellQuote } from './shell-quote.ts';
import type { Advice, DeviceStatus, LegStatus } from './status.ts';

/** What the peers have just answered about one device (daemon/devices/peers/facts.ts). */
export interface PeerFacts {
  /** The hosts that the device needs and that do not answer, each with the error, which names the host. */
  readonly silentHosts: ReadonlyMap<string, string>;
  /** For each leg out of service whose host answers: why its export is unusable, or null if it works. */
  readonly exports: ReadonlyMap<string, string | null>;
  /** For each leg, why its host has not recorded the leg as outdated. */
  readonly markErrors: ReadonlyMap<string, string>;
  /** The other host and this one, if both serve the mirror. */
  readonly split: { readonly other: string; readonly self: string } | null;
  /** On a forwarding host, false if no remaining host has a leg from which the mirror could start. */
  readonly hasUsableLeg: boolean;
  /** The name of the volume, if the remaining hosts cannot rule out that the silent ones have continued alone. */
  readonly doubtedVolume: string | null;
  /** On a forwarding host, true if the serving host answers now, but did not at the last attempt to connect. */
  readonly isServerBack: boolean;
}

export const NO_PEER_FACTS: PeerFacts = {
  silentHosts: new Map(),
  exports: new Map(),
  markErrors: new Map(),
  split: null,
  hasUsableLeg: true,
  doubtedVolume: null,
  isServerBack: false,
};

const NO_FAILOVER =
  'No other host has a current leg, so a failover is not possible. Bring the silent host back';

/** Returns a sentence for each of the hosts that does not answer, each preceded by a period. */
export function describeSilence(hosts: readonly string[], { silentHosts }: PeerFacts): string {
  return hosts
    .map((host) => (silentHosts.has(host) ? `. dmiod ${silentHosts.get(host)}` : ''))
    .join('');
}

/** Explains why the volume `name` cannot continue without `hosts` unless the operator accepts a loss. */
export function adviseOnDoubt(name: string, hosts: readonly string[]): Advice {
  const lost = `host ${hosts.join(' and host ')}`;
  const reason = `${lost} may have newer data, because it may have continued alone since ${name} was last connected to it`;
  return adviseOnNewerData(name, hosts, reason);
}

/** Continues `reason`, which says why only `hosts` may have the latest writes, with the two ways to go on. */
export function adviseOnNewerData(name: string, hosts: readonly string[], reason: string): Advice {
  return advise(
    `${reason}. Bring that host back`,
    'If it is permanently lost, and you accept the loss of any writes that only it has',
    hosts
      .map((host) => `dmio failover ${host} ${shellQuote(name)} --accept-data-loss`)
      .join(' && '),
  );
}

function adviseOnLostHosts(message: string, hosts: readonly string[], facts: PeerFacts): Advice {
  if (facts.doubtedVolume === null) return adviseFailover(message, hosts);
  const advice = adviseOnDoubt(facts.doubtedVolume, hosts);
  return { ...advice, message: `${message}. The ${advice.message}` };
}

/** Continues `message` for a forwarding host whose serving host does not answer. */
export function adviseOnSilentServer(message: string, host: string, facts: PeerFacts): Advice {
  return facts.hasUsableLeg
    ? adviseOnLostHosts(message, [host], facts)
    : advise(`${message}. ${NO_FAILOVER}`);
}

/** Explains why a mirror has suspended I/O for lost legs, all of which are on peers. */
export function adviseOnAwaitedHosts(device: DeviceStatus, facts: PeerFacts): Advice {
  const hosts = listPeerHosts(device.waitsFor);
  const silent = hosts.filter((host) => facts.silentHosts.has(host));
  const wait = `to prevent split brain, I/O waits for host ${hosts.join(' and host ')}`;
  if (silent.length === 0) {
    const errors = device.waitsFor.flatMap((leg) => facts.markErrors.get(leg) ?? []);
    const why = errors.length === 0 ? '' : ` (${errors.join('; ')})`;
    return advise(`${wait}, which answers, but has not yet agreed that its leg is outdated${why}`);
  }
  const message = wait + describeSilence(silent, facts);
  return getHealthyLegs(device).length > 0
    ? adviseOnLostHosts(message, silent, facts)
    : advise(`${message}. ${NO_FAILOVER}`);
}

/** Returns the advice for a leg out of service whose `host` does not answer. */
export function adviseOnSilentLeg(
  device: DeviceStatus,
  { leg, state, recovery }: LegStatus,
  host: string,
  facts: PeerFacts,
): Advice {
  const what = `leg ${leg} is unavailable until host ${host} returns`;
  // The condition that suspends the device has the details.
  const isAwaited = device.waitsFor.includes(leg) || device.cause?.code === 'awaiting-last-leg';
  const message = isAwaited ? what : what + describeSilence([host], facts);
  if (recovery?.code === 'needs-re-add')
    return advise(
      message,
      'Once it is back',
      `dmio leg re-add ${shellQuote(device.name)} ${shellQuote(leg)}`,
    );
  // The mirror has not ejected the leg yet, and will wait for its host afterward.
  const willWait = !isAwaited && state === 'in-sync' && device.onPeerLoss === 'wait-for-fence';
  return willWait && getHealthyLegs(device).length > 0
    ? adviseOnLostHosts(message, [host], facts)
    : advise(message);
}

/**
 * Says how to end a split brain between two hosts that both serve the volume. Each host can only give up
 * its own side, because the other host's leg cannot be overwritten while a mirror runs on it.
 */
export function adviseOnTwoServers(
  device: DeviceStatus,
  { other, self }: NonNullable<PeerFacts['split']>,
): Advice {
  const name = shellQuote(device.name);
  const steps = [
    `dmio remove ${name}`,
    `dmio create ${name} --forward ${other}`,
    ...getHealthyLegs(device).map(
      ({ leg }) => `dmio leg re-add ${name} ${shellQuote(leg)} --force`,
    ),
  ];
  return advise(
    `host ${other} and host ${self} both serve the volume, and each may hold writes that the other does not have. ` +
      `Choose the host whose writes you give up, copy what you need from it, and stop its clients. ` +
      `If that is host ${other}, follow "dmio status" there`,
    `To discard the writes of host ${self}`,
    steps.join(' && '),
  );
}
