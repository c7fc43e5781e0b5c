import { setImmediate as turn } from 'node:timers/promises';

import { DEFAULT_LIMITS } from '../../../core/block/limits.ts';
import type { Export } from '../../../core/export/export.ts';
import { UringDevice } from '../../../daemon/uring/engine.ts';
import { DataPlane } from '../../../daemon/uring/event-loop.ts';
import type { RingUse } from '../../../daemon/uring/setup.ts';
import { eventfd } from '../../../daemon/uring/syscall.ts';
import { socketPair } from './socket-pair.ts';

/** A data plane in the test's own thread, which moves when the test polls it. */
export function makePlane(maxConnections = 2, use: RingUse = 'local'): DataPlane {
  return new DataPlane({ arenaBytes: 2 ** 26, maxConnections, use }, eventfd());
}

/** The same, polled by Node's loop instead of sleeping. */
export function pollingPlane(use: RingUse = 'local'): {
  readonly plane: DataPlane;
  stop(): Promise<void>;
} {
  const plane = makePlane(4, use);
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
export function fileOn(
  plane: DataPlane,
  fd: number,
  bytes: number,
  more: { readonly syncFds?: readonly number[] } = {},
): UringDevice {
  const facts = { name: 'leg', sectors: bytes / 512, limits: DEFAULT_LIMITS, direct: false };
  return new UringDevice(plane.engine, { fd, ...facts, ...more });
}

/** A client of the export: his end of the connection. `ended` hears why the other one was closed. */
export function connectTo(
  plane: DataPlane,
  target: Export,
  ended: (failure: string) => void = () => undefined,
): number {
  const [mine, theirs] = socketPair();
  const both = { input: theirs, output: theirs, isSocket: true };
  expect(plane.connect(both, target, new Uint8Array(0), ended)).not.toBeNull();
  return mine;
}

type Words = Parameters<DataPlane['ring']['prepare']>;

/** Shows each operation before it goes into the ring; what `look` returns goes there in its place. */
export function watchRing({ ring }: DataPlane, look: (...words: Words) => Words | undefined): void {
  const prepare = ring.prepare.bind(ring);
  ring.prepare = (...words) => prepare(...(look(...words) ?? words));
}
