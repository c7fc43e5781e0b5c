// Tests `dmio scrub`, `resync`, `stats` and `events`. A scrub compares the
// legs (copies) of a mirror. The tests create mismatches by writing directly to the leg files.
//
// An event is an entry in the daemon's history of state changes, such as a leg failure.
import { writeFileSync } from 'node:fs';
import { randomBytes } from 'node:crypto';

import type {
  EventStatus,
  ResyncReport,
  ScrubReport,
  StatsReport,
} from '../../../core/control/status.ts';
import {
  DEVICE_BYTES,
  path,
  start,
  dmio,
  ok,
  expectPattern,
  expectRefused,
  waitForSync,
  status,
  write,
  createSparseFile,
  readLegData,
  overwrite,
  createLinear,
} from '../../support/daemon/in-process.ts';
import { expectError } from '../../support/daemon/command-error.ts';

/**
 * Scrubs the mirror "data" with the additional arguments `args`, and returns the result. Checks
 * that the scrub and `status --check` both exit with 13 if mismatches remain unrepaired, and with 0
 * otherwise. Also checks that the status shows this scrub.
 */
async function scrub(...args: readonly string[]): Promise<NonNullable<ScrubReport['scrub']>> {
  const { code, stdout } = await dmio('--json scrub data', ...args);
  const { scrub: result } = JSON.parse(stdout) as ScrubReport;
  if (result === null) throw new Error('the report has no scrub result');
  expect(code).toBe(result.mismatchedBytes > 0 ? 13 : 0);
  expect((await dmio('status --check')).code).toBe(code);
  const { atMs = null, mismatchedBytes } = (await status('data')).scrub ?? {};
  expect(Date.now() - (atMs ?? 0)).toBeLessThan(600_000);
  expect(mismatchedBytes).toBe(result.mismatchedBytes);
  return result;
}

/**
 * Starts a daemon with the 16 MiB mirror "data", which has no checksums and whose first 8 MiB are
 * filled with the byte 7. `legs` is a space-separated list of leg files, optionally followed by
 * options of `dmio create`.
 */
async function startMirror(legs: string): Promise<void> {
  await start();
  // Without checksums, a scrub can only compare the legs with each other.
  await ok(`create data --size 16M --mirror ${legs} --checksums off`);
  await write(7, 0, 8);
}

describe('scrub', () => {
  it('is refused while the device is suspended', async () => {
    await startMirror('a b');
    await ok('suspend data');
    await expectRefused(
      5,
      'cannot scrub data: it is suspended. To resume it, run: dmio resume data',
      'scrub data',
    );
    await ok('resume data');
    expect(await scrub()).toMatchObject({ state: 'done' });
  });

  it('reports the exact sectors and legs that differ, and repairs from the majority', async () => {
    await startMirror('a b c');
    expect(await scrub()).toMatchObject({ state: 'done', mismatchedSectors: 0, mismatches: [] });

    overwrite('b', 5000, 'x');
    overwrite('c', 10 * 512, 'y'.repeat(3 * 512));
    overwrite('a', 2 ** 24 - 1, 'z');
    const result = await scrub();
    expect(result).toMatchObject({ state: 'done', repair: 'checksums', mismatchedSectors: 5 });
    expect(result.mismatches).toEqual([
      // Each group lists the numbers of the legs that agree with each other.
      { sector: 9, sectors: 1, groups: [[0, 2], [1]], repaired: false },
      { sector: 10, sectors: 3, groups: [[0, 1], [2]], repaired: false },
      { sector: 32767, sectors: 1, groups: [[1, 2], [0]], repaired: false },
    ]);
    // Without checksums, a scrub without --repair changes no data, and its result appears in the status.
    expect(readLegData('b')[5000]).toBe('x'.charCodeAt(0));
    expect(await ok('status data')).toMatch(/scrub +done, 3 mismatches in 5 sectors/);

    expect(await scrub('--repair')).toMatchObject({ mismatchedSectors: 5, repairedSectors: 5 });
    expect(readLegData('a').equals(readLegData('b'))).toBe(true);
    expect(readLegData('a').equals(readLegData('c'))).toBe(true);
    expect(readLegData('a')[5000]).toBe(7);
    expect(await scrub()).toMatchObject({ mismatchedSectors: 0 });
  });

  it('does not guess which of two differing legs is correct, obeys --from, and refuses invalid requests', async () => {
    await startMirror('a b');
    expect(await ok('scrub data --repair')).toMatch(/^data: scrub done, no mismatches/);
    overwrite('b', 4096, 'x');
    const before = ['a', 'b'].map((leg) => readLegData(leg));
    const mismatchResult = await dmio('scrub data --repair');
    expect(mismatchResult.code).toBe(13);
    expect(await dmio('scrub data')).toEqual(mismatchResult);
    expect(mismatchResult.stdout).toMatch(
      /done, 1 mismatch in 1 sector, 1 sector not repaired: .*\n {2}sector 8 .* correct copy unknown\n/,
    );
    expect(mismatchResult.stderr).toMatch(
      /^dmio: data: the legs differ in 512 B, .*you trust, run: dmio scrub data --repair --from LEG\n$/,
    );
    const jsonResult = await dmio('scrub data --repair --json');
    expect(jsonResult.code).toBe(13);
    expect(JSON.parse(jsonResult.stderr)).toMatchObject({ error: { code: 'legs-differ' } });
    expect(JSON.parse(jsonResult.stdout)).toMatchObject({ scrub: { mismatchedSectors: 1 } });
    // Use Buffer.equals, because toEqual would compare 32 million elements one by one.
    expect(['a', 'b'].map((name, i) => before[i]?.equals(readLegData(name)))).toEqual([true, true]);

    // --from is obeyed even if it selects the corrupt leg.
    expect(await scrub('--repair', '--from', 'b')).toMatchObject({
      repair: 'from-leg',
      fromLeg: 1,
    });
    expect(readLegData('a')[4096]).toBe('x'.charCodeAt(0));
    expect(readLegData('a').equals(readLegData('b'))).toBe(true);

    await ok('leg fail data b');
    await expectRefused(5, /./, 'scrub data');
    await expectRefused(5, /./, 'scrub data --repair --from b');
    await expectError({ code: 'no-device' }, 'scrub none');
    await createLinear('z');
    await expectRefused(1, /./, 'scrub z');
    await expectError({ code: 'no-leg' }, 'scrub data --repair --from no-such-leg');
    await expectRefused(2, /./, 'scrub data --from a');
    await expectRefused(1, /./, 'scrub data --stop');
  });

  it('continues from the position at which it was stopped', async () => {
    await startMirror('a b');
    // At this rate the scrub would take about two minutes.
    await ok('resync data --min-rate 64K --max-rate 64K');
    overwrite('b', 0, 'x');
    await ok('scrub data --background');
    await expectRefused(
      5,
      'a scrub of data is already running. To stop it, run: dmio scrub data --stop',
      'scrub data',
    );
    await ok('scrub data --stop');
    const stopped = (await status('data')).scrub;
    expect(stopped?.state).toBe('stopped');
    expect(stopped?.doneBytes).toBeGreaterThan(0);
    expect(stopped?.doneBytes).toBeLessThan(2 ** 24);

    await ok('resync data --max-rate 0');
    const finished = await scrub();
    expect(finished).toMatchObject({ state: 'done', doneBytes: 2 ** 24, mismatchedSectors: 1 });
    const lines = (await ok('events data --json')).trim().split('\n');
    const events = lines.map((line) => JSON.parse(line) as EventStatus);
    const resumed = events.filter(
      ({ kind, details }) => kind === 'scrub-started' && details['firstRegion'] !== 0,
    );
    expect(resumed).toHaveLength(1);
  });
});

describe('resync', () => {
  it('can be paused and continued, and keeps its rate limits', async () => {
    await start();
    writeFileSync('a', randomBytes(DEVICE_BYTES));
    createSparseFile('b', DEVICE_BYTES);
    await ok('create data --mirror a b --from a');
    await ok('resync data --pause --max-rate 64MiB');
    const report = JSON.parse(await ok('--json resync data')) as ResyncReport;
    expect(report).toMatchObject({ name: 'data', maxBytesPerSecond: 64 * 2 ** 20 });
    await waitForSync();
    expect(readLegData('a').equals(readLegData('b'))).toBe(true);
    expect(await ok('resync data')).toMatch(/^data: in-sync, no resync is running /);
    await expectRefused(2, /./, 'resync data --min-rate 0');
    await ok('resync data --max-rate 1M --min-rate 1K');
    await ok('leg remove data b');
    await ok('leg add data b --force');
    await ok('resync data --pause');
    const pausedStatus = { paused: true, bytesPerSecond: null, etaSeconds: null };
    expect((await status('data')).resync).toMatchObject(pausedStatus);
    await expectRefused(2, /./, 'resync data --min-rate 1G --max-rate 1M');
  });
});

describe('counters and events', () => {
  it('report the hit rate of the checksum cache', async () => {
    await start();
    await ok('create data --size 16M --mirror a b --read-policy prefer=0');
    await write(7, 0, 8);
    for (let i = 0; i < 4; i += 1) await expectPattern(7, 0, 1);
    const { devices } = JSON.parse(await ok('--json stats data')) as StatsReport;
    expect(devices[0]?.checksumCache).toEqual({ hits: 3, misses: 1 });
    expect(await ok('stats')).toContain('checksum cache: 75% hits in 4 verified reads');
  });

  it('report the I/O of clients and legs, and the history of the device', async () => {
    await startMirror('a b');
    await ok('leg fail data b');
    const { devices } = JSON.parse(await ok('--json stats data')) as StatsReport;
    const [device] = devices;
    expect(device?.io.write).toMatchObject({ errors: 0, bytes: 8 * 2 ** 20 });
    expect(device?.io.write.p99Us).toBeGreaterThan(0);
    // The counters of the legs include the metadata.
    expect(device?.legs.map(({ io }) => Math.floor(io.write.bytes / 2 ** 20))).toEqual([8, 8]);
    expect(device?.io.flush.requests).toBeGreaterThan(0);
    expect(await ok('stats')).toMatch(/^data\n +op +requests/);

    const lines = (await ok('--json events')).trim().split('\n');
    const events = lines.map((line) => JSON.parse(line) as EventStatus);
    expect(events.map(({ seq }) => seq)).toEqual(events.map((_, i) => i + 1));
    expect(events.map(({ kind }) => kind)).toEqual(['device-created', 'leg-failed']);
    expect(events[1]).toMatchObject({ device: 'data', leg: path('b') });
    expect(await ok('events --after 1')).toMatch(/^\S+Z {2}data {2}leg .* failed manually\n$/);
    expect(await ok('top --count 1 --interval 0.2')).toMatch(/reads\/s/);
    await expectError({ code: 'no-device' }, 'stats none');
    await expectError({ code: 'no-device' }, 'events none');

    const followed = ok('events --follow data');
    await ok('remove data');
    expect(await followed).toMatch(/failed manually\n(.*\n)*.*device data was removed\n$/);
    expect(await ok('events data')).toBe(await followed);
  });
});
