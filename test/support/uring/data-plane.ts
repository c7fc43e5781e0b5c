import { setImmediate as turn } from 'node:timers/promises';

import { DEFAULT_LIMITS } from '../../../core/block/limits.ts';
import type { Export } from '../../../core/export/export.ts';
import { UringDevice } from '../../../daemon/uring/engine.ts';
import { DataPlane } from '../../../daemon/uring/event-loop.ts';
import type { RingProfile } from '../../../daemon/uring/setup.ts';
import { eventfd } from '../../../daemon/uring/syscall.ts';
import { socketPair } from './socket-pair.ts';

/** A data plane in the test's own thread, which moves when the test polls it. */
export function createDataPlane(maxConnections = 2, ringProfile: RingProfile = 'local'): DataPlane {
  return new DataPlane({ arenaBytes: 2 ** 26, maxConnections, ringProfile }, eventfd());
}

/** The same, polled by Node's loop instead of sleeping. */
export function startPollingPlane(use: RingProfile = 'local'): {
  readonly plane: DataPlane;
  stop(): Promise<void>;
} {
  const plane = createDataPlane(4, use);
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

/** A leg on an open file of so many bytes. */
export function createUringFile(
  plane: DataPlane,
  fd: number,
  bytes: number,
  overrides: { readonly syncFds?: readonly number[] } = {},
): UringDevice {
  const info = { name: 'leg', sectors: bytes / 512, limits: DEFAULT_LIMITS, direct: false };
  return new UringDevice(plane.engine, { fd, ...info, ...overrides });
}

/** A client of the export: his end of the connection. `ended` hears why the other one was closed. */
export function connectClient(
  plane: DataPlane,
  target: Export,
  onClose: (failure: string) => void = () => undefined,
): number {
  const [clientFd, serverFd] = socketPair();
  const fds = { input: serverFd, output: serverFd, isSocket: true };
  expect(plane.connect(fds, target, new Uint8Array(0), onClose)).not.toBeNull();
  return clientFd;
}

type SqeArgs = Parameters<DataPlane['ring']['prepare']>;

/** Shows each operation before it goes into the ring; what `look` returns goes there in its place. */
export function interceptRing(
  { ring }: DataPlane,
  intercept: (...sqe: SqeArgs) => SqeArgs | undefined,
): void {
  const prepare = ring.prepare.bind(ring);
  ring.prepare = (...sqe) => prepare(...(intercept(...sqe) ?? sqe));
}
