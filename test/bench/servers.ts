// Describes each NBD server that the benchmark compares: how to start it, and which rows it
// supports. Nothing in this file starts a process.
//
// A row is a workload and a setup, such as the number of legs and the transport. A trial is one
// measurement of one server on a row. An engine is dmiod's I/O backend: `uring` (io_uring) or
// `node` (plain Node.js). An A/B comparison measures dmiod against a baseline, which is another
// dmiod build or configuration.
import { dirname, join } from 'node:path';

import type { Requirement } from '../support/requirements.ts';
import { ROOT } from '../support/root.ts';
import { BENCH_REQUIREMENTS } from './requirements.ts';
import type { Row, Transport } from './types.ts';

export interface Address {
  readonly transport: Transport;
  /** The socket path for the `unix` transport. */
  readonly path: string;
  /** A free TCP port. nbd-server needs one even when it listens on a Unix socket. */
  readonly port: number;
}

/** The files that a server exports, and the address on which it listens. */
export interface ServeTarget {
  readonly legs: readonly string[];
  readonly sizeBytes: number;
  readonly address: Address;
  /** A private directory for this server instance's configuration and state. */
  readonly dir: string;
}

interface LaunchSpec {
  readonly argv: readonly string[];
  /** A configuration file to write before starting the server. */
  readonly file?: { readonly path: string; readonly text: string };
  /** Set if the program daemonizes and writes its PID to this file. */
  readonly pidFile?: string;
}

export interface BenchServer {
  readonly id: string;
  /** Whether this is the dmiod build under test. */
  readonly isOurs: boolean;
  /**
   * Marks the minimal C server (limit.c), which is shown for reference but excluded from ratios.
   */
  readonly isLimit?: boolean;
  /**
   * The NBD export name. The benchmark's built-in load generator replaces a `#` with the
   * connection's index.
   */
  readonly exportName: string;
  /**
   * `direct` if the server uses O_DIRECT. Such servers export separate files, so that their I/O
   * does not evict the other servers' files from the page cache.
   */
  readonly files: 'cached' | 'direct';
  /** The external program that must be installed, or null. */
  readonly requirement: Requirement | null;
  /** The command that prints the version. */
  readonly version: readonly string[];
  readonly supports: (row: Row) => boolean;
  /** Returns the command line and configuration that start the server. Does not start it. */
  readonly start: (target: ServeTarget) => LaunchSpec;
  /** Returns a command to run after the server has started and before the load begins, or null. */
  readonly prepare?: (address: Address, row: Row) => readonly string[] | null;
}

const DIST = join(ROOT, 'dist');
const DMIOD = join(DIST, 'bin/dmiod.js');
const isLinear = ({ legs }: Row): boolean => legs === 1;
const isMirror = ({ legs }: Row): boolean => legs > 1;

type Engine = 'uring' | 'node';

/**
 * Describes `dmio serve` with the given engine. It exports one leg as a linear device, and several
 * legs as a mirror with an in-memory bitmap (`--log core`) and no initial resync. `options` returns
 * extra arguments, and `dist` is the directory of the build.
 */
export function dmiodServer(
  engine: Engine,
  options: (target: ServeTarget) => readonly string[] = () => [],
  dist = DIST,
): BenchServer {
  const program = join(dist, 'bin/dmio.js');
  return {
    id: `dmiod-${engine}`,
    isOurs: true,
    exportName: 'data',
    files: 'cached',
    requirement: null,
    version: [process.execPath, program, '--version'],
    supports: () => true,
    start: (target) => {
      const { legs, address } = target;
      const listenArgs =
        address.transport === 'unix'
          ? ['--socket', address.path]
          : ['--port', String(address.port), '--bind', '127.0.0.1'];
      // Skip the mirror's initial resync with `--assume-clean`, because the legs start out
      // identical, and differences left by an earlier trial do not affect the results.
      const size = String(target.sizeBytes);
      // The last occurrence of an option wins, so `options` can override `--log core`.
      const createArgs = ['--create', '--size', size, '--log', 'core', '--assume-clean'];
      const device =
        legs.length === 1 ? ['--linear', ...legs] : ['--mirror', ...legs, ...createArgs];
      const serve = ['serve', '--engine', engine, ...device, ...listenArgs, ...options(target)];
      return { argv: [process.execPath, program, ...serve] };
    },
  };
}

/** The ID of the baseline server in an A/B comparison. */
export const BASELINE_ID = 'before';

/**
 * Describes dmiod on io_uring with extra `dmio serve` options, which apply only to mirrors.
 * `options` is split at spaces and does not support quoting. If there are any options, a mirror
 * also gets a control socket and is scrubbed before the load begins.
 */
export function dmiodWithOptions(options: string, dist = DIST): BenchServer {
  const args = options.split(' ').filter((arg) => arg !== '');
  if (args.length === 0) return dmiodServer('uring', undefined, dist);
  const mirrorArgs = ({ address }: ServeTarget): string[] => [
    ...args,
    '--control',
    controlSocketPath(address),
  ];
  const program = [process.execPath, join(dist, 'bin/dmio.js')];
  return {
    ...dmiodServer('uring', (target) => (target.legs.length > 1 ? mirrorArgs(target) : []), dist),
    // Scrub a mirror before the measurement, so that every block has a checksum if the options
    // enable checksums.
    prepare: (address, row) =>
      isMirror(row) ? [...program, '--control', controlSocketPath(address), 'scrub', 'data'] : null,
  };
}

/**
 * Describes the baseline of an A/B comparison: another build, or this build with different options.
 */
export function baselineServer(options: string, dist?: string): BenchServer {
  return { ...dmiodWithOptions(options, dist), id: BASELINE_ID, isOurs: false };
}

/**
 * Describes the dmiod daemon with a configuration file that defines one linear device per leg
 * (data0, data1 and so on) and raises the connection limits. `dmio serve` cannot do either. If
 * `exportName` is `data#`, connection N uses device N.
 */
export function dmiodService(engine: Engine, exportName: 'data0' | 'data#' = 'data0'): BenchServer {
  return {
    ...dmiodServer(engine),
    exportName,
    supports: isLinear,
    start: ({ legs, address, dir }) => {
      const config = join(dir, 'dmiod.toml');
      const { transport, path, port } = address;
      const listen = transport === 'unix' ? `unix:${path}` : `tcp:127.0.0.1:${port}`;
      const lines = [
        '[limits]',
        `connections = ${MAX_CONNECTIONS}`,
        `connections-per-client = ${MAX_CONNECTIONS}`,
        ...legs.flatMap((leg, i) => [`[device.data${i}]`, `linear = ${JSON.stringify(leg)}`]),
      ];
      const pathArgs = ['--control', controlSocketPath(address), '--state-dir', join(dir, 'state')];
      const flags = ['--config', config, '--listen', listen, '--engine', engine];
      return {
        argv: [process.execPath, DMIOD, ...flags, ...pathArgs],
        file: { path: config, text: `${lines.join('\n')}\n` },
      };
    },
  };
}

/**
 * Describes the dmiod daemon with default settings and no devices. The caller creates devices
 * through the control socket. The configuration file is empty, so that /etc/dmiod has no effect.
 */
export function dmiodDaemon(...extraArgs: readonly string[]): BenchServer {
  return {
    ...dmiodServer('uring'),
    id: 'dmiod',
    start: ({ address, dir }) => {
      const config = join(dir, 'dmiod.toml');
      const pathArgs = ['--control', controlSocketPath(address), '--state-dir', join(dir, 'state')];
      const flags = ['--config', config, '--listen', `unix:${address.path}`, ...extraArgs];
      return {
        argv: [process.execPath, DMIOD, ...flags, ...pathArgs],
        file: { path: config, text: '' },
      };
    },
  };
}

/**
 * The daemon's connection limit. It is twice the largest number of connections in any row, because
 * the connections of the warmup may still be closing when the measurement starts.
 */
const MAX_CONNECTIONS = 512;

/** Returns the path of the control socket, which is next to the NBD socket. */
export function controlSocketPath({ path }: Address): string {
  return join(dirname(path), 'control');
}

/** Returns `uring` for the server with the ID `dmiod-uring`, and `node` for any other server. */
export function getEngine(server: BenchServer): Engine {
  return server.id === 'dmiod-uring' ? 'uring' : 'node';
}

/** The properties that most third-party servers share. */
const THIRD_PARTY_DEFAULTS = {
  isOurs: false,
  exportName: '',
  files: 'cached',
  supports: isLinear,
} as const;

export const NBDKIT: BenchServer = {
  ...THIRD_PARTY_DEFAULTS,
  id: 'nbdkit',
  requirement: BENCH_REQUIREMENTS.nbdkit,
  version: ['nbdkit', '--version'],
  start: ({ legs, address: { transport, path, port } }) => {
    const listenArgs =
      transport === 'unix' ? ['--unix', path] : ['--ipaddr', '127.0.0.1', '--port', String(port)];
    return {
      argv: ['nbdkit', '--foreground', '--exit-with-parent', ...listenArgs, 'file', ...legs],
    };
  },
};

/** Describes qemu-nbd with io_uring and the given cache mode. `none` uses O_DIRECT. */
export function qemuNbd(id: string, cache: 'writeback' | 'none'): BenchServer {
  return {
    ...THIRD_PARTY_DEFAULTS,
    id,
    files: cache === 'none' ? 'direct' : 'cached',
    requirement: {
      command: 'qemu-nbd',
      debianPackage: 'qemu-utils',
      reason: 'is a server to compare with',
    },
    version: ['qemu-nbd', '--version'],
    start: ({ legs, address: { transport, path, port } }) => {
      const listenArgs =
        transport === 'unix' ? [`--socket=${path}`] : ['--bind=127.0.0.1', `--port=${port}`];
      const flags = ['--format=raw', `--cache=${cache}`, '--aio=io_uring', '--discard=unmap'];
      // --shared=0 allows any number of clients.
      return { argv: ['qemu-nbd', '--persistent', '--shared=0', ...flags, ...listenArgs, ...legs] };
    },
  };
}

const NBD_SERVER: BenchServer = {
  ...THIRD_PARTY_DEFAULTS,
  id: 'nbd-server',
  exportName: 'bench',
  requirement: {
    command: 'nbd-server',
    debianPackage: 'nbd-server',
    reason: 'is a server to compare with',
  },
  version: ['nbd-server', '--version'],
  start: ({ legs, address: { transport, path, port }, dir }) => {
    const config = join(dir, 'nbd-server.conf');
    const pidFile = join(dir, 'nbd-server.pid');
    const lines = [
      '[generic]',
      ...(transport === 'unix' ? [`unixsock = ${path}`] : []),
      'listenaddr = 127.0.0.1',
      `port = ${port}`,
      '[bench]',
      `exportname = ${legs.join('')}`,
      'flush = true',
      'fua = true',
    ];
    return {
      // Let nbd-server daemonize, because with -d ("do not fork") it exits after one connection.
      argv: ['nbd-server', '-C', config, '-p', pidFile],
      file: { path: config, text: `${lines.join('\n')}\n` },
      pidFile,
    };
  },
};

/** Describes qemu's quorum driver, which uses O_DIRECT if `kind` is `direct`. */
export function qemuQuorum(kind: BenchServer['files']): BenchServer {
  const flags = `aio=io_uring,discard=unmap,cache.direct=${kind === 'direct' ? 'on' : 'off'}`;
  return {
    ...THIRD_PARTY_DEFAULTS,
    files: kind,
    id: 'qemu-quorum',
    exportName: 'bench',
    requirement: BENCH_REQUIREMENTS.quorum,
    version: ['qemu-storage-daemon', '--version'],
    supports: isMirror,
    start: ({ legs, address: { transport, path, port } }) => {
      const files = legs.map((leg) => `driver=file,filename=${leg.replaceAll(',', ',,')},${flags}`);
      const listen =
        transport === 'unix'
          ? `addr.type=unix,addr.path=${path}`
          : `addr.type=inet,addr.host=127.0.0.1,addr.port=${port}`;
      return { argv: quorumArgv(files, listen) };
    },
  };
}

const QEMU_QUORUM = qemuQuorum('cached');

/**
 * Returns the command that exports a qemu quorum mirror as `bench`. The mirror writes to all legs
 * and reads from the first. Each leg is a `--blockdev` option string, and `listen` is the address
 * part of the `--nbd-server` option.
 */
export function quorumArgv(legs: readonly string[], listen: string): string[] {
  const children = legs.map((_, i) => `children.${i}=leg${i}`).join(',');
  return [
    'qemu-storage-daemon',
    ...legs.flatMap((leg, i) => ['--blockdev', `node-name=leg${i},${leg}`]),
    '--blockdev',
    `driver=quorum,node-name=mirror,vote-threshold=1,read-pattern=fifo,${children}`,
    '--nbd-server',
    `${listen},max-connections=0`,
    '--export',
    'type=nbd,id=bench,node-name=mirror,name=bench,writable=on',
  ];
}

/**
 * Returns the variant of `server` that exports each leg as a separate device, or null if there is
 * none.
 */
export function toMultiDeviceServer(server: BenchServer): BenchServer | null {
  if (server.isOurs) return dmiodService(getEngine(server), 'data#');
  return server === QEMU_QUORUM ? QEMU_DEVICES : null;
}

/** qemu-storage-daemon with one plain export per leg, named data0, data1 and so on. */
const QEMU_DEVICES: BenchServer = {
  ...QEMU_QUORUM,
  id: 'qemu-storage-daemon',
  exportName: 'data#',
  supports: isLinear,
  start: ({ legs, address: { path } }) => ({
    argv: [
      'qemu-storage-daemon',
      ...legs.flatMap((leg, i) => [
        '--blockdev',
        `driver=file,node-name=leg${i},filename=${leg.replaceAll(',', ',,')},aio=io_uring`,
      ]),
      '--nbd-server',
      `addr.type=unix,addr.path=${path},max-connections=0`,
      ...legs.flatMap((_, i) => [
        '--export',
        `type=nbd,id=data${i},node-name=leg${i},name=data${i},writable=on`,
      ]),
    ],
  }),
};

/**
 * Returns a command that compiles limit.c, a minimal NBD server, into `dir` and runs it on
 * `socket`. Compiling at every start means that the binary is never stale. `backing` is one file to
 * export, or the sockets of two NBD servers to mirror.
 */
export function minimalServerArgv(
  dir: string,
  socket: string,
  ...backing: readonly string[]
): string[] {
  const script = 'gcc -O2 -pthread -o "$0/limit" "$1" && shift && exec "$0/limit" "$@"';
  return ['sh', '-c', script, dir, join(ROOT, 'test/bench/limit.c'), socket, ...backing];
}

const MINIMAL_SERVER: BenchServer = {
  ...THIRD_PARTY_DEFAULTS,
  id: 'limit',
  isLimit: true,
  requirement: BENCH_REQUIREMENTS.gcc,
  version: ['gcc', '--version'],
  supports: ({ legs, transport }) => legs === 1 && transport === 'unix',
  start: ({ legs, address: { path }, dir }) => ({ argv: minimalServerArgv(dir, path, ...legs) }),
};

/** All servers, in the order of the report's columns. */
export const SERVERS: readonly BenchServer[] = [
  dmiodServer('uring'),
  dmiodServer('node'),
  NBDKIT,
  qemuNbd('qemu-nbd', 'writeback'),
  qemuNbd('qemu-nbd-none', 'none'),
  NBD_SERVER,
  QEMU_QUORUM,
  MINIMAL_SERVER,
];

export function formatUri({ transport, path, port }: Address, exportName: string): string {
  return transport === 'unix'
    ? `nbd+unix:///${exportName}?socket=${path}`
    : `nbd://127.0.0.1:${port}/${exportName}`;
}
