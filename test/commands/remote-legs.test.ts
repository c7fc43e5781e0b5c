// Legs that other servers serve, which die, stand still, change and come back: what an operator and a client see of it.
// What a connection does then is test/unit/remote's.
import { copyFileSync, existsSync, readFileSync, renameSync, truncateSync } from 'node:fs';

import { Prng } from '../../core/base/prng.ts';
import type { StatsReport } from '../../core/control/status.ts';
import { nbdkit, SocketServer } from '../support/process/nbd-servers.ts';
import type { Ran } from '../support/process/run.ts';
import { TagBook, TaggedWriter } from '../support/nbd/tagged-writer.ts';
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
  states,
  examine,
  until,
  io,
  ioErrors,
  write,
  expectByte,
  blank,
  dataOf,
} from '../support/daemon/in-process.ts';

/** Its legs come back when the test says so. */
const BY_HAND = 'engine = "auto"\nauto-re-add = false\n';
/** Of the data; an export cannot be made longer, and has room behind for the mirror's metadata. */
const SIZE = 8 * MIB;
const servers: SocketServer[] = [];

afterEach(async () => {
  for (const server of servers.splice(0)) await server.kill();
});

/** A server of NAME.img, which it makes where there is none. */
async function serve(name = 'far', bytes = SIZE + MIB): Promise<SocketServer> {
  if (!existsSync(`${name}.img`)) blank(`${name}.img`, bytes);
  const server = nbdkit(path('.'), name, 'file', path(`${name}.img`));
  servers.push(server);
  return server.start();
}

/** What is sent to a server that is gone waits for the time-out, which must not pass while the machine stalls. */
const uri = (name = 'far', more = ''): string =>
  `nbd+unix:///?socket=${path(`${name}.sock`)}&timeout=3${more}`;

async function create(...more: readonly string[]): Promise<void> {
  await ok('create data --size 8M --region-size 64K --mirror a.img', uri(), ...more);
  await inSync();
}

/** As soon as its server has closed what there was, and all requests there have ended. */
async function answerToReadd(...words: readonly string[]): Promise<Ran> {
  for (;;) {
    const ran = await dmio('leg re-add data', ...words);
    if (!/has not closed|Try again later/.test(ran.stderr)) return ran;
  }
}

/** What it says. */
async function readd(...more: readonly string[]): Promise<string> {
  const ran = await answerToReadd('1', ...more);
  expect([ran.stderr, ran.code]).toEqual(['', 0]);
  return ran.stdout;
}

/** A mirror hears of a server when somebody asks for something. */
async function untilOut(): Promise<void> {
  while ((await status()).legs[1]?.state !== 'failed') await io('data', 'read -P 1 0 4k', 'flush');
}

async function expectEqual(): Promise<void> {
  await inSync();
  expect(await ok('scrub data')).toContain('no mismatches');
}

describe('a mirror of a file and an export', () => {
  it.each(['auto', 'node'])(
    'goes on without a server that dies, and takes it in again with a delta: engine %s',
    async (engine) => {
      await start(BY_HAND.replace('auto', engine));
      const server = await serve();
      await create();
      await write(1, 1, 7);
      const book = new TagBook(MIB);
      const client = await TaggedWriter.start(path('nbd.sock'), 'data', book, new Prng(1));
      await server.kill();
      await until(async () => (await status()).state === 'degraded');
      await server.start();
      await client.stop();
      expect(client.errors).toEqual(new Map());
      expect(await readd()).toMatch(/, [\d.]+ (KiB|MiB) to copy/);
      const { devices } = JSON.parse(await ok('stats data --json')) as StatsReport;
      expect(devices[0]?.legs[0]?.io.read.bytes).toBeLessThan(SIZE / 2);
      await expectEqual();
      await stop();
      expect(book.wrongIn(dataOf('far.img', MIB))).toEqual([]);
    },
  );

  it('lets go of a server that stands still within its time-out, and refuses it until it is fenced', async () => {
    await start(BY_HAND);
    const server = await serve();
    await create();
    server.signal('SIGSTOP');
    await io('data', 'write -P 1 0 64k');
    expect(await states()).toEqual(['a.img in-sync', expect.stringContaining('failed')]);
    await refused(5, 'its server has not closed', 'leg re-add data 1');
    server.signal('SIGCONT');
    await readd();
    await expectEqual();
  });

  it.each<[string, string, string, () => void]>([
    ['nothing', 'native', '&connections=1', () => blank('far.img', SIZE + MIB)],
    ['nothing', 'core', '&connections=1', () => blank('far.img', SIZE + MIB)],
    ['an older image', 'native', '&connections=4', () => copyFileSync('old.img', 'far.img')],
  ])(
    'reads no byte of a server that comes back with %s, and copies it whole: --log %s',
    async (_, type, connections, change) => {
      await start(BY_HAND);
      const server = await serve();
      await ok('create data --size 8M --mirror a.img', uri('far', connections), '--log', type);
      await inSync();
      copyFileSync('far.img', 'old.img');
      await write(1, 0, 8);
      await server.kill();
      change();
      await server.start();
      for (let i = 0; i < 4; i += 1) await expectByte(1, 0, 8);
      await untilOut();
      expect(await readd()).toContain('8 MiB to copy');
      await expectEqual();
    },
  );

  it('does not overwrite the leg of another mirror, with which its server comes back, without a word', async () => {
    await start(BY_HAND);
    const server = await serve();
    await ok('create other --size 8M --mirror near.img others.img');
    await ok('remove other');
    await create();
    await write(1, 0, 1);
    await server.kill();
    copyFileSync('others.img', 'far.img');
    await server.start();
    await untilOut();
    const ran = await answerToReadd('1');
    expect(ran.stderr).toMatch(/belongs to mirror other .*use --force$/m);
    await readd('--force');
    await expectEqual();
  });

  it('lacks all of an export that was shorter for a while, and grows with one that is longer', async () => {
    await start(BY_HAND);
    const server = await serve();
    await create('--log', 'core');
    await write(1, 0, 8);
    await server.kill();
    truncateSync('far.img', 4 * MIB);
    await server.start();
    await untilOut();
    await server.kill();
    truncateSync('far.img', 2 * SIZE);
    await server.start();
    expect(await readd()).toContain('8 MiB to copy');
    await expectEqual();
    truncateSync('a.img', 2 * SIZE);
    // It learns of that by new connections.
    while ((await dmio('resize data')).code !== 0);
    await until(async () => (await status()).sizeBytes === 2 * SIZE);
    await write(2, 15, 1);
    await expectEqual();
  });
});

describe('an export', () => {
  it('is known by what it is, in whatever words it is named, and wherever its server has moved', async () => {
    await start(BY_HAND);
    const server = await serve();
    await refused(
      1,
      'are the same export',
      'create data --mirror',
      uri(),
      uri('far', '&connections=2'),
    );
    await create();
    const other = uri().replace('///', '///b');
    await refused(5, 'is another path to leg', 'leg add data', other, '--force');

    await ok('leg fail data 1');
    await server.kill();
    renameSync('far.img', 'new.img');
    await serve('new');
    const moved = await answerToReadd(uri('new'), '--json');
    expect([moved.stderr, moved.code]).toEqual(['', 0]);
    expect(JSON.parse(moved.stdout)).toMatchObject({ leg: uri('new') });
    await expectEqual();
    await stop();
    expect(await examine(uri('new'))).toMatchObject({ superblock: { set: { name: 'data' } } });
  });

  it('that misses writes is not believed by another mirror that names it in other words', async () => {
    await start(BY_HAND);
    await serve();
    await create('--log', 'core');
    await ok('leg fail data 1');
    await write(1, 0, 1);
    await ok('remove data');
    const why = /was failed in device data.* and is missing writes that are on .*a\.img\./;
    const legs = [uri('far', '&connections=2'), 'new'];
    await refused(5, why, 'create next --size 8M --log core --mirror', ...legs);
  });

  it('full of holes is copied without them', async () => {
    await start(BY_HAND);
    blank('far.img', 8 * SIZE);
    await serve();
    await ok('create low --table', `0 ${(8 * SIZE) / 512} linear ${uri()} 0`);
    await io('low', 'write -P 1 20M 1M', 'flush');
    await ok('remove low');
    await ok('create data --log core --mirror', uri(), 'b.img', '--size', '64M');
    await inSync();
    const { devices } = JSON.parse(await ok('stats data --json')) as StatsReport;
    expect(devices[0]?.legs[0]?.io.read.bytes).toBeLessThanOrEqual(4 * MIB);
    expect(readFileSync('b.img').equals(readFileSync('far.img'))).toBe(true);
  });
});

describe('a linear device on an export', () => {
  const table = (name = 'far'): string => `0 ${SIZE / 512} linear ${uri(name)} 0`;

  it('has failed while its server is gone, says why, and serves again', async () => {
    await start(BY_HAND);
    const server = await serve();
    await ok('create lin --table', table());
    await server.kill();
    // It is given up by then, or not yet.
    await until(
      async () => /: connection refused$/.test((await status('lin')).reason ?? ''),
      'lin',
    );
    expect(await ioErrors('lin', 'read -P 0 0 512')).toEqual(['read -P 0 0 512: 5']);
    await server.start();
    await until(async () => (await status('lin')).state === 'in-sync', 'lin');
    await io('lin', 'read -P 0 0 512');
  });

  it('whose last writes may be lost gets another table by force alone', async () => {
    await start(BY_HAND);
    const server = await serve();
    await serve('other');
    await ok('create lin --table', table());
    // The client itself sees to it that nobody flushes before.
    await io('lin', 'write -P 1 0 512').then(() => server.kill());
    await log.until('unflushed writes may be lost');
    await ok('reload lin --table', table('other'));
    await refused(1, 'the final flush or metadata update failed', 'resume lin');
    await ok('reload lin --force --table', table('other'));
    await ok('resume lin');
    await io('lin', 'read -P 0 0 512');
  });
});

describe('devices whose servers are up only after the daemon', () => {
  it('start when one leg is there, with what the config file says by then, and take the others in', async () => {
    const config = (more: string): string =>
      `re-add-delay = 0.1\n[device.far]\nlinear = "${uri('alone')}"\n${more}`;
    const all = [await serve('far'), await serve('other'), await serve('alone')] as const;
    await start(config(''));
    await ok('create data --size 8M --mirror', uri(), uri('other'));
    await ok('create top --table', '0 8192 linear dm:data 0');
    await inSync();
    await stop();
    for (const server of all) await server.kill();
    await start();
    for (const name of ['data', 'far', 'top']) expect((await status(name)).state).toBe('failed');
    await refused(1, /timed out: device data is failed: /, 'wait data --started --timeout 0.1');
    await reload(config('read-only = true\n'));
    await all[0].start();
    expect(await ok('wait data --started --timeout 60')).toMatch(/^data: degraded, event/);
    await Promise.all([all[1].start(), all[2].start()]);
    await ok('wait top --started --timeout 60');
    await ok('wait far --started --timeout 60');
    await inSync();
    expect(await ok('info far --json')).toContain('"readOnly":true');
    expect((await ok('events data')).match(/failed/g) ?? []).toHaveLength(1);
  });

  it('do not end a server that ends with its last client by looking whether it is there', async () => {
    const server = await serve();
    await start(BY_HAND);
    await ok('create lin --table', `0 ${SIZE / 512} linear ${uri()} 0`);
    await stop();
    await server.kill();
    await start();
    const args = ['--format=raw', `--socket=${path('far.sock')}`, path('far.img')];
    const once = new SocketServer(path('.'), path('far.sock'), 'qemu-nbd', ...args);
    servers.push(await once.start());
    await ok('wait lin --started --timeout 60');
    expect(existsSync(`/proc/${once.pid}/exe`)).toBe(true);
  });

  it('that are removed meanwhile stay away', async () => {
    const server = await serve();
    await start(BY_HAND);
    await ok('create lin --table', `0 ${SIZE / 512} linear ${uri()} 0`);
    await stop();
    await server.kill();
    await restart();
    await ok('remove lin');
    await server.start();
    await refused(4, 'device lin does not exist', 'wait lin --started --timeout 0.5');
  });
});

describe('a leg that reads slowly', () => {
  const reads = Array.from({ length: 1000 }, (_, i) => `read -P 0 ${i * 4}k 4k`);

  /** Reads that a leg has answered. */
  async function readsOf(leg: number): Promise<number> {
    const { devices } = JSON.parse(await ok('stats data --json')) as StatsReport;
    return devices[0]?.legs[leg]?.io.read.requests ?? NaN;
  }

  /** Its part of `reads`. */
  async function shareOf(leg: number): Promise<number> {
    const before = await readsOf(leg);
    await io('data', ...reads);
    return ((await readsOf(leg)) - before) / reads.length;
  }

  it.each(['first', 'last'])('is left alone by clients when it is named %s', async (place) => {
    blank('slow.img', SIZE);
    const file = ['--filter=delay', 'file', path('slow.img'), 'rdelay=20ms'];
    const server = nbdkit(path('.'), 'slow', ...file);
    servers.push(server);
    await server.start();
    await start(BY_HAND);
    const legs = place === 'first' ? [uri('slow'), 'a.img'] : ['a.img', uri('slow')];
    blank('a.img', SIZE);
    await ok('create data --log core --assume-clean --mirror', ...legs);
    const slow = legs.indexOf(uri('slow'));
    let share = await shareOf(slow);
    // Where the machine has stalled, the file was the slow one for a while.
    for (let again = 0; again < 3 && share >= 0.05; again += 1) share = await shareOf(slow);
    expect(share).toBeLessThan(0.05);
  });

  it('and stands still keeps no client waiting till it goes on', async () => {
    const server = await serve('far', SIZE);
    blank('a.img', SIZE);
    await start(BY_HAND);
    const far = `nbd+unix:///?socket=${path('far.sock')}&timeout=600`;
    await ok('create data --log core --assume-clean --mirror', far, 'a.img');
    server.signal('SIGSTOP');
    await io('data', ...reads.slice(0, 100));
    const { legs } = await status();
    server.signal('SIGCONT');
    expect(legs.map(({ state }) => state)).toEqual(['in-sync', 'in-sync']);
  });

  it('and keeps writers waiting is put out if the operator wants that, and comes back when it is quick', async () => {
    const server = await serve('far', SIZE + MIB);
    await start('re-add-delay = 0.1\n');
    await refused(
      2,
      'slow leg "eject=2/1": expected eject=',
      'create x --mirror a b --slow-leg eject=2/1',
    );
    const far = `nbd+unix:///?socket=${path('far.sock')}&timeout=600`;
    await ok('create data --size 8M --slow-leg eject=10/1 --mirror a.img', far);
    await inSync();
    await io('data', 'write -P 1 0 64k');
    server.signal('SIGSTOP');
    await io('data', 'write -P 2 0 64k');
    const [, out] = (await status()).legs;
    expect(out).toMatchObject({
      state: 'failed',
      cause: { code: 'ejected-as-slow' },
    });
    server.signal('SIGCONT');
    await expectEqual();
  });
});
