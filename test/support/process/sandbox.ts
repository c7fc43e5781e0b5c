// A fixture for tests with real processes: a new directory for each test, and helpers that run
// `dmio` against the daemon in that directory.
import { closeSync, mkdirSync, openSync, readSync } from 'node:fs';
import { resolve, join } from 'node:path';

import { call } from '../../../cli/client/connection.ts';
import type { CommandArgs, CommandName, CommandResults } from '../../../core/control/commands.ts';
import type { DeviceStatus, StatusReport } from '../../../core/control/status.ts';
import { isLegNotReady } from './leg-not-ready.ts';
import { dmio } from './programs.ts';
import { pollUntil } from '../util/poll.ts';
import { createTempDir } from '../util/temp-dir.ts';

/** Only catches hangs, so it is generous enough for a busy machine. */
const RETRY_TIMEOUT_MS = 60_000;

/**
 * Returns the first `bytes` bytes of the leg file at the path `leg`, and fails the test if the file
 * is smaller. Pass the mirror's size to get the data without the metadata that follows it.
 */
export function readLegData(leg: string, bytes: number): Buffer {
  const data = Buffer.alloc(bytes);
  const fd = openSync(leg, 'r');
  expect(readSync(fd, data, 0, bytes, 0)).toBe(bytes);
  closeSync(fd);
  return data;
}

/**
 * Gives each test a new empty directory. Create one instance per test file, because the constructor
 * registers a beforeEach hook. The test starts the daemon itself.
 */
export class Sandbox {
  /** The directory of the current test. */
  dir = '';
  private readonly root = createTempDir();
  private testCount = 0;

  constructor() {
    beforeEach(() => {
      this.testCount += 1;
      this.dir = join(this.root, String(this.testCount));
      mkdirSync(this.dir);
    });
  }

  path(name: string): string {
    return resolve(this.dir, name);
  }

  /** Runs `dmio ARGS...`, which must succeed with nothing on stderr, and returns its output. */
  ok(...args: readonly string[]): string {
    const result = dmio(this.dir, ...args);
    expect([result.stderr, result.code]).toEqual(['', 0]);
    return result.stdout;
  }

  /**
   * Runs `dmio leg re-add` on the mirror `name` and expects success. Retries for up to
   * RETRY_TIMEOUT_MS while the daemon reports that the leg is not ready, for example because I/O
   * from before the leg's failure is still in flight.
   */
  reAddLeg(name: string, leg: string): void {
    const deadlineMs = performance.now() + RETRY_TIMEOUT_MS;
    let result;
    do result = dmio(this.dir, '--json', 'leg', 're-add', name, leg);
    while (isLegNotReady(result) && performance.now() < deadlineMs);
    expect([result.stderr, result.code]).toEqual(['', 0]);
  }

  readLegData(leg: string, bytes: number): Buffer {
    return readLegData(this.path(leg), bytes);
  }

  getStatus(name: string): DeviceStatus {
    const { devices } = JSON.parse(this.ok('status', name, '--json')) as StatusReport;
    expect(devices).toHaveLength(1);
    return devices[0] as DeviceStatus;
  }

  /** Sends a command to the daemon, without the cost of a `dmio` process. Paths must be absolute. */
  call<C extends CommandName>(command: C, args: CommandArgs<C>): Promise<CommandResults[C]> {
    return call(this.path('control.sock'), command, args);
  }

  /** Like `getStatus`, but without the cost of a `dmio` process. */
  async queryStatus(name: string): Promise<DeviceStatus> {
    const { devices } = await this.call('status', { name });
    expect(devices).toHaveLength(1);
    return devices[0] as DeviceStatus;
  }

  /** Polls the status of the device `name` until `isReady` accepts it. */
  async waitForStatus(name: string, isReady: (device: DeviceStatus) => boolean): Promise<void> {
    await pollUntil(async () => isReady(await this.queryStatus(name)), {
      description: String(isReady),
      intervalMs: 50,
    });
  }

  /** Returns the NBD URI of the device `name` on the daemon in the current test's directory. */
  exportUri(name: string): string {
    return `nbd+unix:///${name}?socket=${this.dir}/nbd.sock`;
  }
}
