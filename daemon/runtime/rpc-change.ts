// The calls (rpc.ts) that change a running mirror in place (core/mirror/lifecycle.ts).
import { ControlError } from '../../core/control/error.ts';
import type { GivenOptions } from '../../core/control/options.ts';
import type { ChangeFailure } from '../../core/mirror/change.ts';
import type { MirrorDevice } from '../../core/mirror/mirror.ts';
import { toMirrorSettings, type BuiltDevice } from './build-device.ts';
import { ioSuspendedError } from './peer-loss.ts';
import type { RpcReply } from './rpc-legs.ts';

/** The argument and result types of the calls. The device must not be suspended. */
export interface ChangeCalls {
  /** Applies all options of the device, or none. Does not wait for the superblock update. */
  'set-options': { readonly args: GivenOptions; readonly value: null };
}

type Handlers = {
  readonly [C in keyof ChangeCalls]: (
    parts: BuiltDevice,
    args: ChangeCalls[C]['args'],
    reply: RpcReply<null>,
  ) => void;
};

export const CHANGE_HANDLERS: Handlers = {
  'set-options': ({ mirror, mapped }, options, reply) => {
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
    mirror.lifecycle.setChecksums(isEnabled, mapped, (failure) => {
      if (failure === null) apply();
      else reply.reject(toControlError(mirror, 'change the checksums of', failure));
    });
  },
};

/** @param verb completes "cannot ... NAME" */
function toControlError(mirror: MirrorDevice, verb: string, failure: ChangeFailure): ControlError {
  const action = `cannot ${verb} ${mirror.name}`;
  switch (failure.code) {
    case 'stopping':
      return new ControlError('busy', `${action}: the device is stopping`);
    case 'peer-lost':
      return (
        ioSuspendedError(mirror) ??
        new ControlError('busy', `${action}: a remote leg was lost meanwhile. Try again`)
      );
  }
}
