// A device below others (`dm:NAME`) that comes later than the mirror above, or stands still: who needs it is told so,
// all else goes on, and it is a leg again when it can be.
import { readFileSync, renameSync, writeFileSync } from 'node:fs';
import {
  MIB,
  log,
  path,
  start,
  stop,
  restart,
  reload,
  dmio,
  ok,
  expectRefused,
  waitForSync,
  status,
  waitUntil,
  expectIo,
  readLegData,
} from '../support/daemon/in-process.ts';
import { isLegNotReady } from '../support/process/leg-not-ready.ts';

/** Each device has one, but for those that stand on each other. */
const THREADED_CONFIG = 'engine = "auto"\n';
const SECTORS = (4 * MIB) / 512;
const linearTable = (leg: string): string => `0 ${SECTORS} linear ${leg} 0`;

function createLegFiles(...legs: readonly string[]): void {
  for (const leg of legs) writeFileSync(leg, Buffer.alloc(4 * MIB));
}

describe('a device below that comes later than the mirror above', () => {
  const createLow = (): Promise<string> => ok('create low --table', linearTable(path('a')));

  /** `top` has `near` and `dm:low`, which stands on `a`; it is started while that is away, and written to. */
  async function startWithoutLow(logType: string, config = 'auto-re-add = false\n'): Promise<void> {
    await start(`${THREADED_CONFIG}${config}`);
    createLegFiles('a');
    await createLow();
    await ok('create top --mirror near dm:low --size 2M --log', logType);
    await waitForSync('top');
    await expectIo('top', 'write -P 7 0 2M');
    await stop();
    renameSync('a', 'away');
    await start();
    await expectIo('top', 'write -P 8 1M 64k');
  }

  async function restoreLow(): Promise<void> {
    renameSync('away', 'a');
    await ok('resume low');
  }

  async function expectCopied(leg = 'a'): Promise<void> {
    await waitForSync('top');
    expect(readLegData(leg, 2 * MIB).equals(readLegData('near', 2 * MIB))).toBe(true);
  }

  it.each(['native', 'core'])(
    'is taken in again by leg re-add, and copied whole: %s log',
    async (logType) => {
      await startWithoutLow(logType);
      const getReason = async () => (await status('top')).legs[1]?.reason;
      const failed = /leg dm:low: device low has failed: .* does not exist/;
      await expectRefused(4, failed, 'leg re-add top dm:low');
      expect(await getReason()).toMatch(failed);
      await restoreLow();
      expect((await status('top')).legs[1]?.cause).toEqual({ code: 'started-late' });
      const output = '(dm:low) is resyncing, 2 MiB to copy';
      expect(await ok('leg re-add top dm:low')).toContain(output);
      await expectCopied();
      await expectRefused(5, 'device low is in use as a leg of top', 'remove low');
      await restart();
      expect((await status('top')).state).toBe('in-sync');
    },
  );

  it('comes back by itself', async () => {
    await startWithoutLow('native', 're-add-delay = 0.1\n');
    await restoreLow();
    await waitUntil(async () => (await status('top')).state === 'in-sync', 'top');
    await expectCopied();
  });

  it.each<[string, () => Promise<unknown>]>([
    ['the daemon was started again', restart],
    ['it was removed and made anew', async () => [await ok('remove low'), await createLow()]],
  ])('has what others have written there copied over, also when %s', async (_, action) => {
    await startWithoutLow('native');
    await restoreLow();
    await expectIo('low', 'write -P 9 0 64k');
    await action();
    await ok('leg re-add top dm:low');
    await expectCopied();
  });

  it('is let go again when it carries the metadata of another set', async () => {
    await startWithoutLow('native');
    createLegFiles('z');
    await ok('create x --mirror z y --size 2M');
    await ok('remove x');
    const foreignBytes = readFileSync('z');
    await ok('remove low');
    await ok('create low --table', linearTable(path('z')));
    const message = /^dmio: leg dm:low belongs to mirror x .*use --force$/m;
    await expectRefused(5, message, 'leg re-add top dm:low');
    expect(readFileSync('z').equals(foreignBytes)).toBe(true);
    await ok('leg re-add top dm:low --force');
    await expectCopied('z');
  });
});

describe('a leg whose device stands still', () => {
  const suspendedError = 'leg dm:x: device x is suspended. To resume it, run: dmio resume x';
  const timeoutError = 'leg dm:x has not responded for 5 s. Try again later';

  it.each([
    ['is suspended', suspendedError],
    ['takes for ever', timeoutError],
  ])(
    'and %s is not taken in again, and the mirror above is managed as ever',
    async (scenario, expectedError) => {
      await start(`${THREADED_CONFIG}re-add-delay = 0.1\n`);
      createLegFiles('a', 'b', 'c');
      await ok('create x --table', linearTable(path('a')));
      // The others may stall for as long as they like.
      const timeouts = '--leg-timeout 0 --leg-timeout dm:x=0.1';
      await ok(`create u --mirror dm:x b --log core --assume-clean ${timeouts}`);
      if (expectedError === timeoutError) {
        await ok('reload x --table', `0 ${SECTORS} delay ${path('a')} 0 0 ${path('a')} 0 30000`);
        await ok('resume x');
      } else await ok('suspend x');
      await expectIo('u', 'write -P 7 0 4k');
      await waitUntil(
        async () => ((await status('u')).legs[0]?.note ?? '').includes(expectedError),
        'u',
      );
      await expectRefused(5, expectedError, 'leg re-add u dm:x');
      // Only the timeout can go away by itself.
      const refused = await dmio('--json leg re-add u dm:x');
      expect(isLegNotReady(refused)).toBe(expectedError === timeoutError);

      await ok('leg add u c');
      await waitUntil(async () => (await status('u')).legs[2]?.state === 'in-sync', 'u');
      await ok('suspend u');
      await ok('resume u');
      if (scenario === 'is suspended') {
        await ok('resume x');
        await waitForSync('u');
        expect(readLegData('a', 4096).equals(Buffer.alloc(4096, 7))).toBe(true);
      } else await ok('leg remove u dm:x');
    },
  );
});

describe('a device above one that is suspended', () => {
  const suspendedError = 'device low is suspended. To resume it, run: dmio resume low';

  it('is neither made nor removed, and each is said at once', async () => {
    await start(THREADED_CONFIG);
    createLegFiles('a', 'b');
    await ok('create low --table', linearTable(path('a')));
    await ok('suspend low');
    await expectRefused(
      5,
      `leg dm:low: ${suspendedError}`,
      'create top --table',
      linearTable('dm:low'),
    );
    await expectRefused(
      5,
      `leg dm:low: ${suspendedError}`,
      'create top --mirror b dm:low --log core',
    );
    await ok('resume low');

    await ok('create mid --table', linearTable('dm:low'));
    await ok('create top --table', linearTable('dm:mid'));
    await ok('suspend low');
    for (const line of ['suspend top', 'remove top', 'remove top --force']) {
      await expectRefused(5, suspendedError, line);
    }
    await ok('resume low');
    await ok('remove top');
    await ok('remove mid');

    await reload(`${THREADED_CONFIG}[device.gone]\ntable = "${linearTable('dm:low')}"\n`);
    await ok('suspend low');
    await reload(THREADED_CONFIG);
    expect(log.lines).toContain(
      `the device is no longer in the config file, but cannot be stopped: ${suspendedError}`,
    );
    await ok('resume low');
    await reload(THREADED_CONFIG);
    expect(await ok('ls')).not.toContain('gone');
  });

  it('and is a mirror is changed when its leg there has failed', async () => {
    await start(THREADED_CONFIG);
    createLegFiles('a', 'b', 'c');
    await ok('create low --table', linearTable(path('a')));
    await ok('create top --mirror dm:low b --log core --assume-clean');
    await ok('suspend low');
    await expectRefused(5, suspendedError, 'leg add top c');
    await expectRefused(5, suspendedError, 'leg remove top b');
    await ok('leg fail top dm:low');
    await ok('leg add top c');
    await waitUntil(async () => (await status('top')).legs[2]?.state === 'in-sync', 'top');
  });

  it('keeps the table that was loaded for it when it is to become a leg', async () => {
    await start(THREADED_CONFIG);
    createLegFiles('a', 'b', 'c');
    await ok('create x --table', linearTable(path('a')));
    await ok('create y --table', linearTable(path('b')));
    await ok('reload y --table', linearTable(path('c')));
    const createCommand = 'create u --mirror dm:x dm:y --log core';
    // With threads it changes them when it becomes a leg.
    const { code, stderr } = await dmio(createCommand);
    if (code === 0) return;
    expect(stderr).toContain(
      'To activate the table, run: dmio resume y. To discard it, run: dmio clear y',
    );
    await ok('resume y');
    expect(await ok('deps y')).toContain(path('c'));
    await ok(createCommand);
  });
});
