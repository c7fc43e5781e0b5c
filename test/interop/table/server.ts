// The daemon that the table's tools talk to: one for all cells, with an export for each kind of question.
import { mkdirSync, writeFileSync } from 'node:fs';
import { join } from 'node:path';

import { TestCa } from '../../support/nbd/certificates.ts';
import { DAEMON_ARGS, dmio, isReady } from '../../support/process/programs.ts';
import { createSparseFile } from '../../support/process/nbd-servers.ts';
import { runSync, runAsync } from '../../support/process/run.ts';
import { TestProcess } from '../../support/process/test-process.ts';

export const MIB = 2 ** 20;
export const SIZE = 64 * MIB;
/** A name as people give them. */
export const UNICODE_NAME = 'Größe ☂ 1';

export class InteropServer {
  readonly dir: string;
  /** Folder with alice's certificate, and a file with carol's key. */
  readonly certificates: string;
  readonly keys: string;
  private readonly daemon: TestProcess;

  private constructor(dir: string) {
    this.dir = dir;
    const ca = new TestCa(join(dir, 'pki'));
    const server = ca.issue('server', 'server', '/CN=localhost');
    this.certificates = ca.issue('alice', 'client', '/CN=alice');
    this.keys = join(dir, 'keys.psk');
    writeFileSync(this.keys, `carol:${'a5'.repeat(16)}\n`);
    for (const name of ['odd', 'ro', 'secret', 'grow']) this.createFile(name, MIB);
    writeFileSync(join(dir, 'dmiod.toml'), buildConfig(server));
    const extraArgs = ['--config', 'dmiod.toml', '--listen', 'tcp:127.0.0.1:0'];
    this.daemon = new TestProcess(dir, [...DAEMON_ARGS, ...extraArgs]);
  }

  static async start(root: string): Promise<InteropServer> {
    const dir = join(root, 'table');
    mkdirSync(dir);
    const server = new InteropServer(dir);
    await server.daemon.waitUntil(() => isReady(server.daemon));
    server.dmio('create', 'disk', '--mirror', 'a.img', 'b.img', '--size', String(SIZE));
    return server;
  }

  async stop(): Promise<void> {
    const code = await this.daemon.stop();
    if (code !== 0) throw new Error(`the daemon ended with ${code}: ${this.daemon.stderr}`);
  }

  get port(): number {
    return Number(/"address":"127\.0\.0\.1:(\d+)"/.exec(this.daemon.stderr)?.[1] ?? 0);
  }

  get socket(): string {
    return join(this.dir, 'nbd.sock');
  }

  /** On the unix socket. */
  uri(name = 'disk'): string {
    return `nbd+unix:///${encodeURIComponent(name)}?socket=${this.socket}`;
  }

  tcpUri(name = 'disk'): string {
    return `nbd://127.0.0.1:${this.port}/${encodeURIComponent(name)}`;
  }

  path(name: string): string {
    return join(this.dir, name);
  }

  createFile(name: string, bytes: number): string {
    const path = this.path(name);
    createSparseFile(path, bytes);
    return path;
  }

  /** `disk` is all zeros and holes again. */
  async clear(): Promise<void> {
    await this.sh('nbdsh', '-u', this.uri(), '-c', `h.zero(${SIZE}, 0)`);
  }

  /** Data in MiB 1 and 3 of `disk`, holes elsewhere. */
  async writeStripes(): Promise<void> {
    await this.clear();
    const write = (at: number): string => `h.pwrite(b"${at}" * ${MIB}, ${at * MIB})`;
    await this.sh('nbdsh', '-u', this.uri(), '-c', `${write(1)}\n${write(3)}`);
  }

  dmio(...args: readonly string[]): string {
    const result = dmio(this.dir, ...args);
    if (result.code !== 0) throw new Error(`dmio ${args.join(' ')}: ${result.stderr}`);
    return result.stdout;
  }

  /** How many of these `disk` has done for clients. */
  requestCount(op: 'flush' | 'discard' | 'zeroes'): number {
    const { devices } = JSON.parse(this.dmio('stats', 'disk', '--json')) as {
      devices: { io: Record<string, { requests: number }> }[];
    };
    return devices[0]?.io[op]?.requests ?? -1;
  }

  /** What a file takes of the disk. */
  async diskUsageKib(name: string): Promise<number> {
    return Number((await this.sh('du', '-k', name)).split('\t')[0]);
  }

  /** What a program says on stdout, which must succeed. */
  async sh(command: string, ...args: readonly string[]): Promise<string> {
    const { code, stdout, stderr } = await runAsync(this.dir, command, ...args);
    if (code === 0) return stdout;
    throw new Error(`${command} ${args.join(' ')}: exit ${String(code)}\n${stdout}\n${stderr}`);
  }

  /** What it says on both, whatever becomes of it. */
  async combinedOutput(command: string, ...args: readonly string[]): Promise<string> {
    const { stdout, stderr } = await runAsync(this.dir, command, ...args);
    return stdout + stderr;
  }

  /** The keys in a folder, under the name that qemu wants. */
  async createPskDir(): Promise<string> {
    await this.sh('mkdir', '-p', 'psk');
    await this.sh('cp', this.keys, 'psk/keys.psk');
    return this.path('psk');
  }

  /** `grow` has 1 MiB until somebody asks, then 2. */
  growExport(): string {
    runSync(this.dir, 'truncate', '-s', '2M', 'grow');
    if (this.dmio('ls').includes('2 MiB')) return this.uri('grow');
    this.dmio('resize', 'grow');
    return this.uri('grow');
  }
}

function buildConfig(certificates: string): string {
  return `[tls]
mode = "selective"
certificates = "${certificates}"
psk-file = "keys.psk"
[device."${UNICODE_NAME}"]
linear = "odd"
[device.ro]
linear = "ro"
read-only = true
[device.secret]
linear = "secret"
tls = "required"
[device.grow]
linear = "grow"
`;
}
