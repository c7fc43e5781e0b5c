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
  refused,
  inSync,
  status,
  until,
  io,
  dataOf,
} from '../support/daemon/in-process.ts';

/** Each device has one, but for those that stand on each other. */
const THREADS = 'engine = "auto"\n';
const SECTORS = (4 * MIB) / 512;
const lineOn = (leg: string): string => `0 ${SECTORS} linear ${leg} 0`;

function fill(...legs: readonly string[]): void {
  for (const leg of legs) writeFileSync(leg, Buffer.alloc(4 * MIB));
}

describe('a device below that comes later than the mirror above', () => {
  const createLow = (): Promise<string> => ok('create low --table', lineOn(path('a')));

  /** `top` has `near` and `dm:low`, which stands on `a`; it is started while that is away, and written to. */
  async function startWithoutLow(kind: string, config = 'auto-re-add = false\n'): Promise<void> {
    await start(`${THREADS}${config}`);
    fill('a');
    await createLow();
    await ok('create top --mirror near dm:low --size 2M --log', kind);
    await inSync('top');
    await io('top', 'write -P 7 0 2M');
    await stop();
    renameSync('a', 'away');
    await start();
    await io('top', 'write -P 8 1M 64k');
  }

  async function lowIsBack(): Promise<void> {
    renameSync('away', 'a');
    await ok('resume low');
  }

  async function expectCopied(leg = 'a'): Promise<void> {
    await inSync('top');
    expect(dataOf(leg, 2 * MIB).equals(dataOf('near', 2 * MIB))).toBe(true);
  }

  it.each(['native', 'core'])(
    'is taken in again by leg re-add, and copied whole: %s log',
    async (kind) => {
      await startWithoutLow(kind);
      const reason = async () => (await status('top')).legs[1]?.reason;
      const failed = /leg dm:low: device low has failed: .* does not exist/;
      await refused(4, failed, 'leg re-add top dm:low');
      expect(await reason()).toMatch(failed);
      await lowIsBack();
      expect((await status('top')).legs[1]?.cause).toEqual({ code: 'started-late' });
      const told = '(dm:low) is resyncing, 2 MiB to copy';
      expect(await ok('leg re-add top dm:low')).toContain(told);
      await expectCopied();
      await refused(5, 'device low is in use as a leg of top', 'remove low');
      await restart();
      expect((await status('top')).state).toBe('in-sync');
    },
  );

  it('comes back by itself', async () => {
    await startWithoutLow('native', 're-add-delay = 0.1\n');
    await lowIsBack();
    await until(async () => (await status('top')).state === 'in-sync', 'top');
    await expectCopied();
  });

  it.each<[string, () => Promise<unknown>]>([
    ['the daemon was started again', restart],
    ['it was removed and made anew', async () => [await ok('remove low'), await createLow()]],
  ])('has what others have written there copied over, also when %s', async (_, happens) => {
    await startWithoutLow('native');
    await lowIsBack();
    await io('low', 'write -P 9 0 64k');
    await happens();
    await ok('leg re-add top dm:low');
    await expectCopied();
  });

  it('is let go again when it carries the metadata of another set', async () => {
    await startWithoutLow('native');
    fill('z');
    await ok('create x --mirror z y --size 2M');
    await ok('remove x');
    const stranger = readFileSync('z');
    await ok('remove low');
    await ok('create low --table', lineOn(path('z')));
    const why = /^dmio: leg dm:low belongs to mirror x .*use --force$/m;
    await refused(5, why, 'leg re-add top dm:low');
    expect(readFileSync('z').equals(stranger)).toBe(true);
    await ok('leg re-add top dm:low --force');
    await expectCopied('z');
  });
});

describe('a leg whose device stands still', () => {
  const isHeld = 'leg dm:x: device x is suspended. To resume it, run: dmio resume x';
  const isSlow = 'leg dm:x has not responded for 5 s. Try again later';

  it.each([
    ['is suspended', isHeld],
    ['takes for ever', isSlow],
  ])(
    'and %s is not taken in again, and the mirror above is managed as ever',
    async (how, refusal) => {
      await start(`${THREADS}re-add-delay = 0.1\n`);
      fill('a', 'b', 'c');
      await ok('create x --table', lineOn(path('a')));
      // The others may stall for as long as they like.
      const timeouts = '--leg-timeout 0 --leg-timeout dm:x=0.1';
      await ok(`create u --mirror dm:x b --log core --assume-clean ${timeouts}`);
      if (refusal === isSlow) {
        await ok('reload x --table', `0 ${SECTORS} delay ${path('a')} 0 0 ${path('a')} 0 30000`);
        await ok('resume x');
      } else await ok('suspend x');
      await io('u', 'write -P 7 0 4k');
      await until(async () => ((await status('u')).legs[0]?.note ?? '').includes(refusal), 'u');
      await refused(5, refusal, 'leg re-add u dm:x');

      await ok('leg add u c');
      await until(async () => (await status('u')).legs[2]?.state === 'in-sync', 'u');
      await ok('suspend u');
      await ok('resume u');
      if (how === 'is suspended') {
        await ok('resume x');
        await inSync('u');
        expect(dataOf('a', 4096).equals(Buffer.alloc(4096, 7))).toBe(true);
      } else await ok('leg remove u dm:x');
    },
  );
});

describe('a device above one that is suspended', () => {
  const isHeld = 'device low is suspended. To resume it, run: dmio resume low';

  it('is neither made nor removed, and each is said at once', async () => {
    await start(THREADS);
    fill('a', 'b');
    await ok('create low --table', lineOn(path('a')));
    await ok('suspend low');
    await refused(5, `leg dm:low: ${isHeld}`, 'create top --table', lineOn('dm:low'));
    await refused(5, `leg dm:low: ${isHeld}`, 'create top --mirror b dm:low --log core');
    await ok('resume low');

    await ok('create mid --table', lineOn('dm:low'));
    await ok('create top --table', lineOn('dm:mid'));
    await ok('suspend low');
    for (const line of ['suspend top', 'remove top', 'remove top --force']) {
      await refused(5, isHeld, line);
    }
    await ok('resume low');
    await ok('remove top');
    await ok('remove mid');

    await reload(`${THREADS}[device.gone]\ntable = "${lineOn('dm:low')}"\n`);
    await ok('suspend low');
    await reload(THREADS);
    expect(log.lines).toContain(
      `the device is no longer in the config file, but cannot be stopped: ${isHeld}`,
    );
    await ok('resume low');
    await reload(THREADS);
    expect(await ok('ls')).not.toContain('gone');
  });

  it('and is a mirror is changed when its leg there has failed', async () => {
    await start(THREADS);
    fill('a', 'b', 'c');
    await ok('create low --table', lineOn(path('a')));
    await ok('create top --mirror dm:low b --log core --assume-clean');
    await ok('suspend low');
    await refused(5, isHeld, 'leg add top c');
    await refused(5, isHeld, 'leg remove top b');
    await ok('leg fail top dm:low');
    await ok('leg add top c');
    await until(async () => (await status('top')).legs[2]?.state === 'in-sync', 'top');
  });

  it('keeps the table that was loaded for it when it is to become a leg', async () => {
    await start(THREADS);
    fill('a', 'b', 'c');
    await ok('create x --table', lineOn(path('a')));
    await ok('create y --table', lineOn(path('b')));
    await ok('reload y --table', lineOn(path('c')));
    const make = 'create u --mirror dm:x dm:y --log core';
    // With threads it changes them when it becomes a leg.
    const { code, stderr } = await dmio(make);
    if (code === 0) return;
    expect(stderr).toContain(
      'To activate the table, run: dmio resume y. To discard it, run: dmio clear y',
    );
    await ok('resume y');
    expect(await ok('deps y')).toContain(path('c'));
    await ok(make);
  });
});
