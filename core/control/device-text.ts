/** The catalog of texts that say why a device has failed or needs attention. */
import type { ScrubFailure } from '../base/reasons.ts';
import { shellWord } from './shell-word.ts';
import type { DeviceReason, DeviceStatus } from './status.ts';

/** Returns the `reason` and `cause` keys of the status of the device `name`. */
export function deviceReasonFields(
  cause: DeviceReason | null,
  name: string,
): Pick<DeviceStatus, 'reason' | 'cause'> {
  return { reason: cause === null ? null : describeDeviceReason(cause, name), cause };
}

/** Returns the reason, followed by the next command if there is one. The text has no final period. */
export function describeDeviceReason(reason: DeviceReason, name: string): string {
  const device = shellWord(name);
  switch (reason.code) {
    case 'taken-over':
      return (
        `another host has started this mirror and writes to leg ${reason.leg}${reason.detail === null ? '' : ` (${reason.detail})`}; ` +
        `nothing is written from here any more. Use it on one host only: dmio remove ${device}`
      );
    case 'state-file-unwritable': {
      const effect =
        reason.effect === 'writes-fail'
          ? 'writes that depend on it fail'
          : 'after a crash a leg that has missed writes is believed where it alone is there';
      return `its set file ${reason.path} cannot be written (${reason.errno}): ${effect}`;
    }
    case 'record-unwritable':
      return `its record ${reason.path} cannot be written (${reason.detail}): no leg can be added`;
    case 'no-space':
      return 'writes found no room: the disks below its legs are full';
    case 'unrecoverable-corruption':
      return `some blocks are wrong by their checksums on all legs. Write them anew, or take them as they are: dmio checksums ${device} off`;
    case 'all-legs-failed':
      return (
        'writes fail on every leg. Check that the storage below the legs is reachable and has free space; ' +
        'the mirror recovers by itself once the legs work again' +
        (reason.canAssemble ? ' (only if their paths have changed, run: dmio assemble LEG...)' : '')
      );
    case 'remote-leg-unavailable':
      return `${reason.leg}: ${reason.detail}${reason.connectError === null ? '' : `: ${reason.connectError}`}`;
    case 'start-failed':
      // Retrying after a takeover would take the legs back from the other host.
      if (reason.error.code === 'taken-over') return reason.error.message;
      return `${reason.error.message}; dmio resume ${device} tries again`;
    case 'data-plane-died':
      return 'its data plane has died; the log says why; a restart of dmiod brings it back';
  }
}

export function describeScrubFailure(failure: ScrubFailure): string {
  return failure === 'too-few-legs'
    ? 'fewer than two legs are in sync'
    : 'the leg to repair from is not in sync any more';
}
