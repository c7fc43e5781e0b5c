/**
 * Recognizes a DmiodVolume that is older than the volume's legs, as after a restore of etcd (../README.md).
 *
 * Labels and mirrors get their facts from the object, and the facts that are compared here never revert.
 * A comparison is therefore a proof if the object was read from the server after the label or the mirror. With
 * a cached object, it is only a reason to ask the server.
 */
import type { DeviceStatus } from '../../core/control/status.ts';
import type { LegLabel, Volume } from '../api/resources.ts';
import { DriverError } from './error.ts';
import { hasRecord, isDisposable, isNew } from './volume.ts';

/**
 * Returns true if the label knows of a takeover, or of a change to the data, that the object lacks.
 *
 * A higher generation alone does not count, because even a new annotation on the claim's namespace raises it.
 * A leg that the object does not know must have been added later, because `status.legs` forgets no leg.
 */
export function isLabelNewer(label: LegLabel, volume: Volume): boolean {
  const { metadata, spec, status } = volume;
  if (isDisposable(volume)) return false;
  // A recovered object is a new one. Only the epoch, which follows the clock, orders different objects.
  if (label.uid !== metadata.uid) return hasRecord(volume) && label.epoch > status.epoch;
  const known = new Set([...spec.legs.map(({ id }) => id), ...Object.keys(status.legs)]);
  const hasOtherSnapshot = label.spec.snapshots.some((name) => !spec.snapshots.includes(name));
  return (
    // An object without a status has no epoch, and starts only if the superblocks allow it.
    (status.epoch > 0 && label.epoch > status.epoch) ||
    label.spec.legs.some(({ id }) => !known.has(id)) ||
    label.spec.sizeBytes > spec.sizeBytes ||
    (hasOtherSnapshot && label.generation > (metadata.generation ?? 0)) ||
    (label.spec.createMarker === '' && isNew(volume)) ||
    (label.spec.deleted && !spec.deleted)
  );
}

/** Returns true if the mirror was started by a takeover that the object does not know. */
export function isMirrorNewer({ epoch }: Pick<DeviceStatus, 'epoch'>, volume: Volume): boolean {
  return !isDisposable(volume) && hasRecord(volume) && (epoch ?? 0) > volume.status.epoch;
}

/** Returns true if an agent has marked the object. Only the recovery ends this, with a new object. */
export function isOutdated({ status }: Volume): boolean {
  return status.newerNode !== '';
}

/** Says why the driver leaves an outdated object alone, and what to do next. */
export function describeOutdated({ metadata, status }: Volume): string {
  return (
    `The DmiodVolume ${metadata.name} is older than the data on ${status.newerNode}, as after a restore ` +
    'of etcd, so the driver changes nothing. To rebuild the object from the disks, run: kubernetes/recover.sh'
  );
}

/** @throws DriverError with code FAILED_PRECONDITION if the object is outdated */
export function checkNotOutdated(volume: Volume): void {
  if (isOutdated(volume)) throw new DriverError('FAILED_PRECONDITION', describeOutdated(volume));
}
