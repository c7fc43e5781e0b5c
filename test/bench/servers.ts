// Describes how to start each NBD server that the benchmark compares. Nothing in this file starts a
// process.
import { join } from 'node:path';

import type { Requirement } from '../support/requirements.ts';
import { ROOT } from '../support/root.ts';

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
}

export interface BenchServer {
  readonly isDmiod: boolean;
  readonly exportName: string;
  /** Whether the server opens its files with O_DIRECT. */
  readonly isDirect: boolean;
  /** The external program that must be installed, or null. */
  readonly requirement: Requirement | null;
  /** The command that prints the version. */
  readonly version: readonly string[];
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
    isDirect: false,
    requirement: null,
    version: [process.execPath, join(DIST, 'bin/dmio.js'), '--version'],
    buildArgv: ({ socket, control, dir, dist = DIST }) => [
      process.execPath,
      join(dist, 'bin/dmiod.js'),
      // The configuration is empty, so that /etc/dmiod has no effect.
      '--config=/dev/null',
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
  isDirect: false,
  requirement: { command: 'nbdkit', debianPackage: 'nbdkit', reason: REASON },
  version: ['nbdkit', '--version'],
  buildArgv: ({ legs, socket }) => [
    'nbdkit',
    '--foreground',
    '--exit-with-parent',
    `--unix=${socket}`,
    'file',
    ...legs,
  ],
};

export const QEMU_NBD: BenchServer = {
  isDmiod: false,
  exportName: '',
  isDirect: false,
  requirement: { command: 'qemu-nbd', debianPackage: 'qemu-utils', reason: REASON },
  version: ['qemu-nbd', '--version'],
  buildArgv: ({ legs, socket }) => {
    const flags = ['--format=raw', '--cache=writeback', '--aio=io_uring', '--discard=unmap'];
    // --shared=0 allows any number of clients.
    return ['qemu-nbd', '--persistent', '--shared=0', ...flags, `--socket=${socket}`, ...legs];
  },
};

/** Describes qemu's quorum driver, which writes to all legs and reads from the first. */
export function qemuQuorum({ isDirect }: Pick<BenchServer, 'isDirect'>): BenchServer {
  const flags = `aio=io_uring,discard=unmap,cache.direct=${isDirect ? 'on' : 'off'}`;
  return {
    isDmiod: false,
    exportName: 'bench',
    isDirect,
    // Debian 12 ships qemu-storage-daemon in this package, not in qemu-utils.
    requirement: {
      command: 'qemu-storage-daemon',
      debianPackage: 'qemu-system-common',
      reason: REASON,
    },
    version: ['qemu-storage-daemon', '--version'],
    buildArgv: ({ legs, socket }) => {
      const children = legs.map((_, i) => `children.${i}=leg${i}`).join(',');
      return [
        'qemu-storage-daemon',
        ...legs.flatMap((leg, i) => [
          '--blockdev',
          `node-name=leg${i},driver=file,filename=${leg.replaceAll(',', ',,')},${flags}`,
        ]),
        '--blockdev',
        `driver=quorum,node-name=mirror,vote-threshold=1,read-pattern=fifo,${children}`,
        '--nbd-server',
        `addr.type=unix,addr.path=${socket},max-connections=0`,
        '--export',
        'type=nbd,id=bench,node-name=mirror,name=bench,writable=on',
      ];
    },
  };
}
