// Tests remote legs, which are NBD exports that store a device's data, as seen by the operator and
// by clients. The servers are real nbdkit processes that are killed, stopped, given other contents
// and restarted. test/unit/remote covers the connection handling itself.
//
// A mirror is a RAID 1 device, and its legs are the copies of its data. A re-add returns a failed leg
// to the mirror. It starts a bitmap resync, which copies only the regions that the leg missed, or else
// a full resync. A `TaggedWriter` is a client that keeps writing, and its `WriteOracle` knows which
// contents each block may have.
import {
  copyFileSync,
  existsSync,
  readFileSync,
  renameSync,
  truncateSync,
  writeFileSync,
} from 'node:fs';

import { Prng } from '../../support/util/prng.ts';
import type { LegReport, StatsReport } from '../../../core/control/status.ts';
import { SUPERBLOCK_BYTES } from '../../../core/mirror/format/layout.ts';
import { decodeSuperblock } from '../../../core/mirror/format/superblock.ts';
import { isLegNotReady } from '../../support/process/leg-not-ready.ts';
import { createNbdkit, ServerProcess } from '../../support/process/nbd-servers.ts';
import type { RunResult } from '../../support/process/run.ts';
import { WriteOracle, TaggedWriter } from '../../support/nbd/tagged-writer.ts';
import {
  MIB,
  log,
  path,
  start,
  stop,
  restart,
  dmio,
  ok,
  expectRefused,
  waitForSync,
  status,
  legStates,
  examine,
  waitUntil,
  expectIo,
  runIo,
  write,
  expectPattern,
  createSparseFile,
  readLegData,
  exportUri,
  removeUnflushed,
} from '../../support/daemon/in-process.ts';
import { expectError } from '../../support/daemon/command-error.ts';

/** Disables the automatic re-add, so that the test decides when a leg returns. */
const MANUAL_READD_CONFIG = 'auto-re-add = false\n';
/**
 * Size of the mirror's data. An export cannot grow, so by default the exports are 1 MiB larger to
 * hold the metadata.
 */
const SIZE = 8 * MIB;
const servers: ServerProcess[] = [];

afterEach(async () => {
  for (const server of servers.splice(0)) await server.kill();
});

/**
 * Starts nbdkit on the file NAME.img and the socket NAME.sock. If the file does not exist, first
 * creates it with a size of `bytes`. The server is killed after the test.
 */
async function startServer(name = 'far', bytes = SIZE + MIB): Promise<ServerProcess> {
  if (!existsSync(`${name}.img`)) createSparseFile(`${name}.img`, bytes);
  const server = createNbdkit(path('.'), name, 'file', path(`${name}.img`));
  servers.push(server);
  return server.start();
}

/**
 * Returns the URI of the server `name`, with a timeout of 3 seconds and the query parameters
 * `extra`. Requests to a dead server wait for the timeout, so the timeout is short, but long enough
 * not to expire on a busy machine.
 */
const uri = (name = 'far', extra = ''): string =>
  `nbd+unix:///?socket=${path(`${name}.sock`)}&timeout=3${extra}`;

/** Creates the mirror "data" from a.img and the export "far", and waits until it is in sync. */
async function create(...extra: readonly string[]): Promise<void> {
  await ok('create data --size 8M --region-size 64K --mirror a.img', uri(), ...extra);
  await waitForSync();
}

/**
 * Runs `dmio --json leg re-add data` with `args`. Retries for as long as the daemon answers that
 * the leg is not ready, which means that the server has not closed the old connections or that
 * requests are still in flight. Returns the first other result, which may be a failure.
 */
async function retryReadd(...args: readonly string[]): Promise<RunResult> {
  for (;;) {
    const result = await dmio('--json leg re-add data', ...args);
    if (!isLegNotReady(result)) return result;
  }
}

/**
 * Re-adds leg 1 as soon as it is ready, checks that the command succeeds, and returns its JSON
 * report.
 */
async function readd(...extra: readonly string[]): Promise<LegReport> {
  const result = await retryReadd('1', ...extra);
  expect(result).toMatchObject({ code: 0, stderr: '' });
  return JSON.parse(result.stdout) as LegReport;
}

/**
 * Issues reads and flushes until leg 1 has failed, because a mirror notices a change of the server
 * only through a request. The first 4 KiB of the mirror must be filled with the byte 1.
 */
async function waitForLegFailure(): Promise<void> {
  while ((await status()).legs[1]?.state !== 'failed')
    await expectIo('data', 'read -P 1 0 4k', 'flush');
}

/**
 * Waits until the mirror is in sync, and checks that a scrub finds no difference between the legs.
 */
async function expectLegsEqual(): Promise<void> {
  await waitForSync();
  expect(await ok('scrub data')).toContain('no mismatches');
}

describe('a mirror of a file and an export', () => {
  it.each(['auto', 'node'])(
    'continues when the server dies, and re-adds the leg with a bitmap resync: engine %s',
    async (engine) => {
      await start(`engine = "${engine}"\n${MANUAL_READD_CONFIG}`);
      const server = await startServer();
      await create();
      await write(1, 1, 7);
      const oracle = new WriteOracle(MIB);
      const client = await TaggedWriter.start(path('nbd.sock'), 'data', oracle, new Prng(1));
      await server.kill();
      await waitUntil(async () => (await status()).state === 'degraded');
      await server.start();
      await client.stop();
      expect(client.errors).toEqual(new Map());
      expect((await readd()).outOfSyncBytes).toBeGreaterThan(0);
      const { devices } = JSON.parse(await ok('stats data --json')) as StatsReport;
      expect(devices[0]?.legs[0]?.io.read.bytes).toBeLessThan(SIZE / 2);
      await expectLegsEqual();
      await stop();
      expect(oracle.findViolations(readLegData('far.img', MIB))).toEqual([]);
    },
  );

  it('suspends with --noflush after a write, without waiting for a stalled server', async () => {
    await start(MANUAL_READD_CONFIG);
    const server = await startServer();
    await ok('create data --size 8M --leg-timeout 600 --mirror a.img', uri('far'));
    await waitForSync();
    await expectIo('data', 'write -P 1 0 64k');
    server.signal('SIGSTOP');
    await ok('suspend data --noflush');
    expect((await status()).state).toBe('suspended');
    server.signal('SIGCONT');
    await ok('resume data');
    await expectLegsEqual();
  });

  it('times out a stalled server, and refuses a re-add until the old connections are closed', async () => {
    await start(MANUAL_READD_CONFIG);
    const server = await startServer();
    await create();
    server.signal('SIGSTOP');
    await expectIo('data', 'write -P 1 0 64k');
    expect(await legStates()).toEqual(['a.img in-sync', expect.stringContaining('failed')]);
    await expectRefused(5, 'its server has not closed', 'leg re-add data 1');
    server.signal('SIGCONT');
    await readd();
    await expectLegsEqual();
  });

  it.each<[string, string, () => void]>([
    // Each row has a label, URI parameters, and a function that replaces the image.
    ['an empty image', '&connections=1', () => createSparseFile('far.img', SIZE + MIB)],
    ['an older image', '&connections=4', () => copyFileSync('old.img', 'far.img')],
  ])(
    'never reads from a server that returns with %s, and fully resyncs the leg',
    async (_, connections, change) => {
      await start(MANUAL_READD_CONFIG);
      const server = await startServer();
      await ok('create data --size 8M --mirror a.img', uri('far', connections));
      await waitForSync();
      copyFileSync('far.img', 'old.img');
      await write(1, 0, 8);
      await server.kill();
      change();
      await server.start();
      for (let i = 0; i < 4; i += 1) await expectPattern(1, 0, 8);
      await waitForLegFailure();
      expect((await readd()).outOfSyncBytes).toBe(8 * MIB);
      await expectLegsEqual();
    },
  );

  it.each([
    ['keeps the bitmap resync if the copy failed', ''],
    ['keeps the bitmap resync if the copy was acknowledged', ' && exit'],
  ])('after an interrupted re-add, %s', async (_, acknowledge) => {
    const server = await startServer();
    await start(MANUAL_READD_CONFIG);
    await ok('create data --size 8M --region-size 1M --mirror a.img', uri('far'));
    await waitForSync();
    await write(1, 0, 2);
    // Restart, so that the region is clean and its checksum is on the export.
    await restart();
    // A read waits for the first superblock update. A leg that gets data without it needs a full resync.
    await expectPattern(1, 0, 1);
    await ok('leg fail data 1');
    await expectIo('data', 'write -P 2 0 4k');
    await server.kill();
    // This server fails writes, but data stays visible as it can in a page cache. Metadata writes
    // wait for the first data, so that they do not fail the leg before the resync has written.
    const writeData = 'dd of=far.img bs=1M seek=$4 oflag=seek_bytes conv=notrunc && touch copied';
    const awaitData = 'cat >/dev/null; until [ -e copied ]; do sleep 0.05; done';
    const faulty = createNbdkit(
      path('.'),
      'far',
      ...['eval', 'thread_model=echo parallel', `get_size=echo ${SIZE + MIB}`, 'flush=true'],
      'pread=dd if=far.img skip=$4 count=$3 iflag=skip_bytes,count_bytes',
      `pwrite=if [ $4 -lt ${SIZE} ]; then ${writeData}${acknowledge}; else ${awaitData}; fi; echo EIO >&2; exit 1`,
    );
    servers.push(await faulty.start());
    await retryReadd('1');
    expect((await status()).legs[1]?.state).toBe('failed');
    expect(readFileSync('far.img')[0]).toBe(2);
    await faulty.kill();
    // On a busy machine, the timer has cleaned the bitmap by now. A leg that has since acknowledged data
    // without storing a superblock may then get a full resync (invariant D1).
    const { clearedGeneration = 0 } = (await examine('a.img')).superblock ?? {};
    const { generation = Infinity } = (await examine('far.img')).superblock ?? {};
    const mayBeTooOld = acknowledge !== '' && clearedGeneration > generation;
    await server.start();
    const { outOfSyncBytes } = await readd();
    expect(await ok('events --json')).not.toContain('"leg-modified"');
    expect(mayBeTooOld ? [false, true] : [false]).toContain(outOfSyncBytes === SIZE);
    await expectLegsEqual();
  });

  it('warns that the mirror on an export may be running, if the server cannot tell', async () => {
    await start(MANUAL_READD_CONFIG);
    await ok('create other --size 8M --mirror near.img others.img');
    await expectIo('other', 'write -P 1 0 4k');
    await startServer();
    copyFileSync('others.img', 'far.img');
    await expectRefused(5, 'may be running on another host', 'create new --mirror', uri());
  });

  it('repairs a returning export that has a bad sector at its start', async () => {
    await start(MANUAL_READD_CONFIG);
    createSparseFile('far.img', SIZE + MIB);
    const [image, bad] = [path('far.img'), path('bad')];
    const script = [
      `get_size=stat -c %s ${image}`,
      `pread=[ $4 != 0 -o ! -e ${bad} ] && dd if=${image} skip=$4 count=$3 bs=1M iflag=skip_bytes,count_bytes status=none`,
      `pwrite=[ $4 != 0 ] || rm -f ${bad}; dd of=${image} seek=$4 bs=1M oflag=seek_bytes conv=notrunc status=none`,
      'flush=true',
    ];
    servers.push(await createNbdkit(path('.'), 'far', 'eval', ...script).start());
    await ok(
      'create data --size 8M --assume-clean --mirror a.img',
      `${uri().split('&')[0]}&timeout=200`,
    );
    await write(1, 0, 1);
    // The restart leaves the region clean, so that the re-add has checksums to verify.
    await stop();
    await start(MANUAL_READD_CONFIG);
    await ok('leg fail data 1');
    await stop();
    writeFileSync(bad, '');
    await start(MANUAL_READD_CONFIG);
    await readd();
    await expectLegsEqual();
    expect(existsSync(bad)).toBe(false);
  });

  it('requires --force to overwrite an export that now holds an outdated leg of another mirror', async () => {
    await start(MANUAL_READD_CONFIG);
    const server = await startServer();
    await ok('create other --size 8M --mirror near.img others.img');
    await ok('leg fail other others.img');
    await ok('remove other');
    await create();
    await write(1, 0, 1);
    await server.kill();
    copyFileSync('others.img', 'far.img');
    await server.start();
    await waitForLegFailure();
    const result = await retryReadd('1');
    expect(result.stderr).toMatch(/belongs to mirror other .*use --force"/);
    await readd('--force');
    await expectLegsEqual();
  });

  it('fully resyncs an export that was temporarily smaller, and grows with a larger export', async () => {
    await start(MANUAL_READD_CONFIG);
    const server = await startServer();
    await create();
    await write(1, 0, 8);
    await server.kill();
    truncateSync('far.img', 4 * MIB);
    await server.start();
    await waitForLegFailure();
    await server.kill();
    truncateSync('far.img', 2 * SIZE + MIB);
    await server.start();
    // The superblock is gone, so nothing identifies the data that is left.
    expect((await readd('--force')).outOfSyncBytes).toBe(8 * MIB);
    await expectLegsEqual();
    // Retry, because the daemon learns the new size only from new connections.
    while ((await dmio(`resize data ${2 * SIZE}`)).code !== 0);
    await waitUntil(async () => (await status()).sizeBytes === 2 * SIZE);
    await write(2, 15, 1);
    await expectLegsEqual();
  });
});

describe('an export', () => {
  it('is recognized under a different URI, and after its server has moved', async () => {
    await start(MANUAL_READD_CONFIG);
    const server = await startServer();
    await expectRefused(
      1,
      'are the same export',
      'create data --mirror',
      uri(),
      uri('far', '&connections=2'),
    );
    await create();
    const other = uri().replace('///', '///b');
    await expectRefused(5, 'is another path to leg', 'leg add data', other, '--force');

    await ok('leg fail data 1');
    await server.kill();
    renameSync('far.img', 'new.img');
    await startServer('new');
    const moved = await retryReadd(uri('new'));
    expect(moved).toMatchObject({ code: 0, stderr: '' });
    expect(JSON.parse(moved.stdout)).toMatchObject({ leg: uri('new') });
    await expectLegsEqual();
    await stop();
    expect(await examine(uri('new'))).toMatchObject({ superblock: { set: { name: 'data' } } });
  });

  it('that is sparse is resynced without reading its holes', async () => {
    await start(MANUAL_READD_CONFIG);
    createSparseFile('far.img', 8 * SIZE);
    await startServer();
    await ok('create low --linear', uri());
    await expectIo('low', 'write -P 1 20M 1M', 'flush');
    await ok('remove low');
    await ok('create data --mirror', uri(), 'b.img', '--from', uri());
    await waitForSync();
    const { devices } = JSON.parse(await ok('stats data --json')) as StatsReport;
    expect(devices[0]?.legs[0]?.io.read.bytes).toBeLessThanOrEqual(4 * MIB);
    expect(readLegData('b.img', 7 * SIZE).equals(readLegData('far.img', 7 * SIZE))).toBe(true);
  });
});

describe('a linear device on an export', () => {
  it('is failed with a reason while its server is down, and recovers afterwards', async () => {
    await start(MANUAL_READD_CONFIG);
    const server = await startServer();
    await ok('create lin --linear', uri());
    await server.kill();
    // Wait, because the daemon may still be trying to reconnect before it reports the device as
    // failed.
    await waitUntil(
      async () => (await status('lin')).reason?.includes(': connection refused. ') === true,
    );
    expect(await runIo('lin', 'read -P 0 0 512')).toEqual(['read -P 0 0 512: 5']);
    await server.start();
    await waitUntil(async () => (await status('lin')).state === 'in-sync');
    await expectIo('lin', 'read -P 0 0 512');
  });

  it('is removed with an error if its last writes may be lost', async () => {
    await start(MANUAL_READD_CONFIG);
    const server = await startServer();
    await ok('create lin --linear', uri());
    // The client sends no flush, so the write is still unflushed when the server dies.
    await expectIo('lin', 'write -P 1 0 512').then(() => server.kill());
    await log.waitFor('unflushed writes may be lost');
    await removeUnflushed('lin');
  });
});

describe('devices whose servers start after the daemon', () => {
  it('start once one leg is available, and re-add the other legs', async () => {
    const all = [
      await startServer('far'),
      await startServer('other'),
      await startServer('alone'),
    ] as const;
    await start('re-add-delay = 0.1\n');
    await ok('create far --linear', uri('alone'));
    await ok('create data --size 8M --mirror', uri(), uri('other'));
    await ok('create top --linear', exportUri('data'));
    await waitForSync();
    await stop();
    for (const server of all) await server.kill();
    await start();
    for (const name of ['data', 'far', 'top']) expect((await status(name)).state).toBe('failed');
    await expectRefused(
      1,
      /timed out: device data is failed: /,
      'wait data --started --timeout 0.1',
    );
    await all[0].start();
    expect(await ok('wait data --started --timeout 60')).toMatch(/^data: degraded/);
    await Promise.all([all[1].start(), all[2].start()]);
    await ok('wait top --started --timeout 60');
    await ok('wait far --started --timeout 60');
    await waitForSync();
    expect((await ok('events data')).match(/failed/g) ?? []).toHaveLength(1);
  });

  it('do not probe their server with a connection that would make a one-shot server exit', async () => {
    const server = await startServer();
    await start(MANUAL_READD_CONFIG);
    await ok('create lin --linear', uri());
    await stop();
    await server.kill();
    await start();
    // Without --persistent, qemu-nbd exits when its last client disconnects.
    const args = ['--format=raw', `--socket=${path('far.sock')}`, path('far.img')];
    const oneShotServer = new ServerProcess(path('.'), path('far.sock'), 'qemu-nbd', ...args);
    servers.push(await oneShotServer.start());
    await ok('wait lin --started --timeout 60');
    expect(existsSync(`/proc/${oneShotServer.pid}/exe`)).toBe(true);
  });

  it('do not start if they were removed in the meantime', async () => {
    const server = await startServer();
    await start(MANUAL_READD_CONFIG);
    await ok('create lin --linear', uri());
    await stop();
    await server.kill();
    await restart();
    await ok('remove lin');
    await server.start();
    await expectError({ code: 'no-device' }, 'wait lin --started --timeout 0.5');
  });
});

describe('a slow leg', () => {
  const reads = Array.from({ length: 1000 }, (_, i) => `read -P 0 ${i * 4}k 4k`);

  /** Returns the number of reads that a leg has completed. */
  async function countReads(leg: number): Promise<number> {
    const { devices } = JSON.parse(await ok('stats data --json')) as StatsReport;
    return devices[0]?.legs[leg]?.io.read.requests ?? NaN;
  }

  /**
   * Runs the 1000 reads in `reads`, and returns the fraction of them that the leg with the number
   * `leg` served.
   */
  async function measureReadShare(leg: number): Promise<number> {
    const before = await countReads(leg);
    await expectIo('data', ...reads);
    return ((await countReads(leg)) - before) / reads.length;
  }

  it.each(['first', 'last'])(
    'is avoided for client reads when it is specified %s',
    async (position) => {
      createSparseFile('slow.img', SIZE + MIB);
      const file = ['--filter=delay', 'file', path('slow.img'), 'rdelay=20ms'];
      const server = createNbdkit(path('.'), 'slow', ...file);
      servers.push(server);
      await server.start();
      await start(MANUAL_READD_CONFIG);
      const legs = position === 'first' ? [uri('slow'), 'a.img'] : ['a.img', uri('slow')];
      createSparseFile('a.img', SIZE);
      await ok('create data --assume-clean --mirror', ...legs);
      const slow = legs.indexOf(uri('slow'));
      let share = await measureReadShare(slow);
      // Retry, because a stall of the machine can make the local file look like the slow leg for a
      // while.
      for (let attempt = 0; attempt < 3 && share >= 0.05; attempt += 1)
        share = await measureReadShare(slow);
      expect(share).toBeLessThan(0.05);
    },
  );

  it('does not delay client reads if its server stalls', async () => {
    const server = await startServer();
    await start(MANUAL_READD_CONFIG);
    const remoteUri = `nbd+unix:///?socket=${path('far.sock')}&timeout=600`;
    await ok('create data --size 8M --mirror', remoteUri, 'a.img');
    await expectIo('data', 'write -P 0 0 1M');
    // After the restart, the reads have to load their checksums from the legs.
    await stop();
    await start(MANUAL_READD_CONFIG);
    // Reads wait for the first superblock update, which needs both legs.
    await expectIo('data', 'flush');
    server.signal('SIGSTOP');
    await expectIo('data', ...reads.slice(0, 100));
    const { legs } = await status();
    server.signal('SIGCONT');
    expect(legs.map(({ state }) => state)).toEqual(['in-sync', 'in-sync']);
  });
});

it.each([
  ['empty', true],
  ['written', false],
])('knows at creation whether %s exports hold only zeros', async (content, zeroed) => {
  createSparseFile('far.img', SIZE + MIB);
  if (content === 'written')
    writeFileSync(path('far.img'), Buffer.alloc(MIB).fill(1, MIB - 1), { flag: 'r+' });
  await Promise.all([startServer('near'), startServer('far')]);
  await start(MANUAL_READD_CONFIG);
  await ok('create data --size 8M --assume-clean --force --mirror', uri('near'), uri('far'));
  const leg = readFileSync(path('near.img'));
  expect(decodeSuperblock(leg, leg.length - 2 * SUPERBLOCK_BYTES, leg.length / 512)).toMatchObject({
    superblock: { zeroed },
  });
});
