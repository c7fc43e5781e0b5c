/** What moves a device's data: here in the control thread, or in a thread of its own. */
import { errnoName, ERRNO } from '../../core/base/errno.ts';
import type { BlockDevice } from '../../core/block/device.ts';
import type { MirrorSet } from '../../core/mirror/mirror.ts';
import type { Assembled } from './build-device.ts';
import type { DeviceIdentity } from '../state/device-record.ts';
import type { OpenLegs } from '../legs/open-legs.ts';
import { FLUSH, orderBlock } from '../legs/proxy-device.ts';
import type { Below } from '../legs/stack.ts';
import { callDevice, type CallArgs, type CallName, type CallValue } from './rpc.ts';
import type { SetPlan } from './mirror-plan.ts';

export interface Runner {
  /** @throws ControlError what the call refuses, or that the device's thread has ended */
  call<C extends CallName>(name: C, args: CallArgs<C>): Promise<CallValue<C>>;
  /**
   * Puts another table under a device that is suspended and frozen.
   * @throws ControlError it has its table still
   */
  swap(plan: SwapPlan): Promise<void>;
  /** As a leg of another device. */
  below(): Below;
  /** While it is one, its own clients may only read. */
  lend(isLent: boolean): Promise<void>;
  /** Flushes, marks a mirror clean; no request of a client may be under way. 0, or an errno. */
  settle(): Promise<number>;
  /** Settled: fulfilled when nothing is under way on the legs, so that they may be closed. */
  leave(): Promise<void>;
}

/** The next table of a device, and what its mirror starts from. */
export interface SwapPlan {
  readonly identity: DeviceIdentity;
  readonly legs: OpenLegs;
  /** Null: it has none. */
  readonly plan: SetPlan | null;
  /** The bytes of its `disk` log; null: none, or it is begun anew. */
  readonly log: Uint8Array | null;
  readonly eventNr: number;
}

/** A device in this thread. */
export class LocalRunner implements Runner {
  private readonly parts: Assembled;
  private readonly swapHere: (plan: SwapPlan) => void;

  constructor(parts: Assembled, swapHere: (plan: SwapPlan) => void) {
    this.parts = parts;
    this.swapHere = swapHere;
  }

  async swap(plan: SwapPlan): Promise<void> {
    this.swapHere(plan);
  }

  call<C extends CallName>(name: C, args: CallArgs<C>): Promise<CallValue<C>> {
    return new Promise((done, refuse) => {
      callDevice(this.parts, name, args, { done, refuse });
    });
  }

  below(): Below {
    const { mapped } = this.parts;
    return { sectors: mapped.sectors, limits: mapped.limits, device: mapped, place: null };
  }

  async lend(isLent: boolean): Promise<void> {
    await this.call('lend', { isLent });
  }

  settle(): Promise<number> {
    return new Promise((settled) => {
      settle(this.parts.mapped, this.parts.mirror, settled);
    });
  }

  leave(): Promise<void> {
    return new Promise((free) => {
      whenFree(this.parts.mirror, free);
    });
  }
}

export function settle(
  mapped: BlockDevice,
  mirror: MirrorSet | null,
  settled: (errno: number) => void,
): void {
  if (mirror !== null) mirror.lifecycle.stop(settled);
  else orderBlock(mapped, FLUSH, ({ errno }) => settled(errno));
}

const LATE_LOOK_MS = 50;

/** A leg that was given up on may still carry out what it was given: then it must not be closed. */
export function whenFree(mirror: MirrorSet | null, free: () => void): void {
  if (mirror?.hasLate() !== true) free();
  else mirror.clock.after(LATE_LOOK_MS, () => whenFree(mirror, free));
}

/** The words for the log when a device was settled with an errno; undefined: all is durable. */
export function settleProblem(errno: number): string | undefined {
  return errno === ERRNO.OK
    ? undefined
    : `the final flush or metadata update failed: ${errnoName(errno)}`;
}
