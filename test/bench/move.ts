// `npm run bench -- move` measures how long `dmio move` pauses a writing client, for a small mirror
// and for a large one with snapshots. Both daemons run on this host, and their legs are sparse files.
import { mkdtempSync, rmSync } from 'node:fs';
import { join } from 'node:path';

import { call } from '../../cli/client/connection.ts';
import { WriteOracle } from '../support/nbd/tagged-writer.ts';
import { killHosts, startPair, waitForProgress } from '../support/process/move-hosts.ts';
import { renderTable } from './format.ts';
import type { RunContext } from './run-context.ts';
import { median } from './stats.ts';

const GIB = 2 ** 30;
const CASES = [
  { gib: 1, snapshotGib: 1 },
  { gib: 4096, snapshotGib: 0 },
  { gib: 4096, snapshotGib: 64 },
];

/** Returns the pause of each move in milliseconds. */
async function measureCase(
  dir: string,
  { gib, snapshotGib }: (typeof CASES)[number],
  moves: number,
): Promise<number[]> {
  const diskBytes = Math.ceil((gib + snapshotGib) * 1.02 + 1) * GIB;
  const store = snapshotGib > 0 ? ` --snapshot-space ${snapshotGib}G` : '';
  const [a, b] = await startPair(dir, { engine: 'auto', diskBytes }, `--size ${gib}G${store}`);
  const writer = await a.startWriter(new WriteOracle(2 ** 20));
  for (const name of snapshotGib > 0 ? ['one', 'two', 'three'] : []) {
    await a.ok(`snapshot create data@${name}`);
    await waitForProgress(writer);
  }
  const pausesMs: number[] = [];
  for (let move = 0; move < moves; move++) {
    const { control } = move % 2 === 0 ? b : a;
    pausesMs.push((await call(control, 'move', { name: 'data' })).pausedMs);
    await waitForProgress(writer);
  }
  await writer.stop();
  return pausesMs;
}

/** Prints the pauses of each case. A round moves the mirror to the other host and back. */
export async function measureMoves({ data, signal }: RunContext, rounds: number): Promise<void> {
  signal.addEventListener('abort', () => void killHosts());
  const rows: string[][] = [];
  for (const one of CASES) {
    signal.throwIfAborted();
    const dir = mkdtempSync(join(data, 'move-'));
    try {
      const pausesMs = await measureCase(dir, one, 2 * rounds);
      rows.push([one.gib, one.snapshotGib, median(pausesMs), Math.max(...pausesMs)].map(String));
    } finally {
      await killHosts();
      rmSync(dir, { recursive: true });
    }
  }
  const header = ['Mirror, GiB', 'Snapshot store, GiB', 'Median pause, ms', 'Longest pause, ms'];
  console.log(renderTable(header, rows, 0));
}
