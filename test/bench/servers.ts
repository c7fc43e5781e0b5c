// The servers that are compared: one object each, how it is started and what it can be asked.
import { dirname, join } from 'node:path';

import type { Requirement } from '../support/requirements.ts';
import { ROOT } from '../support/root.ts';
import { BENCH_REQUIREMENTS } from './requirements.ts';
import type { Row, Transport } from './types.ts';

export interface Address {
  readonly transport: Transport;
  /** A socket path for `unix`. */
  readonly path: string;
  /** A free port; nbd-server wants one even beside its unix socket. */
  readonly port: number;
}

/** What a server is to serve, and where. */
export interface ServeTarget {
  readonly legs: readonly string[];
  readonly sizeBytes: number;
  readonly address: Address;
  /** A folder of this start's own, for what the server itself needs. */
  readonly dir: string;
}

interface LaunchSpec {
  readonly argv: readonly string[];
  /** Written before the start. */
  readonly file?: { readonly path: string; readonly text: string };
  /** The program makes itself a daemon and writes its pid there. */
  readonly pidFile?: string;
}

export interface BenchServer {
  readonly id: string;
  readonly isOurs: boolean;
  /** The least a server can do: shown beside the others, never one of them. */
  readonly isLimit?: boolean;
  readonly exportName: string;
  /** `direct` opens its legs with O_DIRECT, which would drop the page cache of the others' files. */
  readonly files: 'cached' | 'direct';
  readonly requirement: Requirement | null;
  /** Prints the version. */
  readonly version: readonly string[];
  readonly supports: (row: Row) => boolean;
  readonly start: (target: ServeTarget) => LaunchSpec;
  /** A command to wait for when it serves, before it is loaded. */
  readonly prepare?: (address: Address, row: Row) => readonly string[] | null;
}

const DIST = join(ROOT, 'dist');
const DMIOD = join(DIST, 'bin/dmiod.js');
const isLinear = ({ legs }: Row): boolean => legs === 1;
const isMirror = ({ legs }: Row): boolean => legs > 1;

type Engine = 'uring' | 'node';

/** `options`: beyond the plain `dmio serve`. `dist`: of another build. */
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
      // The legs were made equal; what an ended turn left different does not matter to the next.
      const size = String(target.sizeBytes);
      // The last word of each counts: the options may name another log.
      const createArgs = ['--create', '--size', size, '--log', 'core', '--assume-clean'];
      const device =
        legs.length === 1 ? ['--linear', ...legs] : ['--mirror', ...legs, ...createArgs];
      const serve = ['serve', '--engine', engine, ...device, ...listenArgs, ...options(target)];
      return { argv: [process.execPath, program, ...serve] };
    },
  };
}

export const BASELINE_ID = 'before';

/** `options`: of `dmio serve` for mirrors, as in a shell without quotes. */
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
    // So each block has a checksum, where there are any.
    prepare: (address, row) =>
      isMirror(row) ? [...program, '--control', controlSocketPath(address), 'scrub', 'data'] : null,
  };
}

/** Another build of dmiod, or this one with other options, to judge a change by. */
export function baselineServer(options: string, dist?: string): BenchServer {
  return { ...dmiodWithOptions(options, dist), id: BASELINE_ID, isOurs: false };
}

/**
 * dmiod itself, with a config file: a device of each leg, and room for more connections of one client
 * than by default. `dmio serve` has one device and no config.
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

/** Twice what a row asks for: those of the warm-up may still be closing. */
const MAX_CONNECTIONS = 512;

/** Beside the NBD socket. */
export function controlSocketPath({ path }: Address): string {
  return join(dirname(path), 'control');
}

export function getEngine(server: BenchServer): Engine {
  return server.id === 'dmiod-uring' ? 'uring' : 'node';
}

/** What most servers of others have in common. */
const THIRD_PARTY_DEFAULTS = {
  isOurs: false,
  exportName: '',
  files: 'cached',
  supports: isLinear,
} as const;

const NBDKIT: BenchServer = {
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

function qemuNbd(id: string, cache: 'writeback' | 'none'): BenchServer {
  return {
    ...THIRD_PARTY_DEFAULTS,
    id,
    files: cache === 'none' ? 'direct' : 'cached',
    requirement: {
      command: 'qemu-nbd',
      debianPackage: 'qemu-utils',
      reason: 'a server to compare with',
    },
    version: ['qemu-nbd', '--version'],
    start: ({ legs, address: { transport, path, port } }) => {
      const listenArgs =
        transport === 'unix' ? [`--socket=${path}`] : ['--bind=127.0.0.1', `--port=${port}`];
      const flags = ['--format=raw', `--cache=${cache}`, '--aio=io_uring', '--discard=unmap'];
      // --shared=0: any number of clients.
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
    reason: 'a server to compare with',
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
      // Its -d ("do not fork") serves one connection and ends, so it becomes a daemon.
      argv: ['nbd-server', '-C', config, '-p', pidFile],
      file: { path: config, text: `${lines.join('\n')}\n` },
      pidFile,
    };
  },
};

const QEMU_QUORUM: BenchServer = {
  ...THIRD_PARTY_DEFAULTS,
  id: 'qemu-quorum',
  exportName: 'bench',
  requirement: BENCH_REQUIREMENTS.quorum,
  version: ['qemu-storage-daemon', '--version'],
  supports: isMirror,
  start: ({ legs, address: { transport, path, port } }) => {
    const files = legs.map(
      (leg) => `driver=file,filename=${leg.replaceAll(',', ',,')},aio=io_uring,discard=unmap`,
    );
    const listen =
      transport === 'unix'
        ? `addr.type=unix,addr.path=${path}`
        : `addr.type=inet,addr.host=127.0.0.1,addr.port=${port}`;
    return { argv: quorumArgv(files, listen) };
  },
};

/** qemu's mirror of these legs, as the export `bench`. */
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

/** A server of many devices for each that can be one, by the same names as for one device. */
export function toMultiDeviceServer(server: BenchServer): BenchServer | null {
  if (server.isOurs) return dmiodService(getEngine(server), 'data#');
  return server === QEMU_QUORUM ? QEMU_DEVICES : null;
}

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

/** limit.c over a file or two legs, compiled into the start's own folder: so it is never older than its source. */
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

/** In the order of the columns. */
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
