/**
 * Turns the typed reasons why a device has failed or needs attention into messages for the
 * operator. Programs decide by the reason's code and never parse these texts.
 */
import type { CorruptRanges, ScrubFailure } from '../base/reasons.ts';
import type { StorePlace } from '../base/snapshots.ts';
import { shellQuote } from './shell-quote.ts';
import { snapshotError } from './snapshots.ts';
import type { DeviceReason, DeviceStatus } from './status.ts';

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

/**
 * Returns the message that explains `reason` for the device `name`. Where the operator can act, the
 * message ends with the command to run, and has no final period so that the command can be pasted.
 * If the device failed to start, the message suggests a retry, unless another host has taken over
 * the mirror.
 */
export function describeDeviceReason(reason: DeviceReason, name: string): string {
  const device = shellQuote(name);
  switch (reason.code) {
    case 'taken-over':
      return (
        `another host has taken over this mirror through leg ${reason.leg}${reason.detail === null ? '' : ` (${reason.detail})`}, ` +
        `so this host no longer serves it. ${describeRetreat(device)}`
      );
    case 'state-file-unwritable': {
      const effect =
        reason.effect === 'writes-fail'
          ? 'client writes fail whenever a change of leg state must be recorded'
          : 'after a crash, dmiod might start the mirror from a stale leg without noticing';
      return `cannot write the mirror state file ${reason.path} (${reason.errno}), so ${effect}`;
    }
    case 'record-unwritable':
      return `cannot write the device record ${reason.path} (${reason.detail}), so legs cannot be added`;
    case 'no-space':
      return 'recent writes failed because the storage under the legs is full';
    case 'unrecoverable-corruption':
      return `${describeCorruptRanges(reason, name)}. To accept the current contents instead, run: dmio scrub ${device} --repair --from LEG --force`;
    case 'all-legs-failed':
      return (
        'writes fail on every leg. Check that the storage under the legs is reachable and has free space. ' +
        'The mirror recovers automatically once the legs work again' +
        (reason.canAssemble ? '. If their paths have changed, run: dmio assemble LEG...' : '')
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
      return `clients wait, because ${reason.detail}. If the serving host has failed, power it off, and then run: dmio assemble LEG...`;
    case 'snapshot-store-unusable':
      return snapshotError('open the snapshot store', name, reason.failure).message;
    case 'snapshot-store-loading':
      return 'the snapshot store is loading';
    case 'rollback-unfinished':
      return (
        'a rollback could not finish, so client I/O fails. Check the legs, and repeat the rollback. ' +
        `To keep the partial result instead, run: dmio snapshot rollback --abandon ${device}`
      );
    case 'transfer-unfinished': {
      const alternative =
        reason.snapshot === null
          ? `To keep the partial content instead, run: dmio snapshot rollback --abandon ${device}`
          : `To return to the last complete state instead, run: dmio snapshot rollback ${shellQuote(`${name}@${reason.snapshot}`)}`;
      return `a restore or replication was interrupted, so client I/O fails. To finish it, repeat that command. ${alternative}`;
    }
    case 'start-failed':
      // Do not suggest a retry after another host has taken over the mirror, because a retry would
      // take the legs back from that host.
      if (reason.error.code === 'taken-over')
        return `${reason.error.message}. ${describeRetreat(device)}`;
      return `${reason.error.message}. To retry, run: dmio resume ${device}`;
    case 'data-plane-died':
      return `the I/O thread of the device crashed. See the daemon log for the cause. Unless the device restarts by itself, run: dmio resume ${device}`;
    case 'not-responding':
      return 'the I/O thread of the device does not respond. If that lasts, run: systemctl restart dmiod';
  }
}

/** Returns the advice for a host whose mirror has been taken over. `device` is quoted. */
function describeRetreat(device: string): string {
  return (
    `If clients on this host still need the mirror, replace the device with dmio create ${device} --forward URI. ` +
    `To remove the device first, run: dmio remove ${device}`
  );
}

/** Tells how a mirror that `dmio serve` runs with the `core` log gets the native log. */
export const NATIVE_LOG_HINT =
  'To convert it, stop dmio serve, and start it with --log native --create and an in-sync leg first';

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
  const summary = `sectors ${list.join(', ')}${hasMoreRanges ? ' and others' : ''} fail checksum verification or cannot be read on every in-sync leg`;
  const remedies = ranges.map(({ store }) => REMEDIES[store?.kind ?? 'origin']);
  const overwrite = [...new Set(remedies)].join(', and ');
  const [leg] = inactiveLegs;
  if (leg === undefined) return `${summary}. To repair these sectors, ${overwrite}`;
  return (
    `${summary}, but ${inactiveLegs.join(' or ')} may still hold a correct copy. To try that copy, run: ` +
    `dmio leg re-add ${shellQuote(name)} ${shellQuote(leg)}. If the sectors stay corrupt, ${overwrite}`
  );
}

/** Returns a phrase that explains why a scrub (a comparison of the legs) could not continue. */
export function describeScrubFailure(failure: ScrubFailure): string {
  return failure === 'too-few-legs'
    ? 'fewer than two legs are in sync'
    : 'the source leg of the repair is no longer in sync';
}
