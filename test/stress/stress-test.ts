// The fixture of the stress test (README.md): a real daemon with a three-leg mirror named `data`.
// Each round runs verified client traffic (clients.ts) and injects one fault (faults.ts). Afterward
// the mirror must return to being in sync, with identical legs that contain every acknowledged
// write. A violation is a message that describes a failed check.
//
// The traffic comes from fio and from tagged writers, which fill each write with a unique number so
// that a lost write can be detected. fio connects through the retry proxy, an nbdkit process whose
// retry filter reconnects after a daemon restart.
import { mkdirSync, readFileSync, rmSync } from 'node:fs';
import { join } from 'node:path';
import { setTimeout as sleep } from 'node:timers/promises';

import { Prng } from '../../core/base/prng.ts';
import type { DeviceStatus } from '../../core/control/status.ts';
import { call } from '../../cli/client/connection.ts';
import { isLegNotReady } from '../support/process/leg-not-ready.ts';
import { runAsync, runOrThrow } from '../support/process/run.ts';
import { DMIO, DMIOD, TestProcess } from '../support/process/test-process.ts';
import { StressClients, DEVICE_MIB } from './clients.ts';
import { TIMEOUT_SECONDS, StressLeg, waitUntil } from './legs.ts';
import { STRESS_FAULTS } from './faults.ts';

export interface StressOptions {
  readonly dir: string;
  readonly seed: number;
  /** The daemon's I/O engine, as passed to `dmiod --engine`. */
  readonly engine: string;
  /**
   * Where the mirror keeps its write-intent bitmap:
   * - `native`: in dmiod's own metadata at the end of each leg.
   * - `external`: in the same format, but in a separate directory.
   */
  readonly log: string;
  /** The minimum duration of the traffic in each round. */
  readonly seconds: number;
  /** The names of the faults to choose from. If empty, all faults are used. */
  readonly only: readonly string[];
}

/** Legs are larger than the device, to leave space for the metadata. */
const LEG_MIB = DEVICE_MIB + 16;
const LEG_NAMES = ['a', 'b', 'c'];
/** The number of client connections while all traffic runs: two tagged writers and two fio jobs. */
const EXPECTED_CONNECTIONS = 4;

export class StressTest {
  readonly prng: Prng;
  /** The mirror's current legs. `spare` is not part of the mirror, and is used to replace a leg. */
  readonly legs: StressLeg[];
  spare: StressLeg;
  private readonly faultNames: readonly string[];
  private readonly options: StressOptions;
  private readonly clients: StressClients;
  private daemon: TestProcess | null = null;

  constructor(options: StressOptions) {
    this.options = options;
    this.prng = new Prng(options.seed);
    const { dir } = options;
    this.legs = LEG_NAMES.map((name) => new StressLeg(dir, name, LEG_MIB));
    this.spare = new StressLeg(dir, 'spare', LEG_MIB);
    this.clients = new StressClients(dir, this.prng);
    this.faultNames = options.only.length > 0 ? options.only : Object.keys(STRESS_FAULTS);
    const unknown = this.faultNames.find((name) => STRESS_FAULTS[name] === undefined);
    if (unknown !== undefined) throw new Error(`unknown fault "${unknown}"`);
  }

  /** The number of acknowledged tagged writes so far. */
  get acknowledged(): number {
    return this.clients.acknowledged;
  }

  /** The daemon's PID, or 0 before the first start. */
  get pid(): number {
    return this.daemon?.pid ?? 0;
  }

  /**
   * Starts the legs, the spare and the daemon, creates the mirror without an initial resync, and
   * starts the retry proxy.
   */
  async open(): Promise<void> {
    for (const leg of [...this.legs, this.spare]) await leg.start();
    await this.startDaemon();
    const legs = this.legs.map(({ path }) => path);
    const sizes = [
      '--size',
      `${DEVICE_MIB}M`,
      '--region-size',
      '64K',
      ...this.prepareMetadataArgs(),
    ];
    await this.dmio('create', 'data', '--mirror', ...legs, ...sizes, '--assume-clean');
    await this.clients.retryProxy.start();
  }

  /**
   * Returns the options of `dmio create` that select `options.log`. For `external`, also creates
   * the metadata directory.
   */
  private prepareMetadataArgs(): readonly string[] {
    const { log, dir } = this.options;
    if (log !== 'external') return ['--log', log];
    mkdirSync(join(dir, 'metadata'));
    return ['--metadata', `external:${join(dir, 'metadata')}`];
  }

  /** Kills the retry proxy, the daemon and the legs. */
  async close(): Promise<void> {
    await this.clients.retryProxy.kill();
    await this.daemon?.stop('SIGKILL');
    for (const leg of [...this.legs, this.spare]) await leg.kill();
  }

  /**
   * Runs one round: starts the traffic, runs the named fault scenario, waits for the traffic to
   * end, and checks the mirror. Returns one message per violation. An exception in the scenario
   * counts as a violation.
   * @throws Error if there is no fault with this name.
   */
  async runRound(name: string): Promise<readonly string[]> {
    const fault = STRESS_FAULTS[name];
    if (fault === undefined) throw new Error(`unknown fault "${name}"`);
    const violations: string[] = [];
    let isTrafficDone = false;
    const traffic = this.clients.run(this.options.seconds).finally(() => {
      isTrafficDone = true;
    });
    try {
      // Inject the fault only after all clients have connected, because the retry filter does not
      // retry a failed initial connection.
      const hasStarted = async (): Promise<boolean> =>
        isTrafficDone || (await this.status()).connections >= EXPECTED_CONNECTIONS;
      await waitUntil(hasStarted, 'the traffic has started');
      await sleep(this.prng.below(300));
      await fault(this);
    } catch (error) {
      violations.push(error instanceof Error ? error.message : String(error));
    }
    await traffic;
    violations.push(...this.clients.violations.splice(0), ...(await this.checkInvariants()));
    return violations.map((violation) => `${name}: ${violation}`);
  }

  pickFault(): string {
    return this.prng.pick(this.faultNames);
  }

  /**
   * Runs `dmio ARGS...` and returns its stdout. If the arguments include `--json` and the daemon
   * refuses with the code `leg-not-ready`, the command is repeated for up to TIMEOUT_SECONDS.
   * @throws Error if the command fails.
   */
  async dmio(...args: readonly string[]): Promise<string> {
    const argv = [DMIO, '--control', 'control.sock', ...args];
    const deadlineMs = performance.now() + TIMEOUT_SECONDS * 1000;
    for (;;) {
      const result = await runAsync(this.options.dir, process.execPath, ...argv);
      if (result.code === 0) return result.stdout;
      if (isLegNotReady(result) && performance.now() < deadlineMs) continue;
      throw new Error(
        `dmio ${args.join(' ')}: exit ${String(result.code)}: ${result.stderr.trim()}`,
      );
    }
  }

  async status(): Promise<DeviceStatus> {
    const { devices } = await call(join(this.options.dir, 'control.sock'), 'status', {
      name: 'data',
    });
    const device = devices[0];
    if (device === undefined) throw new Error('no device in the status');
    return device;
  }

  /**
   * Returns whether the leg receives writes, that is, whether it is in sync or resyncing.
   * @throws Error if the leg is not part of the mirror.
   */
  async isLegActive({ path }: StressLeg): Promise<boolean> {
    const legStatus = (await this.status()).legs.find(({ leg }) => leg === path);
    if (legStatus === undefined) throw new Error(`${path} is no longer a leg of the mirror`);
    return legStatus.state === 'in-sync' || legStatus.state === 'resyncing';
  }

  /**
   * Writes until the mirror has failed the leg. The mirror needs a write to notice the fault, and
   * on a busy machine the round's own traffic may already have finished.
   */
  writeUntilFailed(leg: StressLeg): Promise<void> {
    const isInactive = async (): Promise<boolean> => !(await this.isLegActive(leg));
    return this.clients.writeDuring(waitUntil(isInactive, `${leg.path} is inactive`));
  }

  /**
   * Signals the daemon and waits for its exit.
   * @throws Error if the signal was SIGTERM and the daemon did not exit with 0.
   */
  async killDaemon(signal: 'SIGKILL' | 'SIGTERM'): Promise<void> {
    const code = await this.daemon?.stop(signal);
    if (signal === 'SIGTERM' && code !== 0) {
      throw new Error(`SIGTERM ended dmiod with ${String(code)}: ${this.daemon?.stderr ?? ''}`);
    }
  }

  /** Starts an extra client that reads, and kills that client with SIGKILL after one second. */
  async killClient(): Promise<void> {
    const uri = `--uri=nbd+unix:///data?socket=${this.options.dir}/nbd.sock`;
    const load = ['--rw=randread', '--bsrange=4k-1m', '--iodepth=32', `--size=${DEVICE_MIB}M`];
    const fio = ['fio', '--name=x', '--thread', '--ioengine=nbd', uri, ...load, '--time_based'];
    const { dir } = this.options;
    await runAsync(dir, 'timeout', '--signal=KILL', '1', ...fio, '--runtime=60');
  }

  /** Starts dmiod on the test's sockets and state directory, and waits until it is ready. */
  async startDaemon(): Promise<void> {
    const pathArgs = ['--control', 'control.sock', '--state-dir', 'state'];
    const listen = ['--listen', 'unix:nbd.sock', '--engine', this.options.engine];
    const daemon = new TestProcess(this.options.dir, [DMIOD, ...pathArgs, ...listen]);
    this.daemon = daemon;
    await daemon.waitUntil(() => daemon.stderr.includes('"msg":"ready"'), TIMEOUT_SECONDS * 1000);
  }

  /**
   * Waits until the mirror is in sync, and checks that every acknowledged tagged write is present
   * and that all legs are identical. Returns the violations. An exception is returned as a
   * violation, together with the output of `dmio status`.
   */
  private async checkInvariants(): Promise<readonly string[]> {
    try {
      await this.dmio('wait', 'data', '--in-sync', '--timeout', String(TIMEOUT_SECONDS));
      const image = await this.readDevice();
      return [...this.checkTaggedWrites(image), ...(await this.checkLegsEqual(image))];
    } catch (error) {
      const status = await this.dmio('status', 'data').catch(() => 'no status');
      return [`${error instanceof Error ? error.message : String(error)}\n${status}`];
    }
  }

  /** Returns the whole content of the mirror, read through NBD. */
  private async readDevice(): Promise<Buffer> {
    const { dir } = this.options;
    const image = join(dir, 'image');
    rmSync(image, { force: true });
    await runOrThrow('nbdcopy', [`nbd+unix:///data?socket=${dir}/nbd.sock`, image]);
    return readFileSync(image);
  }

  /**
   * Checks the tagged writes in `image`, the content of the mirror, and returns up to five
   * violations. After an unacknowledged write, both the old and the new data are valid. This method
   * records which one it saw, and later rounds must find the same data until it is overwritten.
   */
  private checkTaggedWrites(image: Buffer): readonly string[] {
    const violations = this.clients.oracle.findViolations(image);
    this.clients.oracle.observe(image);
    return violations.slice(0, 5);
  }

  /**
   * Returns a violation for each leg whose backing file differs from `image`, or a single violation
   * if the mirror has the wrong number of legs.
   */
  private async checkLegsEqual(image: Buffer): Promise<readonly string[]> {
    const { legs } = await this.status();
    if (legs.length !== this.legs.length)
      return [`the mirror has ${legs.length} legs, expected ${this.legs.length}`];
    return this.legs.flatMap(({ backingFile }) => {
      const data = readFileSync(backingFile).subarray(0, DEVICE_MIB * 2 ** 20);
      if (data.equals(image)) return [];
      const offset = data.findIndex((byte, i) => byte !== image[i]);
      return [`${backingFile} differs from what clients read, starting at byte ${offset}`];
    });
  }
}
