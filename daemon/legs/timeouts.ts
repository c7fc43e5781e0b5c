/**
 * Applies the leg timeout while the control thread opens local legs and reads their metadata. Once
 * the mirror runs, it has timers of its own, and a remote leg always has.
 *
 * A system call cannot be canceled, so a call that times out is abandoned. All further calls on that
 * leg then fail at once, so that one hung leg costs a start one timeout.
 */
import { stat } from 'node:fs/promises';
import type { BlockDevice } from '../../core/block/device.ts';
import { isLegUri } from '../../core/control/leg-name.ts';
import { resolveLegTimeoutMs } from '../../core/control/leg-timeout.ts';
import { DEFAULT_LEG_TIMEOUT_MS } from '../../core/mirror/legs/leg.ts';
import { OpenError } from '../fsio/open-error.ts';
import { ProxyBlockDevice, submitBlockCommand, type BlockResult } from './proxy-device.ts';

/**
 * A shorter leg timeout is raised to this value. Opening waits about a second for another program's
 * lock, and a locked leg must not be mistaken for a hung one, without which the mirror would start.
 */
const MIN_TIMEOUT_MS = 3000;

/** The timeouts for the local legs of one device. */
export class LegTimeouts {
  private readonly option: readonly string[];
  /** The error of each leg that has timed out, by path. */
  private readonly errors = new Map<string, OpenError>();
  /** The calls in flight, including abandoned ones, with the path of their leg. */
  private readonly calls = new Map<Promise<unknown>, string>();

  /** @param option the entries of the `leg-timeout` option */
  constructor(option: readonly string[] = []) {
    this.option = option;
  }

  /** Returns the error of a leg that has timed out, and otherwise undefined. */
  findError(path: string): OpenError | undefined {
    return this.errors.get(path);
  }

  /** Gives a leg that has timed out another chance, because it is about to be opened again. */
  reset(path: string): void {
    this.errors.delete(path);
  }

  /** Returns the paths without the legs on which even stat(2) times out. */
  async filterResponsive(paths: readonly string[]): Promise<readonly string[]> {
    const local = paths.filter((path) => !isLegUri(path));
    await Promise.allSettled(local.map((path) => this.run(path, () => stat(path))));
    return paths.filter((path) => !this.errors.has(path));
  }

  /**
   * Returns the result of `call`, which accesses the leg `path`.
   * @param discard disposes of a result that arrives after the timeout
   * @throws OpenError with code `broken` if this or an earlier call on the leg has timed out
   */
  async run<T>(path: string, call: () => Promise<T>, discard?: (late: T) => unknown): Promise<T> {
    const earlier = this.errors.get(path);
    if (earlier !== undefined) throw earlier;
    const configuredMs = resolveLegTimeoutMs(this.option, path) ?? DEFAULT_LEG_TIMEOUT_MS;
    const result = call();
    if (configuredMs === 0 || isLegUri(path)) return result;
    const timeoutMs = Math.max(configuredMs, MIN_TIMEOUT_MS);
    const forget = (): boolean => this.calls.delete(result);
    this.calls.set(result, path);
    result.then(forget, forget);
    let timer: NodeJS.Timeout | undefined;
    const expired = new Promise<never>((_, reject) => {
      timer = setTimeout(() => {
        const error = new OpenError(
          'broken',
          `${path} did not respond within ${timeoutMs / 1000} s`,
        );
        this.errors.set(path, error);
        result.then(discard).catch(() => undefined);
        reject(error);
      }, timeoutMs);
    });
    return Promise.race([result, expired]).finally(() => clearTimeout(timer));
  }

  /**
   * Returns a view of an open leg on which a bio fails with ENXIO when it times out. The view copies
   * the data, so that an abandoned read cannot overwrite the caller's buffer later.
   */
  guard(path: string, device: BlockDevice): BlockDevice {
    return new ProxyBlockDevice(device.name, device, (command) =>
      this.run(
        path,
        () => new Promise<BlockResult>((done) => submitBlockCommand(device, command, done)),
      ),
    );
  }

  /** Resolves when all calls on the leg have completed, which may be never. */
  async waitForIdle(path: string): Promise<void> {
    await Promise.allSettled(
      [...this.calls].flatMap(([call, leg]) => (leg === path ? [call] : [])),
    );
  }
}
