/**
 * Devices of this daemon as legs of others: `dm:NAME`. The upper device has the lower one to itself as
 * a writer: nobody else stacks on it, it cannot be removed, and NBD clients may only read it, for what
 * they wrote would make the legs of a mirror above differ.
 *
 * A bio goes from one device to the next inside one thread. With the uring engine a stack therefore
 * lives in one thread: an upper device starts where its lower ones are, and lower ones that are in
 * different threads are stopped and started again in one (nobody uses them, so nobody sees it).
 */
import type { BlockDevice } from '../../core/block/device.ts';
import type { QueueLimits } from '../../core/block/limits.ts';
import { ControlError } from '../../core/control/error.ts';
import { lowerNameOf } from '../../core/control/leg-name.ts';
import { isIn } from '../../core/mirror/legs/leg.ts';
import { shellWord } from '../../core/control/shell-quote.ts';
import type { LegStatus } from '../../core/control/status.ts';
import type { MirrorRecord } from '../../core/mirror/superblock/update.ts';
import type { Admission } from '../../core/nbd/directory.ts';
import type { Writer } from '../../core/nbd/writer.ts';
import type { DeviceRecorder } from '../state/device-record.ts';
import type { BlockAnswer, BlockOrder } from './proxy-device.ts';
import type { LegKey } from '../state/leg-keys.ts';

/** A thread that devices live in. Who it is only worker/ need know. */
export interface DataThread {
  /** How many. */
  readonly devices: number;
}

/** A device as whatever stands on it sees it. */
export interface Below {
  readonly sectors: number;
  readonly limits: QueueLimits;
  /** Where its bios go; null: it lives in another thread. */
  readonly device: BlockDevice | null;
  /** Its thread, and its number there; null: this one. */
  readonly place: { readonly thread: DataThread; readonly number: number } | null;
}

/** A leg that is another device of the same thread: its number there. */
export interface LowerLeg {
  readonly path: string;
  readonly number: number;
}

/** Of the calls of a device (runtime/rpc.ts) those that others make that stand on it, or may. */
interface CallsFromAbove {
  readonly snapshot: {
    readonly args: null;
    readonly value: { readonly legs: readonly Pick<LegStatus, 'leg' | 'state'>[] };
  };
  readonly block: { readonly args: BlockOrder; readonly value: BlockAnswer };
  readonly 'mirror-record': { readonly args: null; readonly value: MirrorRecord | null };
}

/** A device of this daemon, as far as others need to know it. */
export interface OtherDevice {
  readonly name: string;
  /** The device that stands on this one. */
  holder: string | null;
  readonly connections: number;
  readonly isSuspended: boolean;
  /** The table that waits for `resume`. */
  readonly inactive: { readonly added: Pick<OtherLegs, 'stacked'> } | null;
  readonly legs: OtherLegs;
  readonly recorder: DeviceRecorder | null;
  readonly runner: {
    call<C extends keyof CallsFromAbove>(
      name: C,
      args: CallsFromAbove[C]['args'],
    ): Promise<CallsFromAbove[C]['value']>;
    below(): Below;
    /** While it is a leg its own clients may only read. */
    lend(isLent: boolean): Promise<void>;
  };
}

/** See `OpenLegs`. */
interface OtherLegs {
  readonly stacked: ReadonlyMap<string, StackedLeg>;
  readonly missing: ReadonlyMap<string, string>;
  readonly keys: Map<string, LegKey>;
  isOpen(path: string): boolean;
}

/** The other devices, for one that is being put together. */
export interface Stack {
  /** @throws ControlError no-leg: there is none, or it is failed; busy */
  find(name: string): OtherDevice;
  running(): readonly OtherDevice[];
  /** Brings the devices among these legs into one thread, that of the first or a given one. */
  gather(legs: readonly string[], into: DataThread | null): Promise<void>;
  /** The /dev/nbdN by which the device may be written to, connected or not. */
  attachedAs(name: string): string | undefined;
  /** @throws ControlError exists: the set with the native log is another device than `name` */
  refuseOtherOf(setUuid: string, name: string): void;
  /** Which mirror has which device: those of other hosts reach it as an export. */
  readonly owners: {
    of(name: string): Writer | null;
    claim(name: string, writer: Writer): Promise<Admission>;
  };
}

/** A lower device, held for an upper one. */
export class StackedLeg {
  readonly name: string;
  readonly lower: OtherDevice;

  private constructor(name: string, lower: OtherDevice) {
    this.name = name;
    this.lower = lower;
  }

  /** @throws ControlError no-leg, bad-leg, busy */
  static async borrow(leg: string, upper: string, stack: Pick<Stack, 'find'>): Promise<StackedLeg> {
    const held = await heldBy(findFree(leg, upper, stack));
    if (held !== null) throw new ControlError('busy', `leg ${leg}: ${wayFromHeld(held)}`);
    // Somebody else may have it by now.
    const lower = findFree(leg, upper, stack);
    lower.holder = upper;
    try {
      await lower.runner.lend(true);
    } catch (error) {
      lower.holder = null;
      throw error;
    }
    return new StackedLeg(leg, lower);
  }

  /**
   * For a device that runs: the lower one comes to its thread.
   * @throws ControlError no-leg, bad-leg, busy
   */
  static async borrowLate(
    leg: string,
    { name, runner }: Pick<OtherDevice, 'name' | 'runner'>,
    stack: Pick<Stack, 'find' | 'gather'>,
  ): Promise<StackedLeg> {
    const thread = runner.below().place?.thread ?? null;
    await stack.gather([leg], thread);
    const stacked = await StackedLeg.borrow(leg, name, stack);
    if ((stacked.below.place?.thread ?? null) === thread) return stacked;
    await stacked.release();
    const why = `the device was restarted in a different I/O thread than ${name} during this operation. Try again`;
    throw new ControlError('busy', `leg ${leg}: ${why}`);
  }

  get below(): Below {
    return this.lower.runner.below();
  }

  /** For who makes bios for it, in its thread. */
  get asLeg(): LowerLeg {
    return { path: this.name, number: this.below.place?.number ?? -1 };
  }

  async release(): Promise<void> {
    this.lower.holder = null;
    // A device that has died has nothing to give back.
    await this.lower.runner.lend(false).catch(() => undefined);
  }
}

/**
 * The device that `leg` names, which `upper` may come to stand on.
 * @throws ControlError no-leg, bad-leg, busy
 */
export function findFree(leg: string, upper: string, stack: Pick<Stack, 'find'>): OtherDevice {
  const name = lowerNameOf(leg) ?? '';
  if (name === upper) {
    throw new ControlError('bad-leg', `leg ${leg}: a device cannot use itself as a leg`);
  }
  const lower = stack.find(name);
  if (standsOn(lower, upper)) {
    throw new ControlError(
      'bad-leg',
      `leg ${leg}: ${name} already depends on ${upper}, so this would create a loop`,
    );
  }
  if (lower.holder !== null) {
    throw new ControlError('busy', `leg ${leg} is in use by device ${lower.holder}`);
  }
  if (lower.connections > 0) {
    throw new ControlError('busy', `leg ${leg} is in use: clients are connected to it`);
  }
  return lower;
}

/** The device that `leg` names has a user: for as long as he likes. */
export function isTaken(leg: string, stack: Pick<Stack, 'running'>): boolean {
  return stack.running().some(({ name, holder }) => name === lowerNameOf(leg) && holder !== null);
}

/**
 * The suspended device that keeps this one from answering, itself or one below; null: there is none. A mirror
 * waits for no leg that is out.
 */
async function heldBy(device: OtherDevice): Promise<string | null> {
  return device.isSuspended ? device.name : heldBelow(device);
}

interface Upper {
  readonly legs: Pick<OtherLegs, 'stacked'>;
  readonly runner: Pick<OtherDevice['runner'], 'call'>;
}

async function heldBelow({ legs: { stacked }, runner }: Upper): Promise<string | null> {
  if (stacked.size === 0) return null;
  const { legs } = await runner.call('snapshot', null);
  const out = new Set(legs.filter(({ state }) => !isIn(state)).map(({ leg }) => leg));
  for (const [leg, { lower }] of stacked) {
    const held = out.has(leg) ? null : await heldBy(lower);
    if (held !== null) return held;
  }
  return null;
}

/** For what begins with a FLUSH of it, which would wait for a `resume`. @throws ControlError busy */
export async function refuseHeld(device: Upper): Promise<void> {
  const held = await heldBelow(device);
  if (held !== null) throw new ControlError('busy', wayFromHeld(held));
}

interface StackedUpper {
  readonly name: string;
  readonly legs: Pick<OtherLegs, 'stacked'>;
  readonly stack: Pick<Stack, 'find'>;
}

/**
 * Why this device cannot have the one that `leg` names now, and what to do first; null: nothing is in the way, or it
 * is not there. It may have it already.
 */
export async function obstacleBelow(
  leg: string,
  { name, legs, stack }: StackedUpper,
): Promise<string | null> {
  if (lowerNameOf(leg) === undefined) return null;
  try {
    const held = await heldBy(legs.stacked.get(leg)?.lower ?? findFree(leg, name, stack));
    return held === null ? null : `leg ${leg}: ${wayFromHeld(held)}`;
  } catch (error) {
    if (!(error instanceof ControlError)) throw error;
    return error.code === 'busy' ? error.message : null;
  }
}

function wayFromHeld(name: string): string {
  return `device ${name} is suspended. To resume it, run: dmio resume ${shellWord(name)}`;
}

/**
 * For who stops a device and starts it again, with all below it: what only its memory has would be lost.
 * @throws ControlError busy
 */
export function refuseRestart(leg: string, device: OtherDevice): void {
  const name = shellWord(device.name);
  if (device.isSuspended) {
    throw new ControlError('busy', `leg ${leg}: ${wayFromHeld(device.name)}`);
  }
  if (device.inactive !== null) {
    const way = `To activate the table, run: dmio resume ${name}. To discard it, run: dmio clear ${name}`;
    throw new ControlError(
      'busy',
      `leg ${leg}: device ${device.name} has an inactive table. ${way}`,
    );
  }
  for (const { lower } of device.legs.stacked.values()) refuseRestart(leg, lower);
}

/** Where a mirror runs that was started without this device, which is to come back to it; null: there is none. */
export function threadAbove(name: string, stack: Pick<Stack, 'running'>): DataThread | null {
  const upper = stack.running().find(({ legs: { missing } }) => {
    return [...missing.keys()].some((leg) => lowerNameOf(leg) === name);
  });
  return upper?.runner.below().place?.thread ?? null;
}

/** Now, or when its loaded table takes its place. */
function standsOn({ legs, inactive }: OtherDevice, name: string): boolean {
  const stacked = [...legs.stacked.values(), ...(inactive?.added.stacked.values() ?? [])];
  return stacked.some(({ lower }) => lower.name === name || standsOn(lower, name));
}
