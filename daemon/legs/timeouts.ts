/**
 * Applies the leg timeout to everything that the control thread does with a local leg: opening it,
 * reading and writing metadata, measuring, extending and closing it. No command can therefore hold a
 * device's locks forever. A running mirror has timers of its own, and so does a remote leg.
 *
 * `OpenLegs` gives each open file these timeouts. Code in the control thread then makes system calls
 * through `FileDevice.runCall`, and submits bios through `OpenLegs.getBlockDevice`.
 *
 * A system call cannot be canceled, so a call that times out is abandoned. Until it returns, further
 * calls on that leg fail at once. One hung leg thus costs a command one timeout, and a late call, such
 * as an ftruncate(2), cannot undo a newer one.
 */
import { stat } from 'node:fs/promises';
import type { Bio } from '../../core/block/bio.ts';
import type { BlockDevice } from '../../core/block/device.ts';
import type { Extent } from '../../core/block/extent.ts';
import type { QueueLimits } from '../../core/block/limits.ts';
import type { Loop } from '../../core/block/loop.ts';
import { REQ_FLAG, REQ_OP } from '../../core/block/op.ts';
import { ControlError } from '../../core/control/error.ts';
import { isLegUri } from '../../core/control/leg-name.ts';
import { resolveLegTimeoutMs } from '../../core/control/leg-timeout.ts';
import { DEFAULT_LEG_TIMEOUT_MS } from '../../core/mirror/legs/leg.ts';
import { BACKGROUND_TIMEOUT_FACTOR } from '../../core/mirror/legs/timeout.ts';
import { FileDevice, type CallTimeouts } from '../host/files/file-device.ts';
import { OpenError } from '../host/files/open-error.ts';
import { ProxyBlockDevice, submitBlockCommand, type BlockResult } from './proxy-device.ts';

/**
 * A shorter leg timeout is raised to this value. Opening waits about a second for another program's
 * lock, and a locked leg must not be mistaken for a hung one, without which the mirror would start.
 */
const MIN_TIMEOUT_MS = 3000;
/** The longest timeout of a device that is stopping. It is half of the daemon's limit for a shutdown. */
const STOPPING_TIMEOUT_MS = 10_000;
const CHECK_INTERVAL_MS = 250;

interface RunOptions<T> {
  /** Disposes of a result that arrives after the timeout. */
  readonly discard?: (late: T) => unknown;
  /** Returns a counter. Each change of the counter restarts the timeout. */
  readonly progress?: (() => number) | undefined;
}

/** The timeouts for the local legs of one device. */
export class LegTimeouts implements CallTimeouts {
  /** Returns the entries of the `leg-timeout` option. A change also affects the calls in flight. */
  getOption: () => readonly string[] | undefined;
  private isStopping = false;
  private isExtended: (path: string) => boolean = () => false;
  /** The error of each leg that has timed out, by path. */
  private readonly errors = new Map<string, OpenError>();
  /** The abandoned calls that have not returned, with the error of their leg. */
  private readonly abandoned = new Map<Promise<unknown>, OpenError>();

  constructor(option?: readonly string[]) {
    this.getOption = () => option;
  }

  /** Returns the error of a leg that has timed out, even if it has recovered, and otherwise undefined. */
  findError(path: string): OpenError | undefined {
    return this.errors.get(path);
  }

  /** Gives a leg that has timed out another chance, because it is about to be opened again. */
  reset(path: string): void {
    this.errors.delete(path);
  }

  /** Limits all calls to STOPPING_TIMEOUT_MS, including those in flight and those without a timeout. */
  shortenForStop(): void {
    this.isStopping = true;
  }

  /**
   * Returns the result of `task`. Meanwhile, each leg for which `isExtended` returns true gets the timeout
   * of background work, which is long enough for a disk that retries a bad sector. A call that has already
   * waited for the normal timeout ends as soon as `isExtended` returns false.
   */
  async extendDuring<T>(isExtended: (path: string) => boolean, task: () => Promise<T>): Promise<T> {
    const before = this.isExtended;
    this.isExtended = isExtended;
    try {
      return await task();
    } finally {
      this.isExtended = before;
    }
  }

  /** Returns the paths without the legs on which even stat(2) times out. */
  async filterResponsive(paths: readonly string[]): Promise<readonly string[]> {
    const local = paths.filter((path) => !isLegUri(path));
    await Promise.allSettled(local.map((path) => this.run(path, () => stat(path))));
    return paths.filter((path) => !this.errors.has(path));
  }

  /**
   * Returns the result of `call`, which accesses the leg `path`.
   * @throws OpenError with code `broken` if the call times out, or an abandoned call has not returned
   */
  async run<T>(path: string, call: () => Promise<T>, options: RunOptions<T> = {}): Promise<T> {
    if (isLegUri(path)) return call();
    const earlier = this.errors.get(path);
    if (earlier !== undefined && [...this.abandoned.values()].includes(earlier)) throw earlier;
    const result = call();
    let timer: NodeJS.Timeout | undefined;
    const expired = new Promise<never>((_, reject) => {
      let waitedMs = 0;
      let lastProgress = 0;
      timer = setInterval(() => {
        const progress = options.progress?.() ?? 0;
        waitedMs = progress === lastProgress ? waitedMs + CHECK_INTERVAL_MS : 0;
        lastProgress = progress;
        const timeoutMs = this.getTimeoutMs(path);
        if (waitedMs < timeoutMs) return;
        const message = `${path} did not respond within ${timeoutMs / 1000} s`;
        const error = new OpenError('broken', message);
        this.errors.set(path, error);
        this.abandoned.set(result, error);
        const forget = (): boolean => this.abandoned.delete(result);
        result.then(options.discard).then(forget, forget);
        reject(error);
      }, CHECK_INTERVAL_MS);
    });
    return Promise.race([result, expired]).finally(() => clearInterval(timer));
  }

  async runOnOpenLeg<T>(path: string, call: () => Promise<T>, progress?: () => number): Promise<T> {
    try {
      return await this.run(path, call, { progress });
    } catch (error) {
      if (!(error instanceof OpenError) || error !== this.errors.get(path)) throw error;
      const remedy = 'Check whether its disk hangs or its filesystem is frozen, and try again';
      throw new ControlError('io', `leg ${error.message}. ${remedy}`);
    }
  }

  private getTimeoutMs(path: string): number {
    const configuredMs =
      resolveLegTimeoutMs(this.getOption() ?? [], path) ?? DEFAULT_LEG_TIMEOUT_MS;
    const timeoutMs = configuredMs === 0 ? Infinity : Math.max(configuredMs, MIN_TIMEOUT_MS);
    if (this.isStopping) return Math.min(timeoutMs, STOPPING_TIMEOUT_MS);
    return this.isExtended(path) ? BACKGROUND_TIMEOUT_FACTOR * timeoutMs : timeoutMs;
  }
}

/**
 * A view of an open file on which a bio fails with SECTORS_MISSING when it times out. The view copies the data,
 * so that an abandoned read cannot overwrite the caller's buffer later.
 */
export class TimedFile implements BlockDevice {
  readonly name: string;
  readonly loop: Loop;
  readonly file: FileDevice;
  private readonly proxy: ProxyBlockDevice;

  constructor(file: FileDevice) {
    this.name = file.name;
    this.loop = file.loop;
    this.file = file;
    this.proxy = new ProxyBlockDevice(file.name, file, async (command) => {
      if (command.op !== REQ_OP.READ && command.op !== REQ_OP.FLUSH) await file.allowWrites();
      const submit = () =>
        new Promise<BlockResult>((done) => submitBlockCommand(file, command, done));
      const isSync = command.op === REQ_OP.FLUSH || (command.flags & REQ_FLAG.FUA) !== 0;
      return file.runCall(submit, { isSync });
    });
  }

  get sectors(): number {
    return this.file.sectors;
  }

  get limits(): QueueLimits {
    return this.file.limits;
  }

  submit(bio: Bio): void {
    this.proxy.submit(bio);
  }

  getAllocation(sector: number, sectors: number, run: Extent): void {
    this.file.getAllocation(sector, sectors, run);
  }
}

/** Returns the file or disk that reads the same as `device`, or undefined if there is none. */
export function findFile(device: BlockDevice): FileDevice | undefined {
  if (device instanceof TimedFile) return device.file;
  return device instanceof FileDevice ? device : undefined;
}
