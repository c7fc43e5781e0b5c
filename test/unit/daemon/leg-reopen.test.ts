// Legs that come and go, as a device's thread hears of them. One that was closed and opened again has its old
// descriptor's number, but is not the same device; one that the set refuses is none.
import { closeSync, openSync, truncateSync, writeFileSync } from 'node:fs';
import { join } from 'node:path';
import { setImmediate as turn } from 'node:timers/promises';

import { DEFAULT_LIMITS } from '../../../core/block/limits.ts';
import { REQ_FLAG, REQ_OP } from '../../../core/block/op.ts';
import { OP } from '../../../daemon/uring/abi.ts';
import type { DataPlane } from '../../../daemon/uring/event-loop.ts';
import { WorkerDevice } from '../../../daemon/worker/device.ts';
import type { FromWorker, WorkerCall, WorkerTable } from '../../../daemon/worker/messages.ts';
import { tempDirectory } from '../../support/util/temp-dir.ts';
import { pollingPlane, watchRing } from '../../support/uring/data-plane.ts';
import { submit } from '../../support/util/submit-bio.ts';

const SECTORS = 8192;
const ZERO: WorkerTable = {
  ...{ legs: [], lower: [], missing: [], setFile: null },
  definition: {
    ...{ name: 'd', table: '0 8 zero', readOnly: false, rules: {} },
    ...{ plan: null, log: null, eventNr: 0 },
  },
};

function deviceOf(plane: DataPlane, table: WorkerTable, heard: FromWorker[] = []): WorkerDevice {
  const say = (message: FromWorker): void => void heard.push(message);
  const thread = { plane, say, deviceAt: () => undefined, deviceEnded: () => undefined };
  return new WorkerDevice(table, thread);
}

it('a leg that is back is synced by its own descriptors, whoever has its old ones', async () => {
  const path = join(tempDirectory(), 'leg');
  writeFileSync(path, '');
  truncateSync(path, SECTORS * 512);
  const fds = [1, 2, 3, 4, 5].map(() => openSync(path, 'r+'));
  const [fd = -1, ...others] = fds;
  /** The last descriptor is for metadata. */
  const tableOf = (opening: number, syncFds: readonly number[]): WorkerTable => {
    const facts = { direct: false, sectors: SECTORS, limits: DEFAULT_LIMITS, remote: null };
    const legs = [{ path, opening, fd, syncFds, ...facts }];
    const definition = { ...ZERO.definition, table: `0 ${SECTORS} linear ${path} 0` };
    return { ...ZERO, definition, legs };
  };
  const { plane, stop } = pollingPlane();
  const heard: FromWorker[] = [];
  const device = deviceOf(plane, tableOf(1, others.slice(0, 2)), heard);
  const call = async (id: number, asked: WorkerCall): Promise<void> => {
    device.handle({ kind: 'call', id, call: asked });
    while (!heard.some((one) => one.kind === 'answer' && one.id === id)) await turn();
  };
  await call(1, { name: 'device', call: 'suspend', args: { flush: true } });
  await call(2, { name: 'device', call: 'freeze', args: { mayLose: false } });
  await call(3, { name: 'swap', next: tableOf(2, others.slice(2)) });
  await call(4, { name: 'device', call: 'resume', args: null });

  const synced = new Set<number>();
  watchRing(plane, (_op, opcode, one) => {
    if (opcode === OP.FSYNC) synced.add(one);
    return undefined;
  });
  const { bytes } = plane.memory.pages(4096);
  const writes: Promise<number>[] = [];
  // Two syncs of a file run beside each other.
  for (let i = 0; i < 5000 && synced.size < 2; i += 1) {
    const write = { flags: REQ_FLAG.FUA, sector: (i * 8) % SECTORS, bytes };
    writes.push(submit(device.mapped, REQ_OP.WRITE, write));
    await turn();
  }
  expect(new Set(await Promise.all(writes))).toEqual(new Set([0]));
  expect(synced).toEqual(new Set([fd, others[2]]));
  await stop();
  for (const one of fds) closeSync(one);
});

it('the connections of a remote leg that the set has refused are not touched', async () => {
  const { plane, stop } = pollingPlane();
  const device = deviceOf(plane, ZERO);
  // They were on their way.
  const link = { id: 7, slot: 0, fd: -1, isStructured: true, allocationId: null };
  device.handle({ kind: 'leg-link', ...link });
  device.handle({ kind: 'leg-closed', id: 7 });
  expect(plane.links).toBe(0);
  await stop();
});
