// Runs on the data that released versions have written (docs/reference/compatibility.md). If one of
// these tests fails, an upgrade would break for those users: change the product, and not the fixture.
import { readdirSync, readFileSync, rmSync, writeFileSync } from 'node:fs';

import {
  examine,
  expectIo,
  expectRefused,
  legStates,
  MIB,
  ok,
  path,
  reAddLeg,
  readLegData,
  start,
  status,
  waitForSync,
} from '../support/daemon/in-process.ts';
import { FIXTURES, unpackFixture } from '../support/formats/fixture.ts';
import { getPeerAddress } from '../support/process/peers.ts';
import { dmio, startDaemon } from '../support/process/programs.ts';
import { runSync } from '../support/process/run.ts';

const readJson = async (line: string): Promise<unknown> => JSON.parse(await ok(line, '--json'));
const CONTENT = ['read -P 2 0 1M', 'read -P 0 1M 1M', 'read -P 3 2M 32K'];

async function expectSnapshots(): Promise<void> {
  await expectIo('data@one', 'read -P 1 0 1M', 'read -P 0 1M 3M');
  await expectIo('data@two', 'read -P 2 0 1M', 'read -P 0 1M 3M');
}

async function expectIdenticalLegs(): Promise<void> {
  await waitForSync();
  expect(readLegData('a.img', 4 * MIB).equals(readLegData('b.img', 4 * MIB))).toBe(true);
  await ok('scrub data');
}

describe.each(Object.keys(FIXTURES))('the data of version %s', (version) => {
  const unpack = (scenario: Parameters<typeof unpackFixture>[1]): void =>
    unpackFixture(version, scenario, path(''));

  describe.each(['clean', 'degraded', 'crashed'] as const)('a %s mirror', (scenario) => {
    beforeEach(() => unpack(scenario));

    it.each(['a.img', 'b.img'])('has the recorded superblock and bitmaps on %s', async (leg) => {
      const recorded = JSON.parse(readFileSync(`${leg}.examined`, 'utf8')) as object;
      expect(await examine(leg)).toMatchObject({ ...recorded, leg: path(leg) });
    });

    it.each(['state directory', 'legs alone'])('starts from its %s', async (source) => {
      if (source === 'legs alone') rmSync('state', { recursive: true });
      await start();
      if (source === 'legs alone') await ok('assemble b.img a.img');
      await expectIo('data', ...CONTENT);
      await expectSnapshots();
      if (scenario === 'degraded') await reAddLeg('b.img');
      await expectIdenticalLegs();
      await expectIo('data', ...CONTENT, 'write -P 9 0 4M');
      await expectSnapshots();
    });
  });

  it('tells written regions from unwritten ones, and knows what a failed leg has missed', async () => {
    unpack('degraded');
    await start();
    await ok('resync data --pause');
    await reAddLeg('b.img');
    expect((await status()).legs[1]?.outOfSyncBytes).toBeLessThan(MIB);
    await ok('resync data');
    await ok('leg add data c.img --create');
    await waitForSync();
    expect(readLegData('c.img', MIB).equals(Buffer.alloc(MIB, 2))).toBe(true);
  });

  it('matches its checksums', async () => {
    unpack('clean');
    expect(await readJson('verify a.img')).toMatchObject({ wrong: [], checkedBytes: 5_308_416 });
  });

  it('keeps the options, the logs, the holds and the changed blocks', async () => {
    unpack('clean');
    await start();
    expect(await status()).toMatchObject({
      state: 'in-sync',
      options: { exclusive: true, verifyReads: true, checksums: 'on', legTimeout: ['77'] },
      scrub: { mismatchedBytes: 0 },
      transfers: [{ kind: 'backup', peer: path('backup'), error: null }],
    });
    expect(await ok('status --json')).not.toContain('cannot read');
    expect(await ok('events data --json')).toContain('"device-created"');
    await expectRefused(5, 'held', 'snapshot remove data@one');
    expect(await readJson('snapshot diff data@one data@two')).toMatchObject({
      ranges: [{ offsetBytes: 0, lengthBytes: MIB }],
    });
    await expectIo('plain', 'read -P 5 0 1M');
  });

  it('knows the stale leg from external metadata', async () => {
    unpack('external');
    // Such legs are identified by their inodes, which the archive cannot keep.
    const file = 'state/devices/data.json';
    writeFileSync(
      file,
      JSON.stringify({ ...JSON.parse(readFileSync(file, 'utf8')), keys: {}, left: {} }),
    );
    await start();
    expect(await legStates()).toEqual(['a.img in-sync', 'b.img stale']);
    await expectIo('data', ...CONTENT);
  });

  it('verifies, restores and continues the backup', async () => {
    unpack('clean');
    await ok('verify backup');
    await start();
    const image = readdirSync('backup').find((name) => name.endsWith('.img'));
    await ok('create copy --mirror c.img --size 4M');
    await ok(`restore backup/${image} copy`);
    await expectIo('copy', 'read -P 2 0 1M', 'read -P 0 1M 3M');
    expect(await readJson('backup data backup')).toMatchObject({ readBytes: 64 * 1024 });
    await ok('verify backup');
  });

  it('refuses a failover to the outdated host of a pair, and resyncs that host', async () => {
    unpack('pair');
    const startHost = (host: string) => {
      const config = readFileSync(`${host}/dmiod.toml`, 'utf8')
        .replace('127.0.79.1', getPeerAddress('a'))
        .replace('127.0.79.2', getPeerAddress('b'));
      writeFileSync(`${host}/dmiod.toml`, config);
      return startDaemon(path(host), '--config', 'dmiod.toml', '--host-name', host);
    };
    await startHost('b');
    expect(dmio(path('b'), 'assemble', 'peer://a/data.leg', 'peer://b/data.leg').stderr).toContain(
      'outdated',
    );
    await startHost('a');
    expect(dmio(path('a'), 'wait', 'data', '--in-sync').code).toBe(0);
    expect(dmio(path('b'), 'move', 'data')).toMatchObject({ code: 0, stderr: '' });
    const reads = ['-r', '-f', 'raw', ...CONTENT.flatMap((read) => ['-c', read])];
    for (const image of ['nbd+unix:///data?socket=nbd.sock', 'legs/data.img'])
      expect(runSync(path('b'), 'qemu-io', '-U', ...reads, image).code).toBe(0);
  });
});
