// The calls (rpc.ts) that change a running mirror in place (core/mirror/lifecycle.ts). A mirror
// must not be suspended.
import { assert } from '../../../core/base/assert.ts';
import { errnoName } from '../../../core/base/errno.ts';
import { sectorsToBytes } from '../../../core/base/units.ts';
import { ControlError } from '../../../core/control/error.ts';
import type { GivenOptions } from '../../../core/control/options.ts';
import type { ChangeFailure } from '../../../core/mirror/change.ts';
import { toMirrorSettings, type BuiltDevice } from './build-device.ts';
import { ioSuspendedError } from './peer-loss.ts';
import { defineCall } from './call.ts';
import { getWholeDevice } from '../../../core/block/offset-device.ts';

export const CHANGE_CALLS = {
  /** Applies all options of the device, or none. Does not wait for the superblock update. */
  'set-options': defineCall<GivenOptions, null>((parts, options, reply) => {
    const { mirror, suspendable } = parts;
    const apply = (): void => {
      mirror?.reconfigure(toMirrorSettings(options, mirror.settings.optionCodes ?? []));
      reply.done(null);
    };
    const isEnabled = options.checksums === 'on';
    if (
      mirror?.canKeepChecksums !== true ||
      options.checksums === undefined ||
      isEnabled === (mirror.checksums !== null)
    ) {
      apply();
      return;
    }
    mirror.lifecycle.setChecksums(isEnabled, suspendable, (failure) => {
      if (failure === null) apply();
      else reply.reject(toControlError(parts, 'change the checksums of', failure));
    });
  }),
  /** Grows a mirror, or a suspended linear device. After an error, the status shows the size. */
  grow: defineCall<
    {
      sectors: number;
      originSectors: number | undefined;
      /** The current size of each leg, by path. */
      deviceSectors: ReadonlyMap<string, number>;
    },
    null
  >((parts, { sectors, originSectors, deviceSectors }, reply) => {
    const { mirror, linear } = parts;
    for (const device of [linear?.leg, ...(mirror?.legs ?? []).map((leg) => leg.device)])
      if (device) getWholeDevice(device).extendTo?.(deviceSectors.get(device.name) ?? 0);
    const onGrown = (): void => adoptSize(parts, sectors);
    if (mirror === null) {
      onGrown();
      reply.done(null);
      return;
    }
    mirror.lifecycle.grow({ sectors, originSectors, onGrown }, parts.suspendable, (failure) => {
      if (failure === null) reply.done(null);
      else reply.reject(toControlError(parts, 'resize', failure));
    });
  }),
  /** Cuts off the end of a mirror, which the store no longer uses. After an error, the status shows the size. */
  shrink: defineCall<{ sectors: number; originSectors: number }, null>((parts, size, reply) => {
    const { mirror, suspendable } = parts;
    assert(mirror !== null, 'only a mirror can shrink');
    const onShrunk = (): void => adoptSize(parts, size.sectors);
    mirror.lifecycle.shrink({ ...size, onShrunk }, suspendable, (failure) => {
      if (failure === null) reply.done(null);
      else reply.reject(toControlError(parts, 'resize', failure));
    });
  }),
};

function adoptSize(parts: BuiltDevice, sectors: number): void {
  parts.spec = { ...parts.spec, sectors };
  parts.suspendable.resizeTarget(sectors);
  parts.onExportChange();
}

/** @param verb completes "cannot ... NAME" */
function toControlError(
  { mirror, top }: BuiltDevice,
  verb: string,
  failure: ChangeFailure,
): ControlError {
  const action = `cannot ${verb} ${top.name}`;
  switch (failure.code) {
    case 'stopping':
      return new ControlError('busy', `${action}: the device is stopping`);
    case 'peer-lost':
      return (
        ioSuspendedError(mirror) ??
        new ControlError('busy', `${action}: a remote leg was lost meanwhile. Try again`)
      );
    case 'not-in-sync':
      return new ControlError(
        'busy',
        `${action}: leg ${failure.leg} has failed or returned meanwhile. Try again`,
      );
    case 'leg-changed':
      return new ControlError(
        'busy',
        `${action}: leg ${failure.leg} changed its state meanwhile. Try again`,
      );
    case 'leg-too-small':
      return new ControlError('bad-leg', `${action}: leg ${failure.leg} is too small`, {
        code: 'legs-too-small',
      });
    case 'io': {
      const cause = `${failure.leg === null ? '' : `leg ${failure.leg}: `}${errnoName(failure.errno)}`;
      const size = `Its size is now ${sectorsToBytes(top.sectors)} bytes`;
      return new ControlError('io', `${action}: I/O error (${cause}). ${size}`);
    }
  }
}
