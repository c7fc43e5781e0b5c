/*
 * Runs a DataPlane, the io_uring event loop that serves client sockets and mirror legs, in the
 * test's own thread. The daemon runs each data plane in a worker thread. A ring profile tunes the
 * io_uring instance for local files or for remote NBD legs.
 */

import { setImmediate as turn } from 'node:timers/promises';

import { DEFAULT_LIMITS } from '../../../core/block/limits.ts';
import type { Export } from '../../../core/export/export.ts';
import { UringDevice, type UringDeviceOptions } from '../../../daemon/engine/uring/engine.ts';
import { DataPlane } from '../../../daemon/engine/uring/event-loop.ts';
import type { RingProfile } from '../../../daemon/engine/uring/setup.ts';
import { eventfd } from '../../../daemon/host/data-path/syscall.ts';
import { socketPair } from './socket-pair.ts';

/** Describes a file on a local filesystem of no particular type. */
export const LOCAL_STORAGE = { id: 'test', fsMagic: 0, isDisk: false };

/**
 * Creates a data plane, with 64 MiB of memory for request payloads, that makes progress only when
 * the test calls `poll`.
 */
export function createDataPlane(maxConnections = 2, ringProfile: RingProfile = 'local'): DataPlane {
  return new DataPlane({ arenaBytes: 2 ** 26, maxConnections, ringProfile }, eventfd());
}

/**
 * Creates a data plane for up to four connections, which is polled on every turn of Node's event
 * loop until `stop` closes it.
 */
export function startPollingPlane(ringProfile: RingProfile = 'local'): {
  readonly plane: DataPlane;
  stop(): Promise<void>;
} {
  const plane = createDataPlane(4, ringProfile);
  let stopped = false;
  const running = (async () => {
    while (!stopped) {
      plane.poll();
      await turn();
    }
  })();
  return {
    plane,
    stop: async () => {
      stopped = true;
      await running;
      plane.close();
    },
  };
}

/**
 * Returns a block device that accesses the open file `fd`, of size `bytes`, with buffered I/O
 * through the data plane's io_uring. `syncFds` are additional open descriptors of the same file,
 * which allow concurrent syncs.
 */
export function createUringFile(
  plane: DataPlane,
  fd: number,
  bytes: number,
  overrides: Pick<UringDeviceOptions, 'syncFds' | 'uncachedFd'> = {},
): UringDevice {
  const info = { name: 'leg', sectors: bytes / 512, limits: DEFAULT_LIMITS, direct: false };
  return new UringDevice(plane.engine, { fd, storage: LOCAL_STORAGE, ...info, ...overrides });
}

/**
 * Connects a client to the export `target` over a socket pair, skipping the NBD handshake, and
 * returns the client's descriptor. Fails the test if the data plane refuses the connection.
 * `onClose` receives the reason when the data plane closes the connection.
 */
export function connectClient(
  plane: DataPlane,
  target: Export,
  onClose: (failure: string) => void = () => undefined,
): number {
  const [clientFd, serverFd] = socketPair();
  expect(plane.connect({ fd: serverFd }, target, new Uint8Array(0), onClose)).not.toBeNull();
  return clientFd;
}

type SqeArgs = Parameters<DataPlane['ring']['prepare']>;

/**
 * Patches the data plane's ring permanently, so that `intercept` is called before each submission
 * queue entry (SQE) is prepared. If `intercept` returns arguments, they replace the original ones.
 */
export function interceptRing(
  { ring }: DataPlane,
  intercept: (...sqe: SqeArgs) => SqeArgs | undefined,
): void {
  const prepare = ring.prepare.bind(ring);
  ring.prepare = (...sqe) => prepare(...(intercept(...sqe) ?? sqe));
}
