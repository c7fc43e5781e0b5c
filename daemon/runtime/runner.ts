/** What moves a device's data: here in the control thread, or in a thread of its own. */
import { errnoName, ERRNO } from '../../core/base/errno.ts';
import type { BlockDevice } from '../../core/block/device.ts';
import type { MirrorDevice } from '../../core/mirror/mirror.ts';
import type { BuiltDevice } from './build-device.ts';
import type { DeviceDefinition } from '../state/device-record.ts';
import type { OpenLegs } from '../legs/open-legs.ts';
import { FLUSH_COMMAND, submitBlockCommand } from '../legs/proxy-device.ts';
import type { LowerDeviceInfo } from '../legs/stack.ts';
import { callDevice, type CallArgs, type CallName, type CallValue } from './rpc.ts';
import type { MirrorPlan } from './mirror-plan.ts';

export interface Runner {
  /** @throws ControlError what the call refuses, or that the device's thread has ended */
  call<C extends CallName>(name: C, args: CallArgs<C>): Promise<CallValue<C>>;
  /**
   * Puts another table under a device that is suspended and frozen.
   * @throws ControlError it has its table still
   */
  swap(plan: SwapPlan): Promise<void>;
  /** As a leg of another device. */
  getLowerInfo(): LowerDeviceInfo;
  /** While it is one, its own clients may only read. */
  lend(isLent: boolean): Promise<void>;
  /** Flushes, marks a mirror clean; no request of a client may be under way. 0, or an errno. */
  drainAndStop(): Promise<number>;
  /** Settled: fulfilled when nothing is under way on the legs, so that they may be closed. */
  waitUntilIdle(): Promise<void>;
}

/** The next table of a device, and what its mirror starts from. */
export interface SwapPlan {
  readonly definition: DeviceDefinition;
  readonly legs: OpenLegs;
  /** Null: it has none. */
  readonly plan: MirrorPlan | null;
  /** The bytes of its `disk` log; null: none, or it is begun anew. */
  readonly log: Uint8Array | null;
  readonly eventNr: number;
}

/** A device in this thread. */
export class LocalRunner implements Runner {
  private readonly parts: BuiltDevice;
  private readonly swapLocal: (plan: SwapPlan) => void;

  constructor(parts: BuiltDevice, swapLocal: (plan: SwapPlan) => void) {
    this.parts = parts;
    this.swapLocal = swapLocal;
  }

  async swap(plan: SwapPlan): Promise<void> {
    this.swapLocal(plan);
  }

  call<C extends CallName>(name: C, args: CallArgs<C>): Promise<CallValue<C>> {
    return new Promise((done, reject) => {
      callDevice(this.parts, name, args, { done, reject });
    });
  }

  getLowerInfo(): LowerDeviceInfo {
    const { mapped } = this.parts;
    return { sectors: mapped.sectors, limits: mapped.limits, device: mapped, placement: null };
  }

  async lend(isLent: boolean): Promise<void> {
    await this.call('lend', { isLent });
  }

  drainAndStop(): Promise<number> {
    return new Promise((done) => {
      shutDownDevice(this.parts.mapped, this.parts.mirror, done);
    });
  }

  waitUntilIdle(): Promise<void> {
    return new Promise((onIdle) => {
      whenLegsIdle(this.parts.mirror, onIdle);
    });
  }
}

export function shutDownDevice(
  mapped: BlockDevice,
  mirror: MirrorDevice | null,
  done: (errno: number) => void,
): void {
  if (mirror !== null) mirror.lifecycle.stop(done);
  else submitBlockCommand(mapped, FLUSH_COMMAND, ({ errno }) => done(errno));
}

const IDLE_POLL_MS = 50;

/** A leg that was given up on may still carry out what it was given: then it must not be closed. */
export function whenLegsIdle(mirror: MirrorDevice | null, onIdle: () => void): void {
  if (mirror?.hasAbandonedIo() !== true) onIdle();
  else mirror.clock.after(IDLE_POLL_MS, () => whenLegsIdle(mirror, onIdle));
}

/** The words for the log when a device was settled with an errno; undefined: all is durable. */
export function describeShutdownError(errno: number): string | undefined {
  return errno === ERRNO.OK
    ? undefined
    : `the final flush or metadata update failed: ${errnoName(errno)}`;
}
