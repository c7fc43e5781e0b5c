// Tests how a worker thread handles legs that are opened and closed. A reopened leg may reuse its
// old descriptor number, but is a different device.
// If the mirror refuses to add a remote leg (an NBD export), the worker must ignore later messages
// about that leg. The worker's code runs in the test's thread, on a DataPlane (the io_uring event
// loop).
import { closeSync, openSync, truncateSync, writeFileSync } from 'node:fs';
import { join } from 'node:path';
import { setImmediate as turn } from 'node:timers/promises';

import { DEFAULT_LIMITS } from '../../../core/block/limits.ts';
import { REQ_FLAG, REQ_OP } from '../../../core/block/op.ts';
import { IORING_OP } from '../../../daemon/host/data-path/abi.ts';
import type { DataPlane } from '../../../daemon/engine/uring/event-loop.ts';
import { WorkerDevice } from '../../../daemon/engine/worker/device.ts';
import type {
  FromWorker,
  WorkerCall,
  WorkerDeviceSpec,
} from '../../../daemon/engine/worker/messages.ts';
import { needs } from '../../support/capabilities.ts';
import { createTempDir } from '../../support/util/temp-dir.ts';
import { startPollingPlane, interceptRing, LOCAL_STORAGE } from '../../support/uring/data-plane.ts';
import { submitBio } from '../../support/util/submit-bio.ts';
import { createLinearSpec, createForwardSpec } from '../../../daemon/state/spec/spec.ts';

needs('io_uring');

const SECTORS = 8192;
const FORWARDER: WorkerDeviceSpec = {
  ...{ legs: [], missing: [], stateFile: null },
  definition: {
    ...{ name: 'd', spec: createForwardSpec(8), readOnly: false, options: {} },
    ...{ plan: null },
  },
};

/**
 * Creates the worker's side of a device. Its messages to the control thread are appended to
 * `messages`.
 */
function createDevice(
  plane: DataPlane,
  spec: WorkerDeviceSpec,
  messages: FromWorker[] = [],
): WorkerDevice {
  const post = (message: FromWorker): void => void messages.push(message);
  const thread = { plane, post, onDeviceRemoved: () => undefined };
  return new WorkerDevice(spec, thread);
}

it('syncs a reopened leg through its new descriptors, not its old ones', async () => {
  const path = join(createTempDir(), 'leg');
  writeFileSync(path, '');
  truncateSync(path, SECTORS * 512);
  const fds = [1, 2, 3, 4, 5].map(() => openSync(path, 'r+'));
  const [fd = -1, ...others] = fds;
  /**
   * Returns a linear device on the leg. `syncFds` are additional descriptors for concurrent syncs,
   * and the last one is reserved for metadata.
   */
  const makeSpec = (openId: number, syncFds: readonly number[]): WorkerDeviceSpec => {
    const info = { direct: false, sectors: SECTORS, limits: DEFAULT_LIMITS, remote: null };
    const legs = [{ path, openId, fd, syncFds, uncachedFd: -1, storage: LOCAL_STORAGE, ...info }];
    const definition = { ...FORWARDER.definition, spec: createLinearSpec(path, SECTORS) };
    return { ...FORWARDER, definition, legs };
  };
  const { plane, stop } = startPollingPlane();
  const messages: FromWorker[] = [];
  const device = createDevice(plane, makeSpec(1, others.slice(0, 2)), messages);
  /** Sends a request to the device as the control thread would, and waits for the answer. */
  const call = async (id: number, request: WorkerCall): Promise<void> => {
    device.handle({ kind: 'call', id, call: request });
    while (!messages.some((item) => item.kind === 'answer' && item.id === id)) await turn();
  };
  await call(1, { name: 'replace', next: makeSpec(2, others.slice(2)) });
  device.handle({ kind: 'start-mirror' });

  const synced = new Set<number>();
  interceptRing(plane, (_op, opcode, item) => {
    if (opcode === IORING_OP.FSYNC) synced.add(item);
    return undefined;
  });
  const { bytes } = plane.memory.allocatePages(4096);
  const writes: Promise<number>[] = [];
  // Keep writing until two syncs run concurrently, so that both data descriptors are used.
  for (let i = 0; i < 5000 && synced.size < 2; i += 1) {
    const write = { flags: REQ_FLAG.FUA, sector: (i * 8) % SECTORS, bytes };
    writes.push(submitBio(device['assembled'].top, REQ_OP.WRITE, write));
    await turn();
  }
  expect(new Set(await Promise.all(writes))).toEqual(new Set([0]));
  expect(synced).toEqual(new Set([fd, others[2]]));
  await stop();
  for (const item of fds) closeSync(item);
});

it('ignores the connections of a remote leg that the mirror has refused', async () => {
  const { plane, stop } = startPollingPlane();
  const device = createDevice(plane, FORWARDER);
  // These messages were already queued when the mirror refused the leg.
  const link = { id: 7, slot: 0, fd: -1, isStructured: true, allocationId: null };
  device.handle({ kind: 'leg-link', ...link });
  device.handle({ kind: 'leg-closed', id: 7 });
  expect(plane.linkCount).toBe(0);
  await stop();
});
