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
import { parseStackedDeviceName } from '../../core/control/leg-name.ts';
import { isActiveState } from '../../core/mirror/legs/leg.ts';
import { shellQuote } from '../../core/control/shell-quote.ts';
import type { LegStatus } from '../../core/control/status.ts';
import type { SuperblockUpdate } from '../../core/mirror/superblock/update.ts';
import type { WriterDecision } from '../../core/nbd/directory.ts';
import type { Writer } from '../../core/nbd/writer.ts';
import type { DeviceRecordWriter } from '../state/device-record.ts';
import type { BlockResult, BlockCommand } from './proxy-device.ts';
import type { LegKey } from '../state/leg-keys.ts';

/** A thread that devices live in. Who it is only worker/ need know. */
export interface DataThread {
  /** How many. */
  readonly deviceCount: number;
}

/** A device as whatever stands on it sees it. */
export interface LowerDeviceInfo {
  readonly sectors: number;
  readonly limits: QueueLimits;
  /** Where its bios go; null: it lives in another thread. */
  readonly device: BlockDevice | null;
  /** Its thread, and its number there; null: this one. */
  readonly placement: { readonly thread: DataThread; readonly number: number } | null;
}

/** A leg that is another device of the same thread: its number there. */
export interface StackedLegHandle {
  readonly path: string;
  readonly number: number;
}

/** Of the calls of a device (runtime/rpc.ts) those that others make that stand on it, or may. */
interface UpperDeviceCalls {
  readonly snapshot: {
    readonly args: null;
    readonly value: { readonly legs: readonly Pick<LegStatus, 'leg' | 'state'>[] };
  };
  readonly block: { readonly args: BlockCommand; readonly value: BlockResult };
  readonly 'mirror-record': { readonly args: null; readonly value: SuperblockUpdate | null };
}

/** A device of this daemon, as far as others need to know it. */
export interface StackableDevice {
  readonly name: string;
  /** The device that stands on this one. */
  holder: string | null;
  readonly connections: number;
  readonly isSuspended: boolean;
  /** The table that waits for `resume`. */
  readonly inactive: { readonly addedLegs: Pick<StackableLegs, 'stacked'> } | null;
  readonly getCurrentLegs: StackableLegs;
  readonly recordWriter: DeviceRecordWriter | null;
  readonly runner: {
    call<C extends keyof UpperDeviceCalls>(
      name: C,
      args: UpperDeviceCalls[C]['args'],
    ): Promise<UpperDeviceCalls[C]['value']>;
    getLowerInfo(): LowerDeviceInfo;
    /** While it is a leg its own clients may only read. */
    lend(isLent: boolean): Promise<void>;
  };
}

/** See `OpenLegs`. */
interface StackableLegs {
  readonly stacked: ReadonlyMap<string, StackedLeg>;
  readonly missing: ReadonlyMap<string, string>;
  readonly keys: Map<string, LegKey>;
  isOpen(path: string): boolean;
}

/** The other devices, for one that is being put together. */
export interface DeviceStack {
  /** @throws ControlError no-leg: there is none, or it is failed; busy */
  find(name: string): StackableDevice;
  listRunning(): readonly StackableDevice[];
  /** Brings the devices among these legs into one thread, that of the first or a given one. */
  colocate(legs: readonly string[], targetThread: DataThread | null): Promise<void>;
  /** The /dev/nbdN by which the device may be written to, connected or not. */
  getAttachedPath(name: string): string | undefined;
  /** @throws ControlError exists: the set with the native log is another device than `name` */
  checkMirrorUnclaimed(setUuid: string, name: string): void;
  /** Which mirror has which device: those of other hosts reach it as an export. */
  readonly owners: {
    getOwner(name: string): Writer | null;
    claim(name: string, writer: Writer): Promise<WriterDecision>;
  };
}

/** A lower device, held for an upper one. */
export class StackedLeg {
  readonly name: string;
  readonly lower: StackableDevice;

  private constructor(name: string, lower: StackableDevice) {
    this.name = name;
    this.lower = lower;
  }

  /** @throws ControlError no-leg, bad-leg, busy */
  static async acquire(
    leg: string,
    upper: string,
    stack: Pick<DeviceStack, 'find'>,
  ): Promise<StackedLeg> {
    const suspended = await findSuspended(findStackable(leg, upper, stack));
    if (suspended !== null)
      throw new ControlError('busy', `leg ${leg}: ${formatSuspendedHint(suspended)}`);
    // Somebody else may have it by now.
    const lower = findStackable(leg, upper, stack);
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
  static async acquireForRunning(
    leg: string,
    { name, runner }: Pick<StackableDevice, 'name' | 'runner'>,
    stack: Pick<DeviceStack, 'find' | 'colocate'>,
  ): Promise<StackedLeg> {
    const thread = runner.getLowerInfo().placement?.thread ?? null;
    await stack.colocate([leg], thread);
    const stacked = await StackedLeg.acquire(leg, name, stack);
    if ((stacked.lowerInfo.placement?.thread ?? null) === thread) return stacked;
    await stacked.release();
    const reason = `the device was restarted in a different I/O thread than ${name} during this operation. Try again`;
    throw new ControlError('busy', `leg ${leg}: ${reason}`);
  }

  get lowerInfo(): LowerDeviceInfo {
    return this.lower.runner.getLowerInfo();
  }

  /** For who makes bios for it, in its thread. */
  get handle(): StackedLegHandle {
    return { path: this.name, number: this.lowerInfo.placement?.number ?? -1 };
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
export function findStackable(
  leg: string,
  upper: string,
  stack: Pick<DeviceStack, 'find'>,
): StackableDevice {
  const name = parseStackedDeviceName(leg) ?? '';
  if (name === upper) {
    throw new ControlError('bad-leg', `leg ${leg}: a device cannot use itself as a leg`);
  }
  const lower = stack.find(name);
  if (dependsOn(lower, upper)) {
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
export function hasHolder(leg: string, stack: Pick<DeviceStack, 'listRunning'>): boolean {
  return stack
    .listRunning()
    .some(({ name, holder }) => name === parseStackedDeviceName(leg) && holder !== null);
}

/**
 * The suspended device that keeps this one from answering, itself or one below; null: there is none. A mirror
 * waits for no leg that is out.
 */
async function findSuspended(device: StackableDevice): Promise<string | null> {
  return device.isSuspended ? device.name : findSuspendedBelow(device);
}

interface UpperDevice {
  readonly getCurrentLegs: Pick<StackableLegs, 'stacked'>;
  readonly runner: Pick<StackableDevice['runner'], 'call'>;
}

async function findSuspendedBelow({
  getCurrentLegs: { stacked },
  runner,
}: UpperDevice): Promise<string | null> {
  if (stacked.size === 0) return null;
  const { legs } = await runner.call('snapshot', null);
  const inactive = new Set(legs.filter(({ state }) => !isActiveState(state)).map(({ leg }) => leg));
  for (const [leg, { lower }] of stacked) {
    const suspended = inactive.has(leg) ? null : await findSuspended(lower);
    if (suspended !== null) return suspended;
  }
  return null;
}

/** For what begins with a FLUSH of it, which would wait for a `resume`. @throws ControlError busy */
export async function checkNoSuspendedLower(device: UpperDevice): Promise<void> {
  const suspended = await findSuspendedBelow(device);
  if (suspended !== null) throw new ControlError('busy', formatSuspendedHint(suspended));
}

interface StackedUpper {
  readonly name: string;
  readonly getCurrentLegs: Pick<StackableLegs, 'stacked'>;
  readonly stack: Pick<DeviceStack, 'find'>;
}

/**
 * Why this device cannot have the one that `leg` names now, and what to do first; null: nothing is in the way, or it
 * is not there. It may have it already.
 */
export async function findLowerBlocker(
  leg: string,
  { name, getCurrentLegs, stack }: StackedUpper,
): Promise<string | null> {
  if (parseStackedDeviceName(leg) === undefined) return null;
  try {
    const suspended = await findSuspended(
      getCurrentLegs.stacked.get(leg)?.lower ?? findStackable(leg, name, stack),
    );
    return suspended === null ? null : `leg ${leg}: ${formatSuspendedHint(suspended)}`;
  } catch (error) {
    if (!(error instanceof ControlError)) throw error;
    return error.code === 'busy' ? error.message : null;
  }
}

function formatSuspendedHint(name: string): string {
  return `device ${name} is suspended. To resume it, run: dmio resume ${shellQuote(name)}`;
}

/**
 * For who stops a device and starts it again, with all below it: what only its memory has would be lost.
 * @throws ControlError busy
 */
export function checkRestartable(leg: string, device: StackableDevice): void {
  const name = shellQuote(device.name);
  if (device.isSuspended) {
    throw new ControlError('busy', `leg ${leg}: ${formatSuspendedHint(device.name)}`);
  }
  if (device.inactive !== null) {
    const hint = `To activate the table, run: dmio resume ${name}. To discard it, run: dmio clear ${name}`;
    throw new ControlError(
      'busy',
      `leg ${leg}: device ${device.name} has an inactive table. ${hint}`,
    );
  }
  for (const { lower } of device.getCurrentLegs.stacked.values()) checkRestartable(leg, lower);
}

/** Where a mirror runs that was started without this device, which is to come back to it; null: there is none. */
export function findUpperThread(
  name: string,
  stack: Pick<DeviceStack, 'listRunning'>,
): DataThread | null {
  const upper = stack.listRunning().find(({ getCurrentLegs: { missing } }) => {
    return [...missing.keys()].some((leg) => parseStackedDeviceName(leg) === name);
  });
  return upper?.runner.getLowerInfo().placement?.thread ?? null;
}

/** Now, or when its loaded table takes its place. */
function dependsOn({ getCurrentLegs, inactive }: StackableDevice, name: string): boolean {
  const stacked = [
    ...getCurrentLegs.stacked.values(),
    ...(inactive?.addedLegs.stacked.values() ?? []),
  ];
  return stacked.some(({ lower }) => lower.name === name || dependsOn(lower, name));
}
