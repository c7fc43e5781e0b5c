// Tests that a stale leg of a mirror with the core log is never served or copied over the
// up-to-date leg, even if the legs are reused under another device name.
//
// The core log keeps no metadata on the legs, so only the device record in the daemon's state
// directory shows which legs missed writes. The daemon therefore keeps that information after the
// device is removed. A new mirror copies its first leg to the others, which makes a stale first leg
// dangerous.
//
// A leg is one copy of a RAID 1 mirror's data, and a stale leg is one that has missed writes. The
// core log is a dirty-region log in memory, whereas the native log is stored on the legs. The
// device record is a JSON file with a device's legs and their states. `--assume-clean` declares the
// legs identical and skips the initial copy.
//
// The fixture (test/support/daemon/in-process.ts) runs the daemon and the `dmio` CLI inside the
// test process, in a new directory for each test. `write` and `expectPattern` take a fill byte, an
// offset and a length, both in MiB. The first argument of `expectRefused` is the expected exit
// code: 1 (failed), 5 (busy or data would be lost). The helper `reload` replaces the config file
// and makes the daemon reload it.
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

/** Returns the config file section for a mirror with the core log. `legs` is a TOML array. */
const deviceConfig = (name: string, legs: string, extraConfig = ''): string =>
  `[device.${name}]\nmirror = ${legs}\nlog = "core"\n${extraConfig}`;

/**
 * Starts a daemon with the 4 MiB mirror "data" in its config file, and leaves legs a and b in sync
 * and filled with 0x11. Also creates the spare files x and y.
 */
async function startInSync(config = deviceConfig('data', '["a", "b"]')): Promise<void> {
  for (const leg of ['a', 'b', 'x', 'y']) createSparseFile(leg, 4 * MIB);
  await start(config);
  await write(0x11, 0, 4);
  await waitForSync();
}

/** Like `startInSync`, but then fails leg a and writes 0x22, which only leg b receives. */
async function startWithStaleLeg(): Promise<void> {
  await startInSync();
  await ok('leg fail data a');
  await write(0x22, 0, 4);
}

/** Checks that the whole leg file is filled with 0x22, the pattern of the latest write. */
function expectLatestData(leg: string): void {
  expect(readFileSync(leg).equals(Buffer.alloc(4 * MIB, 0x22))).toBe(true);
}

describe('a configured device whose first leg is stale', () => {
  it('does not start from the stale leg under another name, with or without assume-clean', async () => {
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

    // The same legs do start under the name "vol" if the up-to-date leg is listed first. The device
    // record of "vol" then supersedes the record of "data".
    await reload('');
    await reload(deviceConfig('vol', '["b", "a"]'));
    await waitForSync('vol');
    expectLatestData('a');
    await ok('leg fail vol a');
    await reload(deviceConfig('data', '["a", "b"]'));
    expect((await status()).reason).toMatch(/leg .*\/a was failed in device vol/);
  });

  it('keeps its leg states when the config file restores it after "dmio remove"', async () => {
    await startWithStaleLeg();
    expect(await ok('remove data')).toContain('will return at the next restart or reload');
    expect(await ok('status --json')).toContain('"devices":[]');
    await restart();
    expect(await legStates()).toEqual(['a stale', 'b in-sync']);
    await expectPattern(0x22, 0, 4);
  });

  it('keeps its device record when creating another device with the same name fails', async () => {
    await startWithStaleLeg();
    await reload('');
    const createCommand = 'create data --log core --mirror x y';
    await expectRefused(
      5,
      /name data was used by an earlier mirror, in which .*\/a was failed .*only record .*use --force to erase/,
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

  it('remembers the stale leg after "dmio remove" of the device in which the leg failed', async () => {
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
        await ok('remove vol');
        await ok('create vol --log core --mirror a b --from a --force');
        await waitForSync('vol');
        await ok('remove vol');
      } else {
        expect(state).toBe('failed');
        expect(reason).toMatch(/b was failed in device other .*Specify .*a first/);
      }
    }
  });
});

describe('a configured device whose first configured leg was removed or replaced', () => {
  // Only the native log allows these commands. External metadata leaves the legs without superblocks.
  const external = (): string =>
    `[device.data]\nmirror = ["a", "b"]\nmetadata = "external:${path('.')}"\n`;
  const legCommands = [
    ['remove', 'data', 'a'],
    ['replace', 'data', 'a', 'x'],
  ];
  const message =
    /leg .*\/a was not a leg of device data and is missing writes .*Specify .*\/b first/;
  /** Runs `dmio leg` with the given arguments. After a replacement, also waits for the resync. */
  const dropLeg = async (legCommand: readonly string[]): Promise<void> => {
    await ok('leg', ...legCommand);
    // After a removal the mirror has one leg and stays degraded, so there is nothing to wait for.
    if (legCommand[0] === 'replace') await waitForSync();
  };

  it.each(legCommands)(
    'is not recreated from the former leg after "dmio remove": leg %s',
    async (...legCommand) => {
      await startInSync(external());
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

  it('does not start under another name if the former leg would overwrite the only up-to-date leg', async () => {
    await startInSync(external());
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

  it('does not copy the former leg over the only leg of a removed device', async () => {
    await startInSync(external());
    await reload('');
    await ok('create vol --metadata external:. --mirror b a --force');
    await waitForSync('vol');
    await ok('leg remove vol a');
    await expectIo('vol', 'write -P 34 0 4M', 'flush');
    await reload(deviceConfig('web', '["a", "b"]'));
    await ok('remove vol');
    await restart();
    expect((await status('web')).reason).toMatch(/\/a was not a leg of device vol .*\/b first/);
    expectLatestData('b');
  });

  it('does not serve the data of its original legs after all of them were replaced', async () => {
    await startInSync(external());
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

  it('starts normally after the former leg was added back', async () => {
    await startInSync(external());
    await dropLeg(['remove', 'data', 'a']);
    await ok('leg add data a');
    await waitForSync();
    await restart();
    expect(await legStates()).toEqual(['b in-sync', 'a in-sync']);
    await stop();
  });

  it('lets another device take one leg if a different leg still holds the data', async () => {
    await startInSync();
    await reload(deviceConfig('web', '["x", "b"]'));
    expect((await status('web')).state).not.toBe('failed');
  });

  it('can be renamed or given other legs if no data is lost', async () => {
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

it('keeps the records of only the 100 most recently removed devices', async () => {
  for (const leg of ['a', 'b', 'x', 'y']) createSparseFile(leg, 4 * MIB);
  await start();
  await ok('create data --log core --assume-clean --mirror a b');
  await ok('leg fail data b');
  await ok('remove data');
  // The record of a removed device is named "-N NAME.json", where N counts the removals. Copy the
  // first record to simulate 99 more removals.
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
