// `npm run bench:move` measures how long `dmio move` pauses a writing client, for a small mirror and
// for a large one with snapshots. Both daemons run on this host, and their legs are sparse files.
//
// The script prints figures and asserts nothing.
import { mkdtempSync, rmSync } from 'node:fs';

import { call } from '../../cli/client/connection.ts';
import { WriteOracle } from '../support/nbd/tagged-writer.ts';
import { killHosts, startPair, waitForProgress } from '../support/process/move-hosts.ts';
import { median } from './stats.ts';

const GIB = 2 ** 30;
const MOVES = 6;
const CASES = [
  { gib: 1, snapshotGib: 1 },
  { gib: 4096, snapshotGib: 0 },
  { gib: 4096, snapshotGib: 64 },
];

async function measure(dir: string, gib: number, snapshotGib: number): Promise<number[]> {
  const diskBytes = Math.ceil((gib + snapshotGib) * 1.02 + 1) * GIB;
  const store = snapshotGib > 0 ? ` --snapshot-space ${snapshotGib}G` : '';
  const [a, b] = await startPair(dir, { engine: 'auto', diskBytes }, `--size ${gib}G${store}`);
  const writer = await a.startWriter(new WriteOracle(2 ** 20));
  for (const name of snapshotGib > 0 ? ['one', 'two', 'three'] : []) {
    await a.ok(`snapshot create data@${name}`);
    await waitForProgress(writer);
  }
  const pausesMs: number[] = [];
  for (let move = 0; move < MOVES; move++) {
    const { control } = move % 2 === 0 ? b : a;
    pausesMs.push((await call(control, 'move', { name: 'data' })).pausedMs);
    await waitForProgress(writer);
  }
  await writer.stop();
  return pausesMs;
}

for (const { gib, snapshotGib } of CASES) {
  const dir = mkdtempSync('/var/tmp/dmiod-move-');
  try {
    const pausesMs = await measure(dir, gib, snapshotGib);
    const figures = `median ${median(pausesMs)} ms of ${pausesMs.join(', ')}`;
    console.log(`${gib} GiB, snapshot store of ${snapshotGib} GiB: ${figures}`);
  } finally {
    await killHosts();
    rmSync(dir, { recursive: true });
  }
}
