// Real daemons between which the mirror "data" moves. Each exports the device "disk" as a leg.
// This module does not depend on Jest, so that the benchmark can use it too.
import assert from 'node:assert/strict';
import { existsSync, mkdirSync, readFileSync, truncateSync, writeFileSync } from 'node:fs';
import { basename, dirname, join } from 'node:path';

import { call } from '../../../cli/client/connection.ts';
import { Prng } from '../util/prng.ts';
import type { DeviceStatus } from '../../../core/control/status.ts';
import { TaggedWriter, WriteOracle } from '../nbd/tagged-writer.ts';
import { pollUntil } from '../util/poll.ts';
import { formatPeersSection, getPeerAddress } from './peers.ts';
import { runAsync, type RunResult } from './run.ts';
import { DMIOD, TestProcess } from './test-process.ts';

export interface HostOptions {
  readonly engine: string;
  readonly diskBytes?: number;
  /** A TCP port for clients, at the host's address in `[peers]`. */
  readonly clientPort?: number;
  /** A command that execs Node, such as `env NAME=VALUE`. */
  readonly wrapper?: readonly string[];
  /** Leaves out `[peers]`, so that the host is an ordinary NBD server, and its URIs name its Unix socket. */
  readonly hasNoPeers?: boolean;
}

/** Sets the variables that the daemon's re-exec would set, which saves a second start of Node. */
const SKIP_REEXEC = ['env', 'DMIOD_IO_FLUSHER=0', 'UV_THREADPOOL_SIZE=128'];
/** The status of a forwarder costs both hosts a TLS handshake, so frequent polls would keep a core busy. */
const STATUS_INTERVAL_MS = 100;
const LIGHT_LOAD = { queueDepth: 4, intervalMs: 10 };

const hosts = new Set<MoveHost>();

/** Kills the daemons of all hosts. */
export function killHosts(): Promise<void> {
  return killHostsExcept([]);
}

export async function killHostsExcept(kept: readonly MoveHost[]): Promise<void> {
  const others = [...hosts].filter((host) => !kept.includes(host));
  await Promise.all(others.map((host) => host.kill()));
  for (const host of others) hosts.delete(host);
}

/** A daemon in its own directory. */
export class MoveHost {
  readonly dir: string;
  /** The name in `[peers]`, which is that of the directory: a, b, c or d. */
  readonly name: string;
  readonly socket: string;
  /** The URIs of this host's disk and of its device "data". */
  readonly leg: string;
  readonly uri: string;
  daemon: TestProcess | undefined;
  /** The directory of the programs that the host runs. */
  binDir = dirname(DMIOD);
  private readonly options: HostOptions;

  /** Creates the directory, the disk file and the config file. Does not start the daemon. */
  constructor(dir: string, options: HostOptions) {
    this.dir = dir;
    this.name = basename(dir);
    this.options = options;
    this.socket = join(dir, 'nbd.sock');
    const hasPeers = options.hasNoPeers !== true;
    const toUri = (device: string): string =>
      hasPeers ? `peer://${this.name}/${device}` : `nbd+unix:///${device}?socket=${this.socket}`;
    this.leg = toUri('disk');
    this.uri = toUri('data');
    mkdirSync(dir, { recursive: true });
    this.createDiskFile();
    const rules = options.clientPort === undefined ? '' : 'allow = ["anyone"]\n';
    const config = `${rules}re-add-delay = 1\n${hasPeers ? formatPeersSection(dirname(dir)) : ''}`;
    writeFileSync(join(dir, 'dmiod.toml'), config);
    hosts.add(this);
  }

  /** Starts the daemon, also after `kill`, and waits until it is ready. */
  async start(): Promise<this> {
    const paths = ['--control', 'control.sock', '--state-dir', 'state', '--config', 'dmiod.toml'];
    const args = [
      join(this.binDir, 'dmiod.js'),
      ...paths,
      '--listen',
      'unix:nbd.sock',
      '--engine',
      this.options.engine,
    ];
    const { clientPort, hasNoPeers, wrapper = [] } = this.options;
    if (hasNoPeers !== true) args.push('--host-name', this.name);
    if (clientPort !== undefined)
      args.push('--listen', `tcp:${getPeerAddress(this.name)}:${clientPort}`);
    const isFirst =
      this.daemon === undefined && !existsSync(join(this.dir, 'state/devices/disk.json'));
    const daemon = new TestProcess(this.dir, args, [...SKIP_REEXEC, ...wrapper]);
    this.daemon = daemon;
    await daemon.waitUntil(() => daemon.stderr.includes('"msg":"ready"'));
    if (isFirst) await this.exportDisk();
    return this;
  }

  /** Creates an empty disk.img. */
  createDiskFile(): void {
    writeFileSync(join(this.dir, 'disk.img'), '');
    truncateSync(join(this.dir, 'disk.img'), this.options.diskBytes ?? 80 * 2 ** 20);
  }

  async exportDisk(): Promise<void> {
    await call(this.control, 'create', { name: 'disk', linear: join(this.dir, 'disk.img') });
  }

  /** Creates a volume that this host serves, with legs on the hosts "a" and "b". */
  async createVolume(name = 'data', mib = 32): Promise<void> {
    await call(this.control, 'create', { name, on: ['a', 'b'], sizeBytes: mib * 2 ** 20 });
  }

  /** Makes this host forward "data" to the host "a". */
  async forward(): Promise<void> {
    await call(this.control, 'create', { name: 'data', forward: 'a' });
  }

  /** Starts the daemon of a host that is down as after a boot. */
  boot(): Promise<this> {
    const path = join(this.dir, 'state/contacts.json');
    writeFileSync(path, readFileSync(path, 'utf8').replace('"bootId":"', '"bootId":"earlier-'));
    return this.start();
  }

  async kill(signal: NodeJS.Signals = 'SIGKILL'): Promise<void> {
    await this.daemon?.stop(signal);
  }

  /** Runs a `dmio` command against this host's daemon. `line` is split at spaces. */
  dmio(line: string): Promise<RunResult> {
    return runAsync(
      this.dir,
      process.execPath,
      join(this.binDir, 'dmio.js'),
      '--control',
      'control.sock',
      ...line.split(' '),
    );
  }

  /** Runs a `dmio` command that must succeed, and returns its output. */
  async ok(line: string): Promise<string> {
    const { code, stdout, stderr } = await this.dmio(line);
    assert.deepEqual({ line, code, stderr }, { line, code: 0, stderr: '' });
    return stdout;
  }

  get control(): string {
    return join(this.dir, 'control.sock');
  }

  async status(): Promise<DeviceStatus> {
    const { devices } = await call(this.control, 'status', { name: 'data' });
    return devices[0] as DeviceStatus;
  }

  /** Returns the first status of "data" that passes `check`. */
  async waitForStatus(check: (status: DeviceStatus) => boolean): Promise<DeviceStatus> {
    let status: DeviceStatus | undefined;
    await pollUntil(async () => check((status = await this.status())), {
      intervalMs: STATUS_INTERVAL_MS,
      description: () => `${String(check)} holds for ${JSON.stringify(status)}`,
    });
    return status ?? assert.fail();
  }

  /** Waits as `dmio wait NAME --in-sync` does. */
  async waitForSync(name = 'data'): Promise<void> {
    await call(this.control, 'wait', { name });
  }

  /** Like `startWriter`, but with few writes, for a test that only needs to see the connection work. */
  async startLightWriter(): Promise<TaggedWriter> {
    const oracle = new WriteOracle(2 ** 20);
    const writer = await TaggedWriter.start(this.socket, 'data', oracle, new Prng(1), LIGHT_LOAD);
    await waitForProgress(writer);
    return writer;
  }

  /** Starts a client that cannot reconnect, and waits until it has written something. */
  async startWriter(oracle: WriteOracle, seed = 1): Promise<TaggedWriter> {
    const writer = await TaggedWriter.start(this.socket, 'data', oracle, new Prng(seed));
    await waitForProgress(writer);
    return writer;
  }

  /** Returns the first MiB of an export of this host. */
  async read(name = 'data'): Promise<Buffer> {
    const source = `if=nbd+unix:///${name}?socket=${this.socket}`;
    const args = ['dd', '-f', 'raw', '-O', 'raw', 'bs=1M', 'count=1', source, 'of=copy.img'];
    const { code, stderr } = await runAsync(this.dir, 'qemu-img', ...args);
    assert.deepEqual({ code, stderr }, { code: 0, stderr: '' });
    return readFileSync(join(this.dir, 'copy.img'));
  }
}

/** Waits until further writes of a client have been acknowledged. */
export async function waitForProgress(writer: TaggedWriter): Promise<void> {
  const goal = writer.acknowledged + 32;
  await pollUntil(() => {
    assert.ok(!writer.isFinished, 'the client has lost its connection');
    assert.deepEqual(writer.errors, new Map());
    return writer.acknowledged >= goal;
  });
}

/** Waits until exactly one host serves a mirror that is in sync, and returns that host. */
export async function waitForServer<H extends Pick<MoveHost, 'status'>>(
  hosts: readonly H[],
): Promise<H> {
  let found: readonly DeviceStatus[] = [];
  const isSettled = async (): Promise<boolean> => {
    found = await Promise.all(hosts.map((host) => host.status()));
    const servers = found.filter(({ role }) => role === 'serve');
    return servers.length === 1 && servers[0]?.state === 'in-sync';
  };
  await pollUntil(isSettled, {
    intervalMs: STATUS_INTERVAL_MS,
    description: () => JSON.stringify(found),
  });
  return hosts[found.findIndex(({ role }) => role === 'serve')] as H;
}

/** The arguments of `startPair` for a test that has several writers at a time. */
export const SHARED_MIRROR = '--size 64M --snapshot-space 8M --no-exclusive';

/** Starts the hosts "a" and "b" in `dir`. The first serves a mirror of their disks, and the second forwards. */
export async function startPair(
  dir: string,
  options: HostOptions,
  createArgs?: string,
): Promise<readonly [MoveHost, MoveHost]> {
  const [a, b] = [new MoveHost(join(dir, 'a'), options), new MoveHost(join(dir, 'b'), options)];
  await Promise.all([a.start(), b.start()]);
  await mirrorDisks(a, b, createArgs);
  return [a, b];
}

/** Makes host "a" serve a mirror of both disks, and "b" forward it. */
export async function mirrorDisks(
  a: MoveHost,
  b: MoveHost,
  createArgs = '--size 64M --snapshot-space 8M',
): Promise<void> {
  await a.ok(
    `create data --mirror ${a.leg} ${b.leg} --assume-clean --on-peer-loss wait-for-fence ${createArgs}`,
  );
  await b.forward();
}
