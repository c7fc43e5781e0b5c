// Compares the speed of a full `dmio backup` with that of nbdcopy from the same daemon. Both times
// include the start of the program and a flush of the image. The backup also takes its snapshot.
//
// Usage: npm run bench:backup -- [SIZE_GIB [ROUNDS [DIRECTORY]]]
import { execFileSync } from 'node:child_process';
import { mkdtempSync, rmSync } from 'node:fs';
import { join } from 'node:path';

import { DMIO, DMIOD, TestProcess } from '../support/process/test-process.ts';

const [sizeGib = '4', rounds = '5', parent = '/var/tmp'] = process.argv.slice(2);
const sizeMib = Number(sizeGib) * 1024;
const dir = mkdtempSync(join(parent, 'dmiod-bench-'));
const uri = (name: string): string => `nbd+unix:///${name}?socket=${dir}/nbd.sock`;
const run = (command: string, ...args: readonly string[]): void =>
  void execFileSync(command, args, { cwd: dir, stdio: ['ignore', 'ignore', 'inherit'] });
const dmio = (...args: readonly string[]): void =>
  run(process.execPath, DMIO, '--control', 'control.sock', ...args);
const getMedian = (values: number[]): number =>
  values.sort((a, b) => a - b)[Math.floor(values.length / 2)] ?? NaN;

/** Returns the speed in MiB/s at which `copy` writes the device to "target". */
function measure(copy: () => void): number {
  rmSync(join(dir, 'target'), { recursive: true, force: true });
  run('sync', '--file-system', '.');
  const startMs = performance.now();
  copy();
  return (sizeMib * 1000) / (performance.now() - startMs);
}

const daemonArgs = [
  '--control',
  'control.sock',
  '--state-dir',
  'state',
  '--listen',
  'unix:nbd.sock',
];
const daemon = new TestProcess(dir, [DMIOD, ...daemonArgs]);
try {
  await daemon.waitUntil(() => daemon.stderr.includes('"msg":"ready"'));
  const sizes = ['--size', `${sizeMib}M`, '--snapshot-space', '64M'];
  dmio('create', 'data', '--mirror', 'a.img', 'b.img', ...sizes);
  run('nbdcopy', '--flush', '--', '[', 'nbdkit', 'pattern', `${sizeMib}M`, ']', uri('data'));
  dmio('snapshot', 'create', 'data@bench');
  const ratios = [];
  for (let round = 1; round <= Number(rounds); round += 1) {
    const nbdcopy = measure(() => run('nbdcopy', '--flush', uri('data@bench'), 'target'));
    const backup = measure(() => dmio('backup', 'data', 'target'));
    ratios.push(backup / nbdcopy);
    console.log(
      `nbdcopy --flush ${nbdcopy.toFixed(0)} MiB/s, dmio backup ${backup.toFixed(0)} MiB/s`,
    );
  }
  console.log(`median: dmio backup reaches ${(100 * getMedian(ratios)).toFixed(0)}% of nbdcopy`);
} finally {
  await daemon.stop();
  rmSync(dir, { recursive: true, force: true });
}
