/**
 * Turns the typed reasons why a device has failed or needs attention into messages for the
 * operator. Programs decide by the reason's code and never parse these texts.
 */
import type { CorruptRanges, ScrubFailure } from '../base/reasons.ts';
import type { StorePlace } from '../base/snapshots.ts';
import { formatBytes } from '../base/units.ts';
import { shellQuote } from './shell-quote.ts';
import { snapshotError } from './snapshots.ts';
import type { Advice, DeviceReason, DeviceStatus, LegStatus } from './status.ts';
import { isLegUri, isPeerLeg, listPeerHosts } from './leg-name.ts';

/**
 * Returns two fields for the status of the device `name`: the typed `cause`, and its text as
 * `reason`. Both are null if there is no problem.
 */
export function deviceReasonFields(
  cause: DeviceReason | null,
  name: string,
): Pick<DeviceStatus, 'reason' | 'cause'> {
  return { reason: cause === null ? null : describeDeviceReason(cause, name), cause };
}

export function advise(message: string, ...remedy: [] | [action: string, command: string]): Advice {
  return { message, action: remedy[0] ?? null, command: remedy[1] ?? null };
}

/** Returns the advice on one line, without a final period, so that the command can be pasted. */
export function formatAdvice({ message, action, command }: Advice): string {
  return command === null ? message : `${message}. ${action}, run: ${command}`;
}

/**
 * Says which disks of a mirror have no label, or returns null if there are none. The command rewrites one
 * disk, so it is offered only while that leaves a leg in sync and no resync is needed already.
 */
export function adviseOnPlainDisks(name: string, legs: readonly LegStatus[]): Advice | null {
  const plain = legs.filter(({ label }) => label === 'absent' || label === 'no-room');
  if (plain.length === 0) return null;
  const list = (some: readonly LegStatus[]): string => some.map(({ leg }) => leg).join(' and ');
  const full = plain.filter(({ label }) => label === 'no-room');
  const message =
    `${list(plain)} ${plain.length === 1 ? 'is a plain disk' : 'are plain disks'} without a label, which a system without dmiod can mount` +
    (full.length === 0 ? '' : `. The mirror leaves no room for a label on ${list(full)}`);
  const next = plain.find(({ label }) => label === 'absent');
  if (next === undefined || legs.length < 2 || legs.some(({ state }) => state !== 'in-sync'))
    return advise(message);
  return advise(
    message,
    `To rewrite ${next.leg} with a label, which takes a full resync`,
    `dmio leg replace ${[name, next.leg, next.leg].map(shellQuote).join(' ')}`,
  );
}

export function describeDeviceReason(reason: DeviceReason, name: string): string {
  return formatAdvice(adviseOnDevice(reason, name));
}

/** Explains `reason` for the device `name`, with the command to run where the operator can act. */
export function adviseOnDevice(reason: DeviceReason, name: string): Advice {
  const message = explainReason(reason, name);
  const device = shellQuote(name);
  const abandon = `dmio snapshot rollback --abandon ${device}`;
  const error = reason.code === 'start-failed' ? reason.error : null;
  // Do not suggest a retry after a takeover, because a retry would take the legs back.
  if (reason.code === 'taken-over' || error?.code === 'taken-over') {
    const hint =
      'Stop the clients on this host, and run "dmio detach" if the device is attached. If a peer serves the mirror, the device then forwards to it';
    return advise(`${message}. ${hint}`, 'Otherwise', `dmio remove ${device}`);
  }
  if (error?.refusal?.code === 'split-brain')
    return advise(
      message,
      'To keep the data of one leg',
      `dmio remove ${device} && dmio assemble LEG`,
    );
  if (error?.refusal !== undefined && 'advice' in error.refusal) return error.refusal.advice;
  if (error !== null) return advise(message, 'To retry', `dmio resume ${device}`);
  if (reason.code === 'unrecoverable-corruption') {
    const [leg] = reason.inactiveLegs;
    if (leg === undefined && reason.hasConflict === true)
      return advise(
        message,
        'To take all these sectors from the leg that you trust',
        `dmio scrub ${device} --repair --from LEG --accept-data-loss`,
      );
    return leg === undefined
      ? advise(
          message,
          'To check them again and repair any other damage',
          `dmio scrub ${device} --repair`,
        )
      : advise(message, 'To try that copy', `dmio leg re-add ${device} ${shellQuote(leg)}`);
  }
  if (reason.code === 'all-legs-failed' && reason.canAssemble)
    return advise(message, 'If their paths have changed', 'dmio assemble LEG...');
  if (reason.code === 'transfer-unfinished' && reason.snapshot !== null) {
    const command = `dmio snapshot rollback ${shellQuote(`${name}@${reason.snapshot}`)}`;
    return advise(message, 'To return to the last complete state instead', command);
  }
  if (reason.code === 'transfer-unfinished' || reason.code === 'rollback-unfinished')
    return advise(message, 'To keep the partial content instead', abandon);
  if (reason.code === 'data-plane-died')
    return advise(message, 'Unless the device restarts by itself', `dmio resume ${device}`);
  if (reason.code === 'record-unwritable' || reason.code === 'state-file-unwritable') {
    // A remount of the host's filesystem does not change the flags of the mount in the daemon's sandbox.
    const hint = 'Free space on that filesystem, or make it writable';
    return advise(`${message}. ${hint}`, 'If this warning then stays', 'systemctl restart dmiod');
  }
  if (reason.code === 'not-responding')
    return advise(message, 'If that lasts', 'systemctl restart dmiod');
  return advise(message);
}

function explainReason(reason: DeviceReason, name: string): string {
  switch (reason.code) {
    case 'taken-over':
      return `another host has taken over this mirror through leg ${reason.leg}${reason.detail === null ? '' : ` (${reason.detail})`}, so this host no longer serves it`;
    case 'state-file-unwritable':
      return `cannot write the mirror state file ${reason.path} (${reason.errno}), so after a crash, dmiod might start the mirror from a stale leg without noticing`;
    case 'record-unwritable':
      return `cannot write the device record ${reason.path} (${reason.detail}), so no new leg or option can be recorded`;
    case 'no-space':
      return 'recent writes failed because the storage under the legs is full';
    case 'unrecoverable-corruption':
      return describeCorruptRanges(reason, name);
    case 'all-legs-failed':
      return (
        'writes fail on every leg. Check that the storage under the legs is reachable and has free space. ' +
        'The mirror recovers automatically once the legs work again'
      );
    case 'disks-removed':
      return `every in-sync disk has been disconnected, so client I/O fails. Reconnect ${reason.legs.join(' and ')}, and dmiod restarts the mirror automatically`;
    case 'file-lost':
      return reason.loss === 'truncated'
        ? `${reason.leg} was truncated. Remove the device, and create it again`
        : `${reason.leg} was deleted or replaced. If you need its data, copy it from /proc/PID/fd of the running daemon. Then remove the device, and create it again`;
    case 'remote-leg-unavailable':
      return `${reason.leg}: ${reason.detail}${reason.connectError === null ? '' : `: ${reason.connectError}`}`;
    case 'no-serving-host':
      return `clients wait, because ${reason.detail}`;
    case 'awaiting-last-leg':
      return `I/O waits for host ${listPeerHosts(reason.legs).join(' or host ')}, because no other host has a current leg. A failover is therefore not possible`;
    case 'snapshot-store-unusable':
      return snapshotError('open the snapshot store', name, reason.failure).message;
    case 'snapshot-store-loading':
      return 'the snapshot store is loading';
    case 'rollback-unfinished':
      return 'a rollback could not finish, so client I/O fails. Check the legs, and repeat the rollback';
    case 'transfer-unfinished':
      return 'a restore or replication was interrupted, so client I/O fails. To finish it, repeat that command';
    case 'start-failed':
      return reason.error.message;
    case 'data-plane-died':
      return 'the I/O thread of the device crashed. See the daemon log for the cause';
    case 'not-responding':
      return 'the I/O thread of the device does not respond';
  }
}

interface Migration {
  readonly name: string;
  readonly leg: string;
  readonly legBytes: number;
  /** The amount of data at the start of the leg. */
  readonly sizeBytes: number;
  /** The logical sector size with which the data was written. */
  readonly blockBytes: number;
}

/**
 * Returns the commands that copy the data of `leg` to a new mirror, as a phrase that follows "run".
 * `--assume-clean` saves zeroing the leg, all of whose data the copy overwrites.
 */
export function describeMigration({
  name,
  leg,
  legBytes,
  sizeBytes,
  blockBytes,
}: Migration): string {
  const device = shellQuote(name);
  const source = shellQuote(leg);
  const read = isLegUri(leg)
    ? `nbdcopy ${source} - | head -c ${sizeBytes}`
    : `head -c ${sizeBytes} ${source}`;
  const copy =
    legBytes === sizeBytes ? `nbdcopy --flush ${source} URI` : `${read} | nbdcopy --flush - URI`;
  return (
    `"dmio create ${device} --mirror NEW_LEG --size ${sizeBytes} --sector-size ${blockBytes} --assume-clean", ` +
    `"${copy}" with the URI that dmio create prints, and "dmio leg add ${device} SECOND_LEG"`
  );
}

/** How to get rid of a corrupt block, by what it holds. */
const REMEDIES = {
  origin: 'overwrite them, for example from a backup',
  snapshot: 'remove the snapshots that need them',
  metadata: 'wait until dmiod has rewritten them',
  free: 'wait until dmiod has rewritten them',
} as const;

function describePlace(store: StorePlace | undefined, name: string): string {
  if (store === undefined) return '';
  if (store.kind !== 'snapshot')
    return ` (${store.kind === 'free' ? 'free space' : 'metadata'} of the snapshot store)`;
  const [oldest, ...later] = store.snapshots.map((snapshot) => `${name}@${snapshot}`);
  const newest = later.at(-1);
  return ` (sector ${store.sector} of ${oldest ?? 'a new snapshot'}${newest === undefined ? '' : ` to ${newest}`})`;
}

/** Names the sectors that have no correct copy on an in-sync leg, and says how to recover them. */
export function describeCorruptRanges(corrupt: CorruptRanges, name: string): string {
  const { ranges, hasMoreRanges, inactiveLegs } = corrupt;
  const list = ranges.map(
    ({ firstSector, sectors, store }) =>
      `${firstSector}-${firstSector + sectors - 1}${describePlace(store, name)}`,
  );
  const where = `sectors ${list.join(', ')}${hasMoreRanges ? ' and others' : ''}`;
  if (corrupt.hasConflict === true)
    return `${where} cannot be read. The legs hold conflicting versions, probably because a disk has lost writes, and dmiod cannot tell which is newer. Look for a disk reset in the kernel log${inactiveLegs.length === 0 ? '' : `. One version may be on ${inactiveLegs.join(' or ')}`}`;
  const summary = `${where} fail checksum verification or cannot be read on every in-sync leg`;
  const remedies = ranges.map(({ store }) => REMEDIES[store?.kind ?? 'origin']);
  const overwrite = [...new Set(remedies)].join(', and ');
  const text =
    inactiveLegs.length === 0
      ? `${summary}. To repair these sectors, ${overwrite}`
      : `${summary}, but ${inactiveLegs.join(' or ')} may still hold a correct copy. If not, ${overwrite}`;
  if (!remedies.includes(REMEDIES.origin)) return text;
  return `${text}. If the legs were mounted outside dmiod, the data may be intact: see --adopt in dmio assemble --help`;
}

/** Returns a phrase that explains why a scrub (a comparison of the legs) could not continue. */
export function describeScrubFailure(failure: ScrubFailure): string {
  return failure === 'too-few-legs'
    ? 'fewer than two legs are in sync'
    : 'the source leg of the repair is no longer in sync';
}

/** A store needs at least this much free space on the legs to grow. */
const MIN_STORE_GROWTH_BYTES = 2 ** 20;

type StoreDevice = Pick<DeviceStatus, 'name' | 'spareBytes'> & {
  readonly legs: readonly { readonly leg: string; readonly state: string }[];
};

/** Returns a leg that keeps the store from growing. A mirror on files has none, and no `spareBytes`. */
export function findStoreBlocker({
  legs,
  spareBytes,
}: StoreDevice): StoreDevice['legs'][number] | undefined {
  return spareBytes === undefined ? undefined : legs.find(({ state }) => state !== 'in-sync');
}

/**
 * Continues `message` with a way to get space in the snapshot store that works on this device.
 * @param wanted the size for `--snapshot-space`, and the growth that it means, if they are known
 */
export function adviseOnFullStore(
  device: StoreDevice,
  message: string,
  wanted = { size: 'SIZE', growthBytes: MIN_STORE_GROWTH_BYTES },
): Advice {
  const { name, spareBytes = Infinity } = device;
  const adviseRemoving = (why: string): Advice =>
    advise(
      `${message}. ${why}`,
      'To free space by removing a snapshot',
      `dmio snapshot remove ${shellQuote(name)}@SNAPSHOT`,
    );
  const blocker = findStoreBlocker(device);
  if (blocker !== undefined)
    return adviseRemoving(`The store cannot grow while leg ${blocker.leg} is ${blocker.state}`);
  if (spareBytes < wanted.growthBytes) return adviseRemoving('A larger store needs larger legs');
  const limit = spareBytes === Infinity ? '' : ` by up to ${formatBytes(spareBytes)}`;
  const command = `dmio resize ${shellQuote(name)} --snapshot-space ${wanted.size}`;
  return advise(message, `To enlarge the store${limit}`, command);
}

/** Continues `message` with the command for hosts that do not answer. */
export function adviseFailover(message: string, hosts: readonly string[]): Advice {
  const condition = `If host ${hosts.join(' and host ')} ${hosts.length === 1 ? 'is' : 'are'} powered off`;
  return advise(message, condition, hosts.map((host) => `dmio failover ${host}`).join(' && '));
}

type AwaitingDevice = Pick<DeviceStatus, 'name' | 'waitsFor'>;

/** Explains why the mirror has suspended I/O for lost legs, and how to resume I/O. */
export function adviseOnPeerLoss({ name, waitsFor }: AwaitingDevice): Advice {
  if (waitsFor.every(isPeerLeg)) {
    const hosts = listPeerHosts(waitsFor);
    return adviseFailover(
      `to prevent split brain, I/O waits for host ${hosts.join(' and host ')}`,
      hosts,
    );
  }
  const legs = `${waitsFor.join(' and ')} ${waitsFor.length === 1 ? 'is' : 'are'} available again`;
  const message = `to prevent split brain, I/O is suspended until ${legs}. If the other host has served the mirror alone, continuing here loses its writes`;
  return advise(
    message,
    'To continue now, fence the other host. Afterward',
    `dmio confirm-fenced ${shellQuote(name)}`,
  );
}

export function formatPeerLossMessage(device: AwaitingDevice): string {
  return `${device.name} is SUSPENDED: ${formatAdvice(adviseOnPeerLoss(device))}`;
}
