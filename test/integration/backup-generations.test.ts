// Checks that every backup is identical to its snapshot over many generations with kills, on ext4
// and on XFS, which has reflinks. For a longer run, set GENERATIONS, and SEED to repeat a run.
import { readFileSync } from 'node:fs';

import { Prng } from '../../core/base/prng.ts';
import { BackupImage } from '../../daemon/transfer/image.ts';
import { backUpHere, listImages, startSlowBackup } from '../support/daemon/backups.ts';
import { runGenerations, type Follower } from '../support/daemon/generations.ts';
import { mountLoopFilesystem } from '../support/process/faulty-leg.ts';
import { describeAsRoot } from '../support/process/root-only.ts';
import { Sandbox } from '../support/process/sandbox.ts';

const GENERATIONS = Number(process.env['GENERATIONS'] ?? 30);
const KEEP = 3;
const seed = Number(process.env['SEED'] ?? Date.now() % 2 ** 32);
const sandbox = new Sandbox();

function followWithBackups(directory: string, hasReflinks: boolean): Follower {
  const expected = new Map<string, Buffer>();
  let wasInterrupted = false;
  const checkIntact = async (): Promise<void> => {
    const kept = [...expected].slice(-KEEP);
    expect(listImages(directory)).toEqual(kept.map(([path]) => path));
    for (const [path, content] of kept) {
      const image = await BackupImage.open(path);
      const corrupt = await image.verify(() => undefined).finally(() => image.close());
      const isEqual = readFileSync(path).equals(content);
      expect({ path, corrupt, isEqual }).toEqual({ path, corrupt: [], isEqual: true });
    }
  };
  return {
    checkIntact,
    startSlowly: () => {
      wasInterrupted = true;
      return startSlowBackup(sandbox, directory);
    },
    update: async ({ number, content }) => {
      const report = await backUpHere(sandbox, directory, {
        keep: KEEP,
        compare: number % 12 === 0,
      });
      expect({ number, ...report }).toMatchObject({
        number,
        incremental: true,
        resumed: wasInterrupted,
        reflinked: hasReflinks && number > 1,
        warnings: [],
        damage: null,
      });
      wasInterrupted = false;
      expected.set(report.image, content);
      await checkIntact();
    },
  };
}

describeAsRoot('on loop devices', () => {
  it(`every copy is identical to its snapshot over ${GENERATIONS} generations (seed ${seed})`, async () => {
    await runGenerations(sandbox, new Prng(seed), GENERATIONS, [
      followWithBackups(`${mountLoopFilesystem(sandbox.dir, 'ext4')}/data`, false),
      followWithBackups(`${mountLoopFilesystem(sandbox.dir, 'xfs')}/data`, true),
    ]);
    expect(sandbox.getStatus('data').snapshots).toMatchObject({ count: 4, dropped: [] });
  }, 600_000);
});
