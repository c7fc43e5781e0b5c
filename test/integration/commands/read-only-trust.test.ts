// Tests that a read-only mirror trusts its legs no more than a writable one, however it is started.
import { renameSync, rmSync } from 'node:fs';

import { FileImage } from '../../support/daemon/file-image.ts';
import {
  create,
  dmio,
  expectPattern,
  expectRefused,
  kill,
  legStates,
  MIB,
  ok,
  overwrite,
  path,
  restart,
  start,
  status,
  stop,
  write,
} from '../../support/daemon/in-process.ts';
import { runProgram } from '../../support/process/run.ts';

const readLegs = (): FileImage[] => [new FileImage('a.img'), new FileImage('b.img')];
const reformat = (leg: string): string => runProgram('mke2fs', '-qF', '-E', 'nodiscard', leg, '8M');

async function expectUnhealthy(): Promise<void> {
  expect((await dmio('status data --check')).code).toBeGreaterThanOrEqual(10);
}

describe.each(['assemble a.img b.img', 'create data --mirror a.img b.img'])(
  'dmio %s --read-only',
  (command) => {
    const startReadOnly = (...args: string[]) => ok(`${command} --read-only`, ...args);

    beforeEach(async () => {
      await start();
      // Reads go to a.img for as long as the mirror trusts that leg.
      await create('--write-mostly', 'b.img', '--snapshot-space', '4M');
      await write(7, 0, 5);
      await ok('snapshot create data@before');
      await ok('remove data');
    });

    it('is healthy on intact legs, also after a restart and a crash, and writes nothing', async () => {
      const before = readLegs();
      await startReadOnly();
      await restart();
      await ok('status data --check');
      await kill();
      await start();
      await ok('scrub data --dry-run');
      await ok('status data --check');
      await expectPattern(7, 0, 5);
      await ok('remove data');
      expect(before.every((leg) => leg.matches())).toBe(true);
    });

    it.each([
      ['reformatted', () => reformat('a.img')],
      ['modified', () => overwrite('a.img', 0, 'mounted')],
    ])('never reads a leg that was %s', async (_, damage) => {
      damage();
      await startReadOnly();
      for (let starts = 0; starts < 3; starts += 1) {
        expect(await legStates()).toEqual(['a.img missing', 'b.img in-sync']);
        await expectPattern(7, 0, 5);
        await expectUnhealthy();
        await restart();
      }
    });

    it('keeps distrusting a leg that was written between two runs of the daemon', async () => {
      await startReadOnly();
      await stop();
      overwrite('a.img', 4 * MIB, 'written');
      await start();
      await restart();
      expect(await legStates()).toEqual(['a.img missing', 'b.img in-sync']);
    });

    it('reads corrupt blocks from the other leg, reports them, and repairs nothing', async () => {
      overwrite('a.img', 4 * MIB, 'corrupt');
      overwrite('b.img', 4 * MIB + 8192, 'corrupt');
      const before = readLegs();
      await startReadOnly();
      await expectPattern(7, 0, 5);
      await expectUnhealthy();
      await ok('remove data');
      expect(before.every((leg) => leg.matches())).toBe(true);
    });

    it('is degraded after a single corrupt block, because no resync will follow', async () => {
      overwrite('a.img', 4 * MIB, 'corrupt');
      await startReadOnly();
      await expectPattern(7, 4, 1);
      expect(await status()).toMatchObject({
        state: 'degraded',
        conditions: [{ code: 'leg-down', command: null }],
      });
    });

    it('uses both legs after a crash, but only the first where they may differ', async () => {
      await ok('assemble a.img b.img --write-mostly a.img');
      await write(9, 15, 1);
      await kill();
      rmSync(path('state'), { recursive: true });
      overwrite('b.img', 15 * MIB, 'an interrupted write');
      overwrite('a.img', 3 * MIB, 'corrupt');
      overwrite('b.img', 4 * MIB, 'corrupt');
      await start();
      await startReadOnly();
      await expectPattern(9, 15, 1);
      await expectUnhealthy();
      await expectPattern(7, 0, 5);
    });

    it('neither shows nor waits for a resync after a crash', async () => {
      await ok('assemble a.img b.img');
      await write(9, 15, 1);
      await kill();
      rmSync(path('state'), { recursive: true });
      await start();
      expect(await startReadOnly()).not.toContain('resyncing');
      expect(await ok('status data')).toMatch(/leg 1 +partial/);
      expect((await status()).legs[1]?.state).toBe('resyncing');
      await expectRefused(1, 'cannot resync', 'wait data --in-sync --timeout 5');
    });

    it('uses both legs if the head of each is damaged', async () => {
      overwrite('a.img', 0, 'corrupt');
      overwrite('b.img', MIB, 'corrupt');
      await startReadOnly();
      await expectUnhealthy();
      await expectPattern(7, 0, 5);
    });

    it('returns data that is corrupt on every leg only with --no-verify-reads', async () => {
      for (const leg of ['a.img', 'b.img']) overwrite(leg, 4 * MIB, '\x08'.repeat(MIB));
      await startReadOnly('--no-verify-reads');
      await restart();
      await expectPattern(8, 4, 1);
      await ok('set data --verify-reads');
      await expect(expectPattern(8, 4, 1)).rejects.toThrow();
      expect((await status()).badBlocks[0]?.firstSector).toBe((4 * MIB) / 512);
    });

    it('does not restart from the legs of another mirror at the same paths', async () => {
      await ok('create other --mirror c.img d.img --size 16M');
      await ok('remove other');
      await startReadOnly();
      await stop();
      renameSync('c.img', 'a.img');
      renameSync('d.img', 'b.img');
      await start();
      expect((await status()).reason).toContain('no leg that was in sync is available');
    });
  },
);
