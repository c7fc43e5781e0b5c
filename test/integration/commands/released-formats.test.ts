// Runs on the data that released versions have written (docs/reference/compatibility.md). If one of
// these tests fails, an upgrade would break for those users: change the product, and not the fixture.
import { readdirSync, readFileSync, rmSync, writeFileSync } from 'node:fs';

import { needs } from '../../support/capabilities.ts';
import {
  restart,
  examine,
  expectIo,
  expectRefused,
  MIB,
  ok,
  path,
  reAddLeg,
  readLegData,
  start,
  status,
  stop,
  waitForSync,
  waitUntil,
} from '../../support/daemon/in-process.ts';
import { FIXTURES, unpackFixture } from '../../support/formats/fixture.ts';
import { getPeerAddress } from '../../support/process/peers.ts';
import { dmio, startDaemon } from '../../support/process/programs.ts';
import { runProgram, runSync } from '../../support/process/run.ts';

const readJson = async (line: string): Promise<unknown> => JSON.parse(await ok(line, '--json'));
const CONTENT = ['read -P 2 0 1M', 'read -P 0 1M 1M', 'read -P 3 2M 32K'];

async function expectSnapshots(): Promise<void> {
  await expectIo('data@one', 'read -P 1 0 1M', 'read -P 0 1M 3M');
  await expectIo('data@two', 'read -P 2 0 1M', 'read -P 0 1M 3M');
}

async function expectIdenticalLegs(): Promise<void> {
  await waitForSync();
  expect(readLegData('a.img', 4 * MIB).equals(readLegData('b.img', 4 * MIB))).toBe(true);
  await ok('scrub data --dry-run');
}

function startHost(host: string) {
  const config = readFileSync(`${host}/dmiod.toml`, 'utf8')
    .replace('127.0.79.1', getPeerAddress('a'))
    .replace('127.0.79.2', getPeerAddress('b'));
  writeFileSync(`${host}/dmiod.toml`, config);
  return startDaemon(path(host), '--config', 'dmiod.toml', '--host-name', host);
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
    expect((await status('plain')).options.exclusive).toBe(false);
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

describe('the disks that 1.0.0-rc.3 has labeled', () => {
  needs('loop devices');

  it('have their data at 1 MiB, and start with their snapshots', async () => {
    unpackFixture('1.0.0-rc.3', 'labeled', path(''));
    expect(
      readFileSync('a.img')
        .subarray(MIB, 2 * MIB)
        .equals(Buffer.alloc(MIB, 2)),
    ).toBe(true);
    const disks = ['a.img', 'b.img'].map((leg) =>
      runProgram('losetup', '--find', '--show', path(leg)),
    );
    try {
      await start();
      await ok('assemble', ...disks);
      await expectIo('data', ...CONTENT);
      await expectSnapshots();
      await ok('scrub data --dry-run');
    } finally {
      await stop();
      runProgram('losetup', '--detach', ...disks);
    }
  });
});

describe('the rare states that 1.0.0-rc.2 has stored', () => {
  it('hides the former content of the unzeroed space, and finishes the zeroing', async () => {
    unpackFixture('1.0.0-rc.2', 'zeroing', path(''));
    const content = ['read -P 0 300M 100k', 'read -P 7 307300k 4k', 'read -P 0 307304k 1944k'];
    const hasContent = (leg: string, reads: readonly string[]): boolean => {
      const args = ['-U', '-r', '-f', 'raw', ...reads.flatMap((read) => ['-c', read]), leg];
      return runSync(path(''), 'qemu-io', ...args).code === 0;
    };
    expect(hasContent('a.img', ['read -P 170 301M 1M'])).toBe(true);
    await start();
    await ok('assemble a.img b.img --read-only');
    await expectIo('data', ...content);
    await ok('remove data');
    await ok('assemble a.img b.img');
    await waitForSync();
    await waitUntil(async () => (await status()).zeroing === undefined);
    expect(['a.img', 'b.img'].map((leg) => hasContent(leg, content))).toEqual([true, true]);
  });

  it('remembers a scheduled snapshot that has failed', async () => {
    unpackFixture('1.0.0-rc.2', 'failed-schedule', path(''));
    await start();
    expect((await status()).conditions.map(({ code }) => code)).toEqual(['job-failed']);
  });

  it('starts a forwarder whose writers were revoked', async () => {
    unpackFixture('1.0.0-rc.2', 'revoked', path(''));
    expect(readFileSync('b/state/devices/data.json', 'utf8')).toContain('"isRevoked"');
    await startHost('b');
    expect(JSON.parse(dmio(path('b'), 'status', 'data', '--json').stdout)).toMatchObject({
      devices: [{ role: 'forward', sizeBytes: 4 * MIB, forward: { host: 'a' } }],
    });
  });
});

it.each([
  ['--checksums on', 'native'],
  ['--read-only', 'core'],
])(
  'records a mirror that was created with %s in the form that 1.0.0-rc.2 requires',
  async (flags, mode) => {
    writeFileSync('a.img', Buffer.alloc(MIB));
    await start();
    await ok(`create data --mirror a.img ${flags}`);
    const record: unknown = JSON.parse(readFileSync('state/devices/data.json', 'utf8'));
    expect(record).toMatchObject({ spec: { metadata: { mode } } });
    await restart();
    await expectIo('data', 'read -P 0 0 1M');
  },
);
