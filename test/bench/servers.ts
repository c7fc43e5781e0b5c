// Describes how to start each NBD server that the benchmark compares. Nothing in this file starts a
// process.
import { join } from 'node:path';

import type { Requirement } from '../support/requirements.ts';
import { ROOT } from '../support/root.ts';

/** The client uses the first host. */
export const PAIR_HOSTS = ['near', 'far'] as const;

/** The directory with the keys and config files of two hosts, and the TCP address of the far one. */
export interface Pair {
  readonly dir: string;
  readonly host: string;
  readonly port: number;
}

/** What a server exports, and where. */
interface ServeTarget {
  /** The files to export. dmiod ignores them, because it gets its devices through `control`. */
  readonly legs: readonly string[];
  /** The paths of the NBD socket and of dmiod's control socket. */
  readonly socket: string;
  readonly control: string;
  /** A private directory for the server's state. */
  readonly dir: string;
  /** The build of dmiod to run, by default this checkout's. */
  readonly dist?: string | undefined;
  /** Set for a server of a pair. */
  readonly pair?: (Pair & { readonly self: (typeof PAIR_HOSTS)[number] }) | undefined;
}

export interface BenchServer {
  readonly isDmiod: boolean;
  readonly exportName: string;
  /** The external program that must be installed, or null. */
  readonly requirement: Requirement | null;
  readonly buildArgv: (target: ServeTarget) => readonly string[];
}

/** The name of dmiod's device. */
export const DEVICE = 'data';

const DIST = join(ROOT, 'dist');
const REASON = 'is a server to compare with';

/** Describes the dmiod daemon with default settings and no devices. */
export function dmiodDaemon(...extraArgs: readonly string[]): BenchServer {
  return {
    isDmiod: true,
    exportName: DEVICE,
    requirement: null,
    buildArgv: ({ socket, control, dir, pair, dist = DIST }) => [
      process.execPath,
      join(dist, 'bin/dmiod.js'),
      // There is always a config file, so that /etc/dmiod has no effect.
      ...(pair === undefined
        ? ['--config=/dev/null']
        : [`--config=${pair.dir}/${pair.self}.toml`, `--host-name=${pair.self}`]),
      `--listen=unix:${socket}`,
      `--control=${control}`,
      `--state-dir=${join(dir, 'state')}`,
      ...extraArgs,
    ],
  };
}

export const NBDKIT: BenchServer = {
  isDmiod: false,
  exportName: '',
  requirement: { command: 'nbdkit', debianPackage: 'nbdkit', reason: REASON },
  buildArgv: ({ legs, socket }) => [
    'nbdkit',
    '--foreground',
    '--exit-with-parent',
    `--unix=${socket}`,
    'file',
    ...legs,
  ],
};

// --shared=0 allows any number of clients.
const QEMU_NBD_ARGV = [
  'qemu-nbd',
  '--persistent',
  '--shared=0',
  '--format=raw',
  '--cache=writeback',
  '--aio=io_uring',
  '--discard=unmap',
];

export const QEMU_NBD: BenchServer = {
  isDmiod: false,
  exportName: '',
  requirement: { command: 'qemu-nbd', debianPackage: 'qemu-utils', reason: REASON },
  buildArgv: ({ legs, socket }) => [...QEMU_NBD_ARGV, `--socket=${socket}`, ...legs],
};

/** Opens a disk with O_DIRECT and a file with the page cache, as dmiod does by default. */
function describeQemuLeg(path: string): string {
  const driver = path.startsWith('/dev/') ? 'host_device,cache.direct=on' : 'file';
  return `driver=${driver},filename=${path.replaceAll(',', ',,')},aio=io_uring`;
}

/**
 * qemu's quorum driver, which writes to all legs and reads from the first. The far host of a pair runs
 * nbdkit, because qemu-nbd 7.2 delays many replies over TLS by 40 ms.
 */
export const QEMU_QUORUM: BenchServer = {
  isDmiod: false,
  exportName: 'bench',
  // Debian 12 ships qemu-storage-daemon in this package, not in qemu-utils.
  requirement: {
    command: 'qemu-storage-daemon',
    debianPackage: 'qemu-system-common',
    reason: REASON,
  },
  buildArgv: ({ legs: [first = '', second = ''], socket, pair }) => {
    if (pair?.self === 'far') {
      const flags = [
        '--tls=require',
        `--tls-psk=${pair.dir}/keys.psk`,
        `--ipaddr=${pair.host}`,
        `--port=${pair.port}`,
      ];
      return ['nbdkit', '--foreground', '--exit-with-parent', ...flags, 'file', second];
    }
    const tls = pair ? [`--object=tls-creds-psk,id=tls,dir=${pair.dir},endpoint=client`] : [];
    const remote =
      pair &&
      `driver=nbd,server.type=inet,server.host=${pair.host},server.port=${pair.port},tls-creds=tls`;
    return [
      'qemu-storage-daemon',
      ...tls,
      `--blockdev=node-name=a,discard=unmap,${describeQemuLeg(first)}`,
      `--blockdev=node-name=b,discard=unmap,${remote ?? describeQemuLeg(second)}`,
      '--blockdev=driver=quorum,node-name=mirror,vote-threshold=1,read-pattern=fifo,children.0=a,children.1=b',
      `--nbd-server=addr.type=unix,addr.path=${socket},max-connections=0`,
      '--export=type=nbd,id=bench,node-name=mirror,name=bench,writable=on',
    ];
  },
};
