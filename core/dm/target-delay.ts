/*
 * The `delay` target, which simulates a slow disk, like the kernel's dm-delay:
 *
 *     delay DEV OFFSET MS [WDEV WOFFSET WMS [FDEV FOFFSET FMS]]
 *
 * There are three classes of I/O: reads, writes (including discards and write-zeroes), and flushes.
 * Each triple of arguments gives one class a device, a sector offset and a delay in milliseconds.
 * An omitted class uses the triple of the previous class.
 */

import { assert } from '../base/assert.ts';
import { Ring } from '../base/ring.ts';
import type { Clock, Timer } from '../base/ports.ts';
import type { Bio } from '../block/bio.ts';
import type { BlockDevice } from '../block/device.ts';
import { stackLimits } from '../block/limits.ts';
import type { QueueLimits } from '../block/limits.ts';
import { REQ_OP } from '../block/op.ts';
import type { DmIoRequest } from '../dm-io/request.ts';
import { escapeWord, parseCount, parseSectors } from './args.ts';
import { LinearRoute, Remapper, type Route } from './remap.ts';
import { TableError } from './target.ts';
import type { DeviceReference, Target, TargetEnvironment, TargetType } from './target.ts';

const USAGE = 'DEV OFFSET MS [WDEV WOFFSET WMS [FDEV FOFFSET FMS]]';

interface DelayArgs {
  readonly reference: DeviceReference;
  readonly delayMs: number;
}

/** Parses a `delay` table line and builds the target. */
export const delayTargetType: TargetType = {
  name: 'delay',
  version: [1, 4, 0],
  parse(startSector, sectors, words) {
    const classes = parseDelay(sectors, words);
    return {
      type: delayTargetType,
      devices: classes.map(({ reference }) => reference),
      build: (devices, environment) => new DelayTarget(startSector, classes, devices, environment),
    };
  },
};

/**
 * Returns one entry per `DEV OFFSET MS` triple.
 *
 * @throws TableError if the number of arguments is wrong or a number is invalid.
 */
function parseDelay(sectors: number, words: readonly string[]): readonly DelayArgs[] {
  if (![3, 6, 9].includes(words.length)) {
    throw new TableError(`delay takes 3, 6 or 9 arguments (${USAGE}), got ${words.length}`);
  }
  const classes: DelayArgs[] = [];
  for (let i = 0; i < words.length; i += 3) {
    const [path = '', offset = '', delay = ''] = words.slice(i, i + 3);
    const startSector = parseSectors(offset, `the offset on ${path}`);
    // If writes have a separate triple, the device of the first triple serves only reads and may be
    // read-only.
    const writable = words.length === 3 || i > 0;
    classes.push({
      reference: { path, startSector, sectors, writable },
      delayMs: parseCount(delay, 'the delay in milliseconds'),
    });
  }
  return classes;
}

/**
 * Queues each bio in the class for its operation. Delays are disabled during a suspend, so that I/O
 * drains quickly.
 */
class DelayTarget implements Target {
  readonly type = delayTargetType;
  readonly limits: QueueLimits;
  private readonly args: readonly DelayArgs[];
  private readonly read: DelayClass;
  private readonly write: DelayClass;
  private readonly flush: DelayClass;

  /**
   * Creates the three classes. A flush goes to the write device and the flush device, with the
   * delay of the flush class.
   */
  constructor(
    startSector: number,
    args: readonly DelayArgs[],
    devices: readonly BlockDevice[],
    environment: TargetEnvironment,
  ) {
    this.args = args;
    const [readDevice, ...otherDevices] = devices;
    assert(readDevice !== undefined, 'delay without a device');
    const all = stackLimits(devices.map((device) => device.limits));
    // The target is read-only if the device that receives the writes is read-only.
    const readOnly = (otherDevices[0] ?? readDevice).limits.readOnly;
    this.limits = { ...all, readOnly };
    // An omitted class uses the arguments of the last class that was given.
    const makeDelayClass = (classIndex: number, route?: Route): DelayClass => {
      const i = Math.min(classIndex, args.length - 1);
      const arg = args[i];
      const device = devices[i];
      assert(arg !== undefined && device !== undefined, 'delay without a device');
      const effectiveRoute =
        route ?? new LinearRoute(device, arg.reference.startSector - startSector);
      return new DelayClass(arg.delayMs, effectiveRoute, environment);
    };
    this.read = makeDelayClass(0);
    this.write = makeDelayClass(1);
    // A flush goes to the write device as well as the flush device, because completed writes would
    // otherwise not become durable.
    const writeDevices = [...new Set(devices.slice(Math.min(1, devices.length - 1)))];
    this.flush = makeDelayClass(2, new FlushRoute(writeDevices));
  }

  map(bio: Bio): void {
    if (bio.op === REQ_OP.READ) this.read.add(bio);
    else if (bio.op === REQ_OP.FLUSH) this.flush.add(bio);
    else this.write.add(bio);
  }

  /** Disables the delays until `resume`, and forwards all queued bios immediately. */
  presuspend(): void {
    for (const delayClass of [this.read, this.write, this.flush]) delayClass.setDelayEnabled(false);
  }

  resume(): void {
    for (const delayClass of [this.read, this.write, this.flush]) delayClass.setDelayEnabled(true);
  }

  /** Returns the arguments of the table line, with only the triples that were given. */
  table(): string {
    return this.args
      .map(({ reference, delayMs }) => {
        return `${escapeWord(reference.path)} ${reference.startSector} ${delayMs}`;
      })
      .join(' ');
  }

  /** Returns the numbers of reads, writes and flushes that are currently delayed. */
  status(): string {
    return `${this.read.waiting} ${this.write.waiting} ${this.flush.waiting}`;
  }
}

/** Sends a FLUSH to each of several devices. */
class FlushRoute implements Route {
  private readonly devices: readonly BlockDevice[];

  constructor(devices: readonly BlockDevice[]) {
    this.devices = devices;
  }

  addRegions(_bio: Bio, request: DmIoRequest): void {
    for (const device of this.devices) request.addRegion(device, 0, 0);
  }

  onCompleted(): void {
    // Do nothing, because this route passes the flush's result on unchanged.
  }
}

/**
 * The delay queue of one class. All bios in a class have the same delay, so they become due in FIFO
 * order and one timer is enough.
 */
class DelayClass {
  private readonly delayMs: number;
  private readonly clock: Clock;
  private readonly remapper: Remapper;
  private readonly bios = new Ring<Bio>(16);
  private readonly dueMs = new Ring<number>(16);
  private timer: Timer | null = null;
  private isDelayEnabled = true;

  constructor(delayMs: number, route: Route, { loop, clock }: TargetEnvironment) {
    this.delayMs = delayMs;
    this.clock = clock;
    this.remapper = new Remapper(loop, route);
  }

  get waiting(): number {
    return this.bios.length;
  }

  /** Queues the bio for `delayMs`, or forwards it at once if the delay is 0 or disabled. */
  add(bio: Bio): void {
    if (this.delayMs === 0 || !this.isDelayEnabled) {
      this.remapper.map(bio);
      return;
    }
    this.bios.push(bio);
    this.dueMs.push(this.clock.nowMs() + this.delayMs);
    if (this.timer === null) this.arm(this.delayMs);
  }

  /** Enables or disables the delay. Disabling it forwards all queued bios immediately. */
  setDelayEnabled(isDelayEnabled: boolean): void {
    this.isDelayEnabled = isDelayEnabled;
    if (!isDelayEnabled) this.release(Infinity);
  }

  /** Starts the timer, which forwards the due bios after `delayMs`. */
  private arm(delayMs: number): void {
    this.timer = this.clock.after(delayMs, () => {
      this.timer = null;
      this.release(this.clock.nowMs());
    });
  }

  /**
   * Forwards every bio that is due at `nowMs`. Then makes sure that the timer is running for the
   * next bio, or cancels the timer if the queue is empty.
   */
  private release(nowMs: number): void {
    let dueMs = this.dueMs.peek();
    while (dueMs !== undefined && dueMs <= nowMs) {
      this.dueMs.shift();
      const bio = this.bios.shift();
      assert(bio !== undefined, 'the delay queue is empty');
      this.remapper.map(bio);
      dueMs = this.dueMs.peek();
    }
    if (dueMs === undefined) {
      this.timer?.cancel();
      this.timer = null;
    } else if (this.timer === null) {
      this.arm(Math.max(0, dueMs - nowMs));
    }
  }
}
