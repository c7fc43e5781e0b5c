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
  expectRefused,
  waitForSync,
  expectIo,
  status,
  legStates,
  write,
  expectPattern,
  createSparseFile,
  blockRecordWrites,
  restart,
} from '../support/daemon/in-process.ts';

const deviceConfig = (name: string, legs: string, extraConfig = ''): string =>
  `[device.${name}]\nmirror = ${legs}\nlog = "core"\n${extraConfig}`;

/** The device data of the config file, on a and b in sync. */
async function startInSync(): Promise<void> {
  for (const leg of ['a', 'b', 'x', 'y']) createSparseFile(leg, 4 * MIB);
  await start(deviceConfig('data', '["a", "b"]'));
  await write(0x11, 0, 4);
  await waitForSync();
}

/** The same, whose leg a has missed a write. */
async function startWithStaleLeg(): Promise<void> {
  await startInSync();
  await ok('leg fail data a');
  await write(0x22, 0, 4);
}

function expectLatestData(leg: string): void {
  expect(readFileSync(leg).equals(Buffer.alloc(4 * MIB, 0x22))).toBe(true);
}

describe('a device of the config file whose first leg is stale', () => {
  it('is not started from that leg by another name, assume-clean or not', async () => {
    await startWithStaleLeg();
    const message =
      /leg .*\/a was failed in device data and is missing writes .*Specify .*\/b first/;
    for (const extraConfig of ['', 'assume-clean = true\n']) {
      await reload(deviceConfig('vol', '["a", "b"]', extraConfig));
      expect((await status('vol')).reason).toMatch(message);
      await reload('');
    }
    await reload(deviceConfig('vol', '["b", "a"]', 'assume-clean = true\n'));
    expect((await status('vol')).reason).toMatch(
      /\/a was failed in device data .*Do not use --assume-clean/,
    );
    await expectRefused(5, message, 'create vol2 --log core --mirror a x');
    await expectRefused(5, message, 'create vol2 --log native --mirror a x');
    expectLatestData('b');

    // The good leg first: from now on the old name knows nothing of them.
    await reload('');
    await reload(deviceConfig('vol', '["b", "a"]'));
    await waitForSync('vol');
    expectLatestData('a');
    await ok('leg fail vol a');
    await reload(deviceConfig('data', '["a", "b"]'));
    expect((await status()).reason).toMatch(/leg .*\/a was failed in device vol/);
  });

  it('is as it was when the file brings it back after `remove`', async () => {
    await startWithStaleLeg();
    expect(await ok('remove data')).toContain('will return at the next restart or reload');
    expect(await ok('status --json')).toContain('"devices":[]');
    await restart();
    expect(await legStates()).toEqual(['a stale', 'b in-sync']);
    await expectPattern(0x22, 0, 4);
  });

  it('keeps its record when another of its name is refused', async () => {
    await startWithStaleLeg();
    await reload('');
    const createCommand = 'create data --log core --mirror x y';
    await expectRefused(
      5,
      /device data, .* only evidence that .*\/a was failed .*To discard it, use --force/,
      createCommand,
    );
    const blockingDir = await blockRecordWrites('data');
    await expectRefused(1, /cannot write the device record of data/, createCommand, '--force');
    rmdirSync(blockingDir);
    await reload(deviceConfig('data', '["a", "b"]'));
    expect(await legStates()).toEqual(['a stale', 'b in-sync']);
    await expectPattern(0x22, 0, 4);
    await reload('');
    await ok(createCommand, '--force');
  });

  it('is known to be so when `dmio remove` has taken away the device that knew it', async () => {
    await startWithStaleLeg();
    await reload('');
    await reload(deviceConfig('vol', '["b", "a"]'));
    await waitForSync('vol');
    await ok('remove vol');
    for (const name of ['vol', 'other']) {
      await ok(`create ${name} --log core --mirror b a`);
      await waitForSync(name);
      await ok('leg fail', name, 'b');
      expect(await ok('remove', name)).toMatch(/source \(first\) leg of a new mirror: .*\/b/);
      await reload(deviceConfig('vol', '["b", "a"]'));
      const { state, reason, legs } = await status('vol');
      if (name === 'vol') {
        expect(legs.map((leg) => leg.state)).toEqual(['stale', 'in-sync']);
        await ok('leg re-add vol b');
        await waitForSync('vol');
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
  const legCommands = [
    ['remove', 'data', 'a'],
    ['replace', 'data', 'a', 'x'],
  ];
  const message =
    /leg .*\/a was not a leg of device data and is missing writes .*Specify .*\/b first/;
  const dropLeg = async (legCommand: readonly string[]): Promise<void> => {
    await ok('leg', ...legCommand);
    // A mirror of one leg is degraded.
    if (legCommand[0] === 'replace') await waitForSync();
  };

  it.each(legCommands)(
    'is not made anew of that leg after `remove`: leg %s',
    async (...legCommand) => {
      await startInSync();
      await dropLeg(legCommand);
      await write(0x22, 0, 4);
      await ok('remove data');
      await reload(deviceConfig('data', '["a", "b"]'));
      expect(await legStates()).toEqual(
        legCommand[0] === 'remove' ? ['b in-sync'] : ['b in-sync', 'x in-sync'],
      );
      await expectPattern(0x22, 0, 4);
      await ok('remove data');
      expectLatestData('b');
    },
  );

  it('is not started from that leg by another name, over the only one that has its data', async () => {
    await startInSync();
    await dropLeg(['remove', 'data', 'a']);
    await write(0x22, 0, 4);
    for (const extraConfig of ['', 'assume-clean = true\n']) {
      await reload(deviceConfig('web', '["a", "b"]', extraConfig));
      expect((await status('web')).reason).toMatch(message);
      await reload('');
    }
    const createCommand = 'create vol --log core --mirror a b';
    await expectRefused(5, message, createCommand);
    expectLatestData('b');
    await ok(createCommand, '--force');
  });

  it('is not copied from that leg over the only one of a device that was removed', async () => {
    await startInSync();
    await reload('');
    await ok('create vol --log core --mirror b a');
    await waitForSync('vol');
    await ok('leg remove vol a');
    await expectIo('vol', 'write -P 34 0 4M', 'flush');
    await reload(deviceConfig('web', '["a", "b"]'));
    await ok('remove vol');
    await restart();
    expect((await status('web')).reason).toMatch(/\/a was not a leg of device vol .*\/b first/);
    expectLatestData('b');
  });

  it('does not serve what its first legs had when all have been replaced', async () => {
    await startInSync();
    await dropLeg(['replace', 'data', 'a', 'x']);
    await dropLeg(['replace', 'data', 'b', 'y']);
    await write(0x22, 0, 4);
    for (let round = 0; round < 2; round += 1) {
      await ok('remove data');
      await reload(deviceConfig('data', '["a", "b"]'));
      expect(await legStates()).toEqual(['x in-sync', 'y in-sync']);
      await expectPattern(0x22, 0, 4);
    }
  });

  it('is itself again when it has that leg once more, also after a restart', async () => {
    await startInSync();
    await dropLeg(['remove', 'data', 'a']);
    await ok('leg add data a');
    await waitForSync();
    await restart();
    expect(await legStates()).toEqual(['b in-sync', 'a in-sync']);
    await stop();
  });

  it('lets another have a leg, where the rest of its own keep what it holds', async () => {
    await startInSync();
    await reload(deviceConfig('web', '["x", "b"]'));
    expect((await status('web')).state).not.toBe('failed');
  });

  it('is renamed, or made of other legs, where nothing is lost by it', async () => {
    await startInSync();
    await reload(deviceConfig('web', '["b", "a"]'));
    expect((await status('web')).state).not.toBe('failed');
    await waitForSync('web');
    await reload(deviceConfig('web', '["x", "y"]'));
    await ok('remove web --force');
    await reload(deviceConfig('web', '["x", "y"]'));
    expect((await status('web')).legs.map(({ leg }) => leg)).toEqual([path('x'), path('y')]);
  });
});

it('of removed devices a hundred are remembered, the last ones', async () => {
  for (const leg of ['a', 'b', 'x', 'y']) createSparseFile(leg, 4 * MIB);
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
