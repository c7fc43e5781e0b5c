// `npm run bench -- many` measures what one mirror costs on a host that has many. Each mirror has a
// local leg and a leg on one dmiod server, and both daemons use the default settings.
import { mkdtempSync, readFileSync, rmSync, truncateSync, writeFileSync } from 'node:fs';
import { join } from 'node:path';
import { setTimeout as sleep } from 'node:timers/promises';

import { ControlConnection } from '../../cli/client/connection.ts';
import { getHealthyLegs } from '../../core/control/redundancy.ts';
import type { DeviceStatus } from '../../core/control/status.ts';
import { findFreePort } from '../support/process/nbd-servers.ts';
import { DMIOD, TestProcess } from '../support/process/test-process.ts';
import { pollUntil } from '../support/util/poll.ts';
import { writeBlocks } from './block-writer.ts';
import { renderTable } from './format.ts';
import { readCpuSeconds } from './proc.ts';
import type { RunContext } from './run-context.ts';
import { TIMEOUT_MS } from './subject.ts';

const MIB = 2 ** 20;
const MIRROR_BYTES = 16 * MIB;
const EVENT_ROUNDS = 40;
const IDLE_SECONDS = 15;

/** A daemon that can be restarted, with its control connection. */
class BenchDaemon {
  readonly control: ControlConnection;
  private readonly dir: string;
  private readonly args: readonly string[];
  private process: TestProcess | undefined;

  constructor(dir: string, name: string, listen: string) {
    this.dir = dir;
    this.control = new ControlConnection(join(dir, `${name}.ctl`));
    writeFileSync(join(dir, 'dmiod.toml'), 'allow = ["anyone"]\n');
    const paths = ['--config', 'dmiod.toml', '--control', `${name}.ctl`, '--state-dir', name];
    this.args = [DMIOD, ...paths, '--listen', listen];
  }

  /** The CPU time of the current process. */
  get cpuMs(): number {
    return 1000 * readCpuSeconds(this.process?.pid ?? 0);
  }

  get residentMib(): number {
    const status = readFileSync(`/proc/${this.process?.pid ?? 0}/status`, 'utf8');
    return Number(/VmRSS:\s*(\d+)/.exec(status)?.[1]) / 1024;
  }

  async start(): Promise<void> {
    // With NOTIFY_SOCKET, the daemon maintains its status line as it does under systemd.
    const started = new TestProcess(this.dir, this.args, ['env', 'NOTIFY_SOCKET=@dmiod-bench']);
    this.process = started;
    await started.waitUntil(() => started.stderr.includes('"msg":"ready"'), TIMEOUT_MS);
  }

  /** Stops the daemon if it is running, and throws if a clean stop fails. */
  async stop(signal: NodeJS.Signals = 'SIGTERM'): Promise<void> {
    const stopping = this.process;
    this.process = undefined;
    this.control.close();
    const code = await stopping?.stop(signal);
    if (signal === 'SIGTERM' && code !== 0)
      throw new Error(`the daemon exited with ${code}: ${stopping?.stderr.slice(-2000)}`);
  }

  /** Waits until `isDone` holds for every device. */
  async waitForAll(isDone: (device: DeviceStatus) => boolean): Promise<void> {
    let pending: readonly DeviceStatus[] = [];
    const check = async (): Promise<boolean> => {
      pending = (await this.control.call('status', {})).devices.filter((one) => !isDone(one));
      return pending.length === 0;
    };
    const description = (): string => `${pending.length} more: ${JSON.stringify(pending[0]?.legs)}`;
    await pollUntil(check, { description, timeoutMs: TIMEOUT_MS, intervalMs: 500 });
  }
}

const isHealthy = (device: DeviceStatus): boolean =>
  device.state === 'in-sync' && getHealthyLegs(device).length === 2;

async function measureSeconds(action: () => Promise<unknown>): Promise<number> {
  const startMs = performance.now();
  await action();
  return (performance.now() - startMs) / 1000;
}

/** Prints each figure on stderr when it is measured, because a run can take many minutes. */
class Figures extends Map<string, number> {
  override set(label: string, value: number): this {
    console.error(`${label}: ${value.toFixed(1)}`);
    return super.set(label, value);
  }
}

/** The two daemons of one run, and the figures that the run has measured. */
class Run {
  readonly figures = new Figures();
  private readonly server: BenchDaemon;
  private readonly host: BenchDaemon;
  private readonly dir: string;
  private readonly port: number;
  private readonly names: readonly string[];

  constructor(dir: string, port: number, count: number) {
    this.dir = dir;
    this.port = port;
    this.names = Array.from({ length: count }, (_, i) => `m${i}`);
    this.server = new BenchDaemon(dir, 'server', `tcp:127.0.0.1:${port}`);
    this.host = new BenchDaemon(dir, 'host', 'unix:host.sock');
  }

  async measureAll(): Promise<void> {
    const { host, server, figures } = this;
    const count = this.names.length;
    await Promise.all([server.start(), host.start()]);
    const empty = { cpuMs: host.cpuMs, residentMib: host.residentMib };
    figures.set(
      'Create: CPU per mirror (ms)',
      (await this.measureCpuMs(() => this.create())) / count,
    );
    figures.set('Stop (s)', await measureSeconds(() => host.stop()));
    figures.set('Start (s)', await measureSeconds(() => host.start()));
    figures.set('Start: CPU per mirror (ms)', (host.cpuMs - empty.cpuMs) / count);
    await host.waitForAll(isHealthy);
    const idleMs = await this.measureCpuMs(() => sleep(IDLE_SECONDS * 1000));
    figures.set('Idle: CPU per mirror (ms per minute)', (idleMs * 60) / IDLE_SECONDS / count);
    figures.set('Memory of the daemon (MiB)', host.residentMib);
    figures.set('Memory per mirror (MiB)', (host.residentMib - empty.residentMib) / count);
    figures.set('Memory of the server (MiB)', server.residentMib);
    const eventsMs = await this.measureCpuMs(() => this.failAndReAdd());
    figures.set('Fail and re-add a leg: CPU (ms)', eventsMs / EVENT_ROUNDS);
    figures.set('Recovery after a server restart (s)', await this.restartServer(false));
    figures.set(
      'Recovery after an outage that failed the legs (s)',
      await this.restartServer(true),
    );
    await host.stop();
    await server.stop();
  }

  async kill(): Promise<void> {
    await Promise.all([this.host.stop('SIGKILL'), this.server.stop('SIGKILL')]);
  }

  private async measureCpuMs(action: () => Promise<unknown>): Promise<number> {
    const beforeMs = this.host.cpuMs;
    await action();
    return this.host.cpuMs - beforeMs;
  }

  private getRemoteLeg(name: string): string {
    return `nbd://127.0.0.1:${this.port}/${name}`;
  }

  private async create(): Promise<void> {
    for (const name of this.names) {
      const file = join(this.dir, `${name}.remote`);
      writeFileSync(file, '');
      truncateSync(file, 2 * MIRROR_BYTES);
      await this.server.control.call('create', { name, linear: file });
      const mirror = [join(this.dir, `${name}.local`), this.getRemoteLeg(name)];
      // `force` skips the search for existing data, whose cost depends on the size of the legs.
      const args = { name, mirror, sizeBytes: MIRROR_BYTES, assumeClean: true, force: true };
      await this.host.control.call('create', { ...args, snapshotSpaceBytes: 0 });
    }
  }

  private async failAndReAdd(): Promise<void> {
    for (let round = 0; round < EVENT_ROUNDS; round += 1) {
      const name = this.names[round % this.names.length] ?? '';
      const leg = this.getRemoteLeg(name);
      await this.host.control.call('leg-fail', { name, leg });
      await this.host.control.call('leg-re-add', { name, leg });
      await this.host.control.call('wait', { name, timeoutMs: TIMEOUT_MS });
    }
  }

  /**
   * Kills and restarts the server, and returns the seconds from its start until all mirrors are healthy.
   * @param failsLegs write to each mirror during the outage, so that its leg times out and must be re-added
   */
  private async restartServer(failsLegs: boolean): Promise<number> {
    await this.server.stop('SIGKILL');
    const socket = join(this.dir, 'host.sock');
    if (failsLegs) await Promise.all(this.names.map((name) => writeBlocks(socket, name, [0])));
    await this.host.waitForAll((device) => !isHealthy(device));
    return measureSeconds(() =>
      Promise.all([this.server.start(), this.host.waitForAll(isHealthy)]),
    );
  }
}

/**
 * Prints a table with one column for each number of mirrors.
 * @throws Error if a step does not bring all mirrors in sync.
 */
export async function measureManyMirrors(
  { data, signal }: RunContext,
  counts: readonly number[],
): Promise<void> {
  const columns: Figures[] = [];
  for (const count of counts) {
    signal.throwIfAborted();
    const dir = mkdtempSync(join(data, 'many-'));
    const run = new Run(dir, await findFreePort(), count);
    signal.addEventListener('abort', () => void run.kill());
    try {
      await run.measureAll();
      columns.push(run.figures);
    } finally {
      await run.kill();
      rmSync(dir, { recursive: true, force: true });
    }
  }
  const rows = [...(columns[0]?.keys() ?? [])].map((label) => [
    label,
    ...columns.map((column) => column.get(label)?.toFixed(1) ?? ''),
  ]);
  console.log(renderTable(['Mirrors', ...counts.map(String)], rows, 1));
}
