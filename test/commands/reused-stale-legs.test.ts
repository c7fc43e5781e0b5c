// Tests that a stale leg of a mirror with external metadata is never copied over the up-to-date leg
// when the legs are used for a new mirror. Nothing on such a leg shows that it has missed writes, so
// the daemon keeps the leg states after the device is removed.
import { mkdirSync, readdirSync, readFileSync, writeFileSync } from 'node:fs';
import {
  readLegData,
  MIB,
  start,
  ok,
  expectRefused,
  waitForSync,
  status,
  write,
  createSparseFile,
  restart,
} from '../support/daemon/in-process.ts';

/** Leaves the mirror "data" running, with leg b in sync and leg a failed before the last write. */
async function startWithStaleLeg(): Promise<void> {
  for (const leg of ['a', 'b', 'x', 'y']) createSparseFile(leg, 4 * MIB);
  for (const dir of ['meta', 'other']) mkdirSync(dir);
  await start();
  await ok('create data --metadata external:meta --mirror a b');
  await write(0x11, 0, 4);
  await waitForSync();
  await ok('leg fail data a');
  await write(0x22, 0, 4);
}

function expectLatestData(leg: string): void {
  expect(readLegData(leg, 4 * MIB).equals(Buffer.alloc(4 * MIB, 0x22))).toBe(true);
}

describe.each(['internal', 'external:other'])('a new mirror with %s metadata', (metadata) => {
  const create = `create vol --metadata ${metadata} --mirror`;

  it('does not start from the stale leg of a removed mirror, with or without assume-clean', async () => {
    await startWithStaleLeg();
    expect(await ok('remove data')).toMatch(/source \(--from\) of a new mirror: .*\/a/);
    await restart();
    const message =
      /leg .*\/a was failed in device data and is missing writes .*(Specify|--from with) .*\/b/;
    for (const legs of ['a b --from a', 'a b --assume-clean', 'a x --from a'])
      await expectRefused(5, message, `${create} ${legs}`);
    const notClean = /\/a was failed in device data .*Do not use --assume-clean/;
    await expectRefused(5, notClean, `${create} b a --assume-clean`);
    expectLatestData('b');
    await ok(`${create} b a --from b --force`);
    await waitForSync('vol');
    expectLatestData('a');
  });

  it('does not copy a foreign leg over the only up-to-date leg', async () => {
    await startWithStaleLeg();
    await ok('remove data');
    const message =
      /leg .*\/x was not a leg of device data and is missing writes .*(Specify|--from with) .*\/b/;
    await expectRefused(5, message, `${create} x b --from x`);
    expectLatestData('b');
    await ok(`${create} x b --force`);
  });

  it('may take one leg if a different leg still holds the data', async () => {
    await startWithStaleLeg();
    await ok('leg re-add data a');
    await waitForSync();
    await ok('remove data');
    await ok(`${create} x b --from b`);
    expect((await status('vol')).state).not.toBe('failed');
  });
});

it('keeps the records of only the 100 most recently removed devices', async () => {
  for (const leg of ['a', 'b', 'x', 'y']) createSparseFile(leg, 4 * MIB);
  await start();
  await ok('create data --metadata external:. --assume-clean --mirror a b');
  await ok('leg fail data b');
  await ok('remove data');
  // The record of a removed device is named "-N NAME.json", where N counts the removals. Copy the
  // first record to simulate 99 more removals.
  const record = readFileSync('state/devices/-1 data.json', 'utf8');
  for (let n = 2; n <= 100; n += 1) {
    writeFileSync(`state/devices/-${n} data.json`, record.replace('"-1 data"', `"-${n} data"`));
  }
  await ok('create vol --metadata external:. --assume-clean --mirror x y');
  await ok('leg fail vol y');
  await ok('remove vol');
  const records = readdirSync('state/devices');
  expect(records).toHaveLength(100);
  expect(records).toContain('-101 vol.json');
  expect(records).not.toContain('-1 data.json');
});
