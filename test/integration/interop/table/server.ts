// The fixture of the interoperability table, which tests each NBD feature with several clients: one
// real daemon that all tests share. Its exports are `disk` (a 64 MiB mirror of a.img and b.img) and
// four of 1 MiB: `ro` (read-only), `secret` (requires TLS), `grow` (for resizing) and UNICODE_NAME.
// The mirror `tracked` has the snapshot `tracked@mon`, since which only its second MiB has changed.
import { mkdirSync, writeFileSync } from 'node:fs';
import { join } from 'node:path';

import { call } from '../../../../cli/client/connection.ts';
import { TestCa } from '../../../support/nbd/certificates.ts';
import { DAEMON_ARGS, dmio, isReady } from '../../../support/process/programs.ts';
import { createSparseFile } from '../../../support/process/nbd-servers.ts';
import { runSync, runAsync } from '../../../support/process/run.ts';
import { TestProcess } from '../../../support/process/test-process.ts';

export const MIB = 2 ** 20;
export const SIZE = 64 * MIB;
/** An export name with spaces and non-ASCII characters. */
export const UNICODE_NAME = 'Größe ☂ 1';
/** The sorted names of the exports that a client without TLS can list, which excludes `secret`. */
export const LISTED_EXPORTS = ['disk', 'grow', 'ro', 'tracked', 'tracked@mon', UNICODE_NAME].sort();

const CLEAR = `h.zero(${SIZE}, 0)`;

export class InteropServer {
  readonly dir: string;
  /** The directory with the client certificate of the user alice. */
  readonly certificates: string;
  /** The file with the pre-shared key of the user carol. */
  readonly keys: string;
  private readonly daemon: TestProcess;

  /**
   * Creates the certificates, the key, the 1 MiB files and the configuration, and spawns the
   * daemon.
   */
  private constructor(dir: string, daemonArgs: readonly string[]) {
    this.dir = dir;
    const ca = new TestCa(join(dir, 'pki'));
    const server = ca.issue('server', 'server', '/CN=localhost');
    this.certificates = ca.issue('alice', 'client', '/CN=alice');
    this.keys = join(dir, 'keys.psk');
    writeFileSync(this.keys, `carol:${'a5'.repeat(16)}\n`, { mode: 0o600 });
    for (const name of ['odd', 'ro', 'secret', 'grow']) this.createFile(name, MIB);
    writeFileSync(join(dir, 'dmiod.toml'), buildConfig(server));
    const extraArgs = ['--config', 'dmiod.toml', '--listen', 'tcp:127.0.0.1:0'];
    this.daemon = new TestProcess(dir, [...DAEMON_ARGS, ...extraArgs, ...daemonArgs]);
  }

  /**
   * Starts the daemon in a new subdirectory of `root`, waits until it is ready, and creates the devices.
   */
  static async start(root: string, ...daemonArgs: readonly string[]): Promise<InteropServer> {
    const dir = join(root, 'table');
    mkdirSync(dir);
    const server = new InteropServer(dir, daemonArgs);
    await server.daemon.waitUntil(() => isReady(server.daemon));
    server.dmio('create', 'disk', '--mirror', 'a.img', 'b.img', '--size', String(SIZE));
    server.dmio('create', UNICODE_NAME, '--linear', 'odd');
    server.dmio('create', 'ro', '--linear', 'ro', '--read-only');
    for (const name of ['secret', 'grow']) server.dmio('create', name, '--linear', name);
    server.dmio('create', 'tracked', '--mirror', 'c.img', 'd.img', '--size', String(SIZE));
    server.dmio('snapshot', 'create', 'tracked@mon');
    await server.sh('nbdsh', '-u', server.uri('tracked'), '-c', `h.pwrite(b"t" * ${MIB}, ${MIB})`);
    return server;
  }

  /** Stops the daemon, and throws unless it exits with code 0. */
  async stop(): Promise<void> {
    const code = await this.daemon.stop();
    if (code !== 0) throw new Error(`the daemon exited with code ${code}: ${this.daemon.stderr}`);
  }

  /** The daemon's TCP port, parsed from its log output, or 0 if it has not been logged. */
  get port(): number {
    return Number(/"address":"127\.0\.0\.1:(\d+)"/.exec(this.daemon.stderr)?.[1] ?? 0);
  }

  get socket(): string {
    return join(this.dir, 'nbd.sock');
  }

  /** Returns the export's URI on the Unix socket. */
  uri(name = 'disk'): string {
    return `nbd+unix:///${encodeURIComponent(name)}?socket=${this.socket}`;
  }

  tcpUri(name = 'disk'): string {
    return `nbd://127.0.0.1:${this.port}/${encodeURIComponent(name)}`;
  }

  path(name: string): string {
    return join(this.dir, name);
  }

  /**
   * Creates a sparse file of zeros in `dir`, discarding any existing content, and returns its path.
   */
  createFile(name: string, bytes: number): string {
    const path = this.path(name);
    createSparseFile(path, bytes);
    return path;
  }

  /** Zeroes and deallocates all of `disk`. */
  async clear(): Promise<void> {
    await this.sh('nbdsh', '-u', this.uri(), '-c', CLEAR);
  }

  /**
   * Clears `disk`, then fills the MiB at offset 1 MiB with "1" and the MiB at offset 3 MiB with
   * "3".
   */
  async writeStripes(): Promise<void> {
    const write = (at: number): string => `h.pwrite(b"${at}" * ${MIB}, ${at * MIB})`;
    await this.sh('nbdsh', '-u', this.uri(), '-c', `${CLEAR}\n${write(1)}\n${write(3)}`);
  }

  /** Runs the `dmio` CLI against the daemon and returns its stdout. Throws if the command fails. */
  dmio(...args: readonly string[]): string {
    const result = dmio(this.dir, ...args);
    if (result.code !== 0) throw new Error(`dmio ${args.join(' ')}: ${result.stderr}`);
    return result.stdout;
  }

  /**
   * Returns the number of client requests of this type that `disk` has served, or -1 if the
   * statistics have no such counter.
   */
  async requestCount(op: 'flush' | 'discard' | 'zeroes'): Promise<number> {
    const { devices } = await call(this.path('control.sock'), 'stats', { name: 'disk' });
    return devices[0]?.io[op].requests ?? -1;
  }

  /** Returns the space allocated to a file, in KiB. */
  async diskUsageKib(name: string): Promise<number> {
    return Number((await this.sh('du', '-k', name)).split('\t')[0]);
  }

  /**
   * Runs a program in `dir`, without a shell, and returns its stdout. Throws if the program fails.
   */
  async sh(command: string, ...args: readonly string[]): Promise<string> {
    const { code, stdout, stderr } = await runAsync(this.dir, command, ...args);
    if (code === 0) return stdout;
    throw new Error(`${command} ${args.join(' ')}: exit ${String(code)}\n${stdout}\n${stderr}`);
  }

  /** Runs a program and returns its stdout and stderr, regardless of the exit code. */
  async combinedOutput(command: string, ...args: readonly string[]): Promise<string> {
    const { stdout, stderr } = await runAsync(this.dir, command, ...args);
    return stdout + stderr;
  }

  /**
   * Returns a directory that contains the pre-shared key as keys.psk, the filename that qemu
   * requires.
   */
  async createPskDir(): Promise<string> {
    await this.sh('mkdir', '-p', 'psk');
    await this.sh('cp', this.keys, 'psk/keys.psk');
    return this.path('psk');
  }

  /**
   * Resizes the export `grow` to 2 MiB, unless an earlier test has done so, and returns its URI.
   */
  growExport(): string {
    runSync(this.dir, 'truncate', '-s', '2M', 'grow');
    if (this.dmio('ls').includes('2 MiB')) return this.uri('grow');
    this.dmio('resize', 'grow');
    return this.uri('grow');
  }
}

/**
 * Returns the daemon's TOML configuration. TLS is optional except for
 * `secret`. `certificates` is the directory with the server's certificate.
 */
function buildConfig(certificates: string): string {
  return `allow = ["anyone"]
[tls]
mode = "selective"
certificates = "${certificates}"
psk-file = "keys.psk"
[device.secret]
tls = "required"
`;
}
