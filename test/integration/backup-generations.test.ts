// Checks that every backup is identical to its snapshot over many generations with kills, on ext4
// and on XFS, which has reflinks, and that the same holds for the snapshots of a replica.
import { readFileSync } from 'node:fs';

import { call, ControlConnection } from '../../cli/client/connection.ts';
import { Prng } from '../support/util/prng.ts';
import { BackupImage } from '../../cli/local/transfer/image.ts';
import { NbdSource, parseSourceUri } from '../../cli/local/transfer/nbd-source.ts';
import { replicate } from '../../cli/local/transfer/replicate.ts';
import { needs } from '../support/capabilities.ts';
import { backUpHere, listImages, startSlowBackup } from '../support/daemon/backups.ts';
import { readExport, runGenerations, type Follower } from '../support/daemon/generations.ts';
import { mountLoopFilesystem } from '../support/process/faulty-leg.ts';
import { startProgram } from '../support/process/programs.ts';
import { IS_LONG_RUN, SEED } from '../support/long-run.ts';
import { Sandbox } from '../support/process/sandbox.ts';
import { DMIO } from '../support/process/test-process.ts';
import { pollUntil } from '../support/util/poll.ts';

/** Every kind of event occurs within the first 15 generations. */
const GENERATIONS = IS_LONG_RUN ? 30 : 15;
const KEEP = 3;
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

function followWithReplica(name: string): Follower {
  const expected = new Map<string, Buffer>();
  const socket = sandbox.path('control.sock');
  let wasInterrupted = false;
  const check = async (entries: readonly [string, Buffer][]): Promise<void> => {
    for (const [snapshot, content] of entries) {
      const isEqual = (await readExport(sandbox, `${name}@${snapshot}`)).equals(content);
      expect({ snapshot, isEqual }).toEqual({ snapshot, isEqual: true });
    }
  };
  return {
    checkIntact: () => check([...expected].slice(-KEEP)),
    startSlowly: async () => {
      wasInterrupted = true;
      const flags = '--mirror c.img d.img --snapshot-space 24M --bandwidth-limit 16K'.split(' ');
      const args = ['--control', socket, 'replicate', sandbox.exportUri('data'), name, ...flags];
      const run = startProgram(sandbox.dir, DMIO, ...args);
      await pollUntil(async () => {
        expect(run.stderr).toBe('');
        const { devices } = await call(socket, 'snapshot-ls', {});
        const [copying, , done] =
          devices.find((entry) => entry.name === name)?.pending?.progress ?? [];
        return done !== undefined && done.checkpointId === copying?.checkpointId;
      });
      return run;
    },
    update: async ({ number, snapshot, content }) => {
      const source = await NbdSource.open(parseSourceUri(sandbox.exportUri('data')));
      const daemon = new ControlConnection(socket);
      const report = await replicate(daemon, source, {
        name,
        keep: KEEP,
        compare: number % 12 === 0,
        force: false,
        acceptDataLoss: false,
        isNew: false,
        onAccepted: () => Promise.resolve(),
      }).finally(() => {
        daemon.close();
        source.close();
      });
      expect({ number, ...report }).toMatchObject({
        number,
        snapshot: { name: snapshot },
        incremental: true,
        resumed: wasInterrupted,
        mismatchedBytes: 0,
        warnings: report.newerBytes === 0 ? [] : [expect.stringContaining('lacks')],
      });
      wasInterrupted = false;
      expected.set(snapshot, content);
      await check([...expected].slice(-KEEP).filter((_, index) => index !== 1));
    },
  };
}

describe('on loop devices', () => {
  needs('mounts', 'loop devices');

  it(`every copy is identical to its snapshot over ${GENERATIONS} generations (seed ${SEED})`, async () => {
    await runGenerations(sandbox, new Prng(SEED), GENERATIONS, [
      followWithBackups(`${mountLoopFilesystem(sandbox.dir, 'ext4')}/data`, false),
      followWithBackups(`${mountLoopFilesystem(sandbox.dir, 'xfs')}/data`, true),
      followWithReplica('copy'),
    ]);
    expect(sandbox.getStatus('data').snapshots).toMatchObject({ count: 4, dropped: [] });
  }, 600_000);
});
