// What the state directory knows of a mirror with the core log outlives its name: a leg that misses writes is
// not served, nor copied over the good one, by whatever way another device is made of the legs.
import { readdirSync, readFileSync, rmdirSync, writeFileSync } from 'node:fs';
import {
  MIB,
  path,
  start,
  stop,
  reload,
  ok,
  refused,
  inSync,
  io,
  status,
  states,
  write,
  expectByte,
  blank,
  blockRecord,
  restart,
} from '../support/daemon/in-process.ts';

const device = (name: string, legs: string, more = ''): string =>
  `[device.${name}]\nmirror = ${legs}\nlog = "core"\n${more}`;

/** The device data of the config file, on a and b in sync. */
async function begin(): Promise<void> {
  for (const leg of ['a', 'b', 'x', 'y']) blank(leg, 4 * MIB);
  await start(device('data', '["a", "b"]'));
  await write(0x11, 0, 4);
  await inSync();
}

/** The same, whose leg a has missed a write. */
async function beginWithStale(): Promise<void> {
  await begin();
  await ok('leg fail data a');
  await write(0x22, 0, 4);
}

function expectGood(leg: string): void {
  expect(readFileSync(leg).equals(Buffer.alloc(4 * MIB, 0x22))).toBe(true);
}

describe('a device of the config file whose first leg is stale', () => {
  it('is not started from that leg by another name, assume-clean or not', async () => {
    await beginWithStale();
    const why = /leg .*\/a was failed in device data and is missing writes .*Specify .*\/b first/;
    for (const more of ['', 'assume-clean = true\n']) {
      await reload(device('vol', '["a", "b"]', more));
      expect((await status('vol')).reason).toMatch(why);
      await reload('');
    }
    await reload(device('vol', '["b", "a"]', 'assume-clean = true\n'));
    expect((await status('vol')).reason).toMatch(
      /\/a was failed in device data .*Do not use --assume-clean/,
    );
    await refused(5, why, 'create vol2 --log core --mirror a x');
    await refused(5, why, 'create vol2 --log native --mirror a x');
    expectGood('b');

    // The good leg first: from now on the old name knows nothing of them.
    await reload('');
    await reload(device('vol', '["b", "a"]'));
    await inSync('vol');
    expectGood('a');
    await ok('leg fail vol a');
    await reload(device('data', '["a", "b"]'));
    expect((await status()).reason).toMatch(/leg .*\/a was failed in device vol/);
  });

  it('is as it was when the file brings it back after `remove`', async () => {
    await beginWithStale();
    expect(await ok('remove data')).toContain('will return at the next restart or reload');
    expect(await ok('status --json')).toContain('"devices":[]');
    await restart();
    expect(await states()).toEqual(['a stale', 'b in-sync']);
    await expectByte(0x22, 0, 4);
  });

  it('keeps its record when another of its name is refused', async () => {
    await beginWithStale();
    await reload('');
    const make = 'create data --log core --mirror x y';
    await refused(
      5,
      /device data, .* only evidence that .*\/a was failed .*To discard it, use --force/,
      make,
    );
    const inTheWay = await blockRecord('data');
    await refused(1, /cannot write the device record of data/, make, '--force');
    rmdirSync(inTheWay);
    await reload(device('data', '["a", "b"]'));
    expect(await states()).toEqual(['a stale', 'b in-sync']);
    await expectByte(0x22, 0, 4);
    await reload('');
    await ok(make, '--force');
  });

  it('is known to be so when `dmio remove` has taken away the device that knew it', async () => {
    await beginWithStale();
    await reload('');
    await reload(device('vol', '["b", "a"]'));
    await inSync('vol');
    await ok('remove vol');
    for (const name of ['vol', 'other']) {
      await ok(`create ${name} --log core --mirror b a`);
      await inSync(name);
      await ok('leg fail', name, 'b');
      expect(await ok('remove', name)).toMatch(/source \(first\) leg of a new mirror: .*\/b/);
      await reload(device('vol', '["b", "a"]'));
      const { state, reason, legs } = await status('vol');
      if (name === 'vol') {
        expect(legs.map((leg) => leg.state)).toEqual(['stale', 'in-sync']);
        await ok('leg re-add vol b');
        await inSync('vol');
        await ok('remove vol');
      } else {
        expect([state, reason]).toEqual([
          'failed',
          expect.stringMatching(/b was failed in device other .*Specify .*a first/),
        ]);
      }
    }
  });
});

describe('a device of the config file that has given up the first leg there', () => {
  const ways = [
    ['remove', 'data', 'a'],
    ['replace', 'data', 'a', 'x'],
  ];
  const why = /leg .*\/a was not a leg of device data and is missing writes .*Specify .*\/b first/;
  const giveUp = async (way: readonly string[]): Promise<void> => {
    await ok('leg', ...way);
    // A mirror of one leg is degraded.
    if (way[0] === 'replace') await inSync();
  };

  it.each(ways)('is not made anew of that leg after `remove`: leg %s', async (...way) => {
    await begin();
    await giveUp(way);
    await write(0x22, 0, 4);
    await ok('remove data');
    await reload(device('data', '["a", "b"]'));
    expect(await states()).toEqual(
      way[0] === 'remove' ? ['b in-sync'] : ['b in-sync', 'x in-sync'],
    );
    await expectByte(0x22, 0, 4);
    await ok('remove data');
    expectGood('b');
  });

  it('is not started from that leg by another name, over the only one that has its data', async () => {
    await begin();
    await giveUp(['remove', 'data', 'a']);
    await write(0x22, 0, 4);
    for (const more of ['', 'assume-clean = true\n']) {
      await reload(device('web', '["a", "b"]', more));
      expect((await status('web')).reason).toMatch(why);
      await reload('');
    }
    const make = 'create vol --log core --mirror a b';
    await refused(5, why, make);
    expectGood('b');
    await ok(make, '--force');
  });

  it('is not copied from that leg over the only one of a device that was removed', async () => {
    await begin();
    await reload('');
    await ok('create vol --log core --mirror b a');
    await inSync('vol');
    await ok('leg remove vol a');
    await io('vol', 'write -P 34 0 4M', 'flush');
    await reload(device('web', '["a", "b"]'));
    await ok('remove vol');
    await restart();
    expect((await status('web')).reason).toMatch(/\/a was not a leg of device vol .*\/b first/);
    expectGood('b');
  });

  it('does not serve what its first legs had when all have been replaced', async () => {
    await begin();
    await giveUp(['replace', 'data', 'a', 'x']);
    await giveUp(['replace', 'data', 'b', 'y']);
    await write(0x22, 0, 4);
    for (let times = 0; times < 2; times += 1) {
      await ok('remove data');
      await reload(device('data', '["a", "b"]'));
      expect(await states()).toEqual(['x in-sync', 'y in-sync']);
      await expectByte(0x22, 0, 4);
    }
  });

  it('is itself again when it has that leg once more, also after a restart', async () => {
    await begin();
    await giveUp(['remove', 'data', 'a']);
    await ok('leg add data a');
    await inSync();
    await restart();
    expect(await states()).toEqual(['b in-sync', 'a in-sync']);
    await stop();
  });

  it('lets another have a leg, where the rest of its own keep what it holds', async () => {
    await begin();
    await reload(device('web', '["x", "b"]'));
    expect((await status('web')).state).not.toBe('failed');
  });

  it('is renamed, or made of other legs, where nothing is lost by it', async () => {
    await begin();
    await reload(device('web', '["b", "a"]'));
    expect((await status('web')).state).not.toBe('failed');
    await inSync('web');
    await reload(device('web', '["x", "y"]'));
    await ok('remove web --force');
    await reload(device('web', '["x", "y"]'));
    expect((await status('web')).legs.map(({ leg }) => leg)).toEqual([path('x'), path('y')]);
  });
});

it('of removed devices a hundred are remembered, the last ones', async () => {
  for (const leg of ['a', 'b', 'x', 'y']) blank(leg, 4 * MIB);
  await start();
  await ok('create data --log core --assume-clean --mirror a b');
  await ok('leg fail data b');
  await ok('remove data');
  const record = readFileSync('state/devices/-1 data.json', 'utf8');
  for (let n = 2; n <= 100; n += 1) {
    writeFileSync(`state/devices/-${n} data.json`, record.replace('"-1 data"', `"-${n} data"`));
  }
  await ok('create vol --log core --assume-clean --mirror x y');
  await ok('leg fail vol y');
  await ok('remove vol');
  const records = readdirSync('state/devices');
  expect(records).toHaveLength(100);
  expect(records).toContain('-101 vol.json');
  expect(records).not.toContain('-1 data.json');
});
