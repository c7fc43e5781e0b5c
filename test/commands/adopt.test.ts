// Tests that a mirror continues from one whole leg after legs were changed or have gone back in time, and
// `dmio assemble --adopt`. test/integration/mounted-legs.test.ts does the same with real filesystems.
import { copyFileSync, mkdirSync, readFileSync, renameSync, writeFileSync } from 'node:fs';

import {
  expectEqualData,
  expectIo,
  expectPattern,
  expectRefused,
  exportUri,
  kill,
  MIB,
  ok,
  overwrite,
  path,
  restart,
  start,
  startMirror,
  status,
  stop,
  waitForSync,
  waitUntil,
  write,
} from '../support/daemon/in-process.ts';
import { runOrThrow } from '../support/process/run.ts';

const LEGS = ['a.img', 'b.img'];

/** Fills a sector of a leg with the byte 120. */
const change = (leg: string, offsetMib: number): void =>
  overwrite(leg, offsetMib * MIB, 'x'.repeat(512));

async function runPrintedCommand(): Promise<void> {
  const { state, conditions } = await status();
  expect(state).toBe('failed');
  await ok(conditions[0]?.command?.replace(/^dmio /, '') ?? '');
}

async function expectHealthy(): Promise<void> {
  await waitForSync();
  expectEqualData(...LEGS);
  await ok('scrub data');
  expect(await status()).toMatchObject({ state: 'in-sync', badBlocks: [] });
}

beforeEach(async () => {
  await startMirror('--checksums', 'on', '--snapshot-space', '4M');
  await write(7, 0, 8);
});

describe('if every leg was changed', () => {
  beforeEach(async () => {
    await ok('snapshot create data@old');
    await stop();
    change('a.img', 4);
    // The mirror has never written here.
    change('a.img', 12);
    change('b.img', 5);
  });
  const expectContentOfA = () =>
    expectIo('data', 'read -P 120 4M 512', 'read -P 120 12M 512', 'read -P 7 5M 1M');

  it('writes nothing, however often the start is tried', async () => {
    const before = LEGS.map((leg) => readFileSync(leg));
    await start();
    await restart();
    await expectRefused(
      5,
      /drops all snapshots.* --adopt \S+a\.img$/m,
      'assemble a.img b.img --force',
    );
    expect(LEGS.map((leg, i) => before[i]?.equals(readFileSync(leg)))).toEqual([true, true]);
  });

  it('adopts one leg with the printed command, even if a crash follows', async () => {
    await start();
    await runPrintedCommand();
    expect(await ok('snapshot ls')).not.toContain('old');
    await kill();
    await start();
    await expectContentOfA();
    await expectHealthy();
  });

  it('overwrites a leg that was absent at the adoption', async () => {
    renameSync('b.img', 'away');
    await start();
    await runPrintedCommand();
    await stop();
    renameSync('away', 'b.img');
    await start('re-add-delay = 0.1');
    await expectHealthy();
    await expectContentOfA();
  });

  it('serves one leg read-only without changing it', async () => {
    change('a.img', 0);
    const before = readFileSync('a.img');
    await start();
    await ok('remove data');
    await ok('assemble a.img b.img --adopt a.img --read-only');
    await expectContentOfA();
    expect(before.equals(readFileSync('a.img'))).toBe(true);
  });
});

it('keeps the changes to one leg on request, although the other is intact', async () => {
  await ok('remove data');
  change('b.img', 0);
  await ok('assemble a.img b.img --adopt b.img');
  await expectHealthy();
  await expectIo('data', 'read -P 120 0 512');
});

it('refuses to adopt a stale leg, or one that was not given', async () => {
  await ok('leg fail data b.img');
  await write(8, 0, 1);
  await ok('remove data');
  await expectRefused(5, `Adopt ${path('a.img')} instead`, 'assemble a.img b.img --adopt b.img');
  await expectRefused(2, 'not one of the usable legs', 'assemble a.img --adopt b.img');
});

it('takes no dirty block from a leg that was also changed in a clean region', async () => {
  await restart();
  await write(8, 10, 1);
  await kill();
  change('a.img', 10);
  change('a.img', 4);
  await start();
  await expectHealthy();
  await expectPattern(8, 10, 1);
});

it('takes nothing from a leg on which Btrfs has committed a later transaction', async () => {
  const superblock = Buffer.alloc(68 * 1024);
  superblock.write('_BHRfS_M\x07', 0x10040);
  writeFileSync('header', superblock);
  await runOrThrow('nbdcopy', [path('header'), exportUri('data')]);
  await kill();
  overwrite('a.img', 0x10048, '\x08');
  await start();
  await expectHealthy();
  expect(await ok('events')).toContain('a.img was modified');
});

it('starts from a last leg that is corrupt, but whose filesystem has not been mounted', async () => {
  await runOrThrow('mke2fs', ['-q', path('filesystem'), '1M']);
  await runOrThrow('nbdcopy', [path('filesystem'), exportUri('data')]);
  await ok('leg fail data b.img');
  await ok('remove data');
  change('a.img', 1.5);
  await ok('assemble a.img');
  await waitUntil(async () => (await status()).badBlocks.length > 0);
  await expectPattern(7, 2, 6);
});

it('keeps flushed data that one disk has lost in a dirty region', async () => {
  copyFileSync('a.img', 'older');
  const readBitmap = (): Buffer => readFileSync('b.img').subarray(-52 * 1024, -16 * 1024);
  for (const byte of [8, 9]) {
    const before = readBitmap();
    await write(byte, 4, 1);
    await waitUntil(() => !readBitmap().equals(before));
  }
  await kill();
  copyFileSync('older', 'a.img');
  await start();
  await expectPattern(9, 4, 1);
  await expectHealthy();
});

it('continues with the printed command if every disk has lost its last writes', async () => {
  for (const leg of LEGS) copyFileSync(leg, `${leg}.older`);
  await restart();
  await kill();
  for (const leg of LEGS) copyFileSync(`${leg}.older`, leg);
  await start();
  await runPrintedCommand();
  await restart();
  await expectPattern(7, 0, 8);
  await expectHealthy();
});

// The headers have the fields as cryptsetup 2.6 and LVM 2.03 write them, and place the volume at 5 MiB.
it.each([
  ['a LUKS1 container', `LUKS\xba\xbe\0\x01${'\0'.repeat(96)}\0\0\x28\0`],
  ['a LUKS2 container', 'LUKS\xba\xbe\0\x02"segments":{"0":{"type":"crypt","offset":"5242880",'],
  [
    'a logical volume',
    `${'\0'.repeat(512)}LABELONE\nextent_size = 8192\npe_start = 2048\n"pv0", 1\n`,
  ],
])('notices a change at the start of %s without a write stamp', async (_, header) => {
  writeFileSync('header', Buffer.concat([Buffer.from(header, 'latin1')], 4096));
  await runOrThrow('nbdcopy', [path('header'), exportUri('data')]);
  await ok('remove data');
  change('a.img', 5);
  await ok('assemble a.img b.img');
  await expectHealthy();
  await expectPattern(7, 5, 1);
});

describe('inside LVM', () => {
  /** Each segment is its first extent on the physical volume and its length. An extent has 1 MiB. */
  function describeVolume(name: string, ...segments: readonly [number, number][]): string {
    let start = 0;
    const texts = segments.map(([extent, extents]) => {
      const text = `start_extent = ${start}\nextent_count = ${extents}\nstripes = [\n"pv0", ${extent}\n]\n}\n`;
      start += extents;
      return text;
    });
    return `${name} {\nid = "x"\n${texts.join('')}`;
  }

  function createPhysicalVolume(volumes: string): Buffer {
    const image = Buffer.alloc(8 * MIB);
    image.write('LABELONE', 512);
    image.write(`seqno = 2\nextent_size = 2048\npe_start = 2048\n${volumes}`, 4096);
    return image;
  }

  function writePartitionTable(disk: Buffer, partitionOffset: number): void {
    disk.writeUInt8(0x83, 446 + 4);
    disk.writeUInt32LE(partitionOffset / 512, 446 + 8);
    disk.writeUInt32LE(256, 446 + 12);
    disk.writeUInt16LE(0xaa55, 510);
  }

  /** The chunks have 64 KiB. The first volume has its offset 0 at 5 MiB, and its offset 1 MiB at 3 MiB. */
  function createThinPool(): Buffer {
    const image = createPhysicalVolume(
      `${describeVolume('pool_tmeta', [0, 1])}${describeVolume('pool_tdata', [1, 6])}` +
        // The area is a ring buffer, so an older version can follow.
        `seqno = 1\n${describeVolume('pool_tdata', [3, 1])}`,
    );
    const getBlock = (block: number): Buffer => image.subarray(MIB + block * 4096);
    const [INTERNAL, LEAF] = [1, 2];
    const writeNode = (block: number, flags: number, entries: Record<number, number>): void => {
      getBlock(block).writeUInt32LE(flags, 4);
      getBlock(block).writeUInt32LE(Object.keys(entries).length, 16);
      getBlock(block).writeUInt32LE(252, 20);
      for (const [i, [key, value]] of Object.entries(entries).entries()) {
        getBlock(block).writeUInt32LE(Number(key), 32 + i * 8);
        getBlock(block).writeUInt32LE(value, 32 + (252 + i) * 8);
      }
    };
    getBlock(0).writeUInt32LE(27022010, 32);
    getBlock(0).writeUInt32LE(1, 320);
    getBlock(0).writeUInt32LE(128, 336);
    writeNode(1, LEAF, { 1: 2, 2: 4 });
    writeNode(2, INTERNAL, { 0: 3, 16: 5 });
    writeNode(3, LEAF, { 0: 48 * 2 ** 24 });
    writeNode(5, LEAF, { 16: 16 * 2 ** 24 });
    // The tree of the second volume is corrupt, and has a cycle.
    writeNode(4, INTERNAL, { 0: 4 });
    return image;
  }

  async function changeLegA(image: Buffer, offsetMib: number): Promise<string> {
    writeFileSync('image', image);
    await runOrThrow('nbdcopy', ['--allocated', path('image'), exportUri('data')]);
    await ok('remove data');
    change('a.img', offsetMib);
    await ok('assemble a.img b.img');
    await expectHealthy();
    return ok('events');
  }

  it('notices a change at the start of a thin volume', async () => {
    expect(await changeLegA(createThinPool(), 5)).toContain('a.img was modified');
  });

  it('notices a change at the start of a partition of a thin volume', async () => {
    const image = createThinPool();
    writePartitionTable(image.subarray(5 * MIB), MIB);
    expect(await changeLegA(image, 3)).toContain('a.img was modified');
  });

  it('notices a change at the start of a partition in the second segment of a volume', async () => {
    const image = createPhysicalVolume(describeVolume('guest', [5, 1], [1, 3]));
    writePartitionTable(image.subarray(6 * MIB), 2 * MIB);
    expect(await changeLegA(image, 3)).toContain('a.img was modified');
  });
});

describe('inside a LUKS container', () => {
  async function encrypt(payloadMib: number): Promise<void> {
    const header = `LUKS\xba\xbe\0\x02"type":"crypt","offset":"${payloadMib * MIB}"`;
    writeFileSync('header', Buffer.concat([Buffer.from(header, 'latin1')], 4096));
    await runOrThrow('nbdcopy', [path('header'), exportUri('data')]);
    await restart();
  }

  afterEach(() => delete process.env['LVM_SYSTEM_DIR']);

  it('notices a change to a logical volume that only the host can locate', async () => {
    await encrypt(1);
    process.env['LVM_SYSTEM_DIR'] = path('lvm');
    mkdirSync('lvm/backup', { recursive: true });
    writeFileSync(
      'lvm/backup/vg',
      'extent_size = 8192\ndevice = "/dev/mapper/crypt"\npe_start = 2048\n"pv0", 0\n"pv0", 1\n',
    );
    await ok('remove data');
    change('a.img', 6);
    await ok('assemble a.img b.img');
    expect(await ok('events')).toContain('a.img was modified');
    await expectHealthy();
  });

  it('stops if every leg was changed far from any superblock after a crash', async () => {
    await encrypt(1);
    await write(7, 7, 1);
    await kill();
    // Each mount has written to the journal, which is in a dirty region, and to a clean region.
    for (const [i, leg] of LEGS.entries()) {
      overwrite(leg, 7 * MIB, `journal ${i}`);
      change(leg, 5 + i);
    }
    await start();
    await runPrintedCommand();
    await expectIo('data', 'read -P 120 5M 512', 'read -P 7 6M 1M');
    await expectHealthy();
  });

  describe('whose superblock is in a dirty region after a crash', () => {
    beforeEach(async () => {
      await encrypt(5);
      await write(7, 5, 1);
      await kill();
    });

    it('notices a change to that superblock on one leg', async () => {
      change('a.img', 5);
      await start();
      await expectHealthy();
      expect(await ok('events')).toContain('a.img was modified');
    });

    it('stops if each leg has its own version of that superblock', async () => {
      change('a.img', 5);
      overwrite('b.img', 5 * MIB, 'another mount time');
      await start();
      await runPrintedCommand();
      await expectIo('data', 'read -P 120 5M 512');
      await expectHealthy();
    });

    it('starts if the superblock is equal on all legs, and nothing else has changed', async () => {
      for (const leg of LEGS) change(leg, 5);
      await start();
      await expectHealthy();
      expect(await ok('events')).not.toContain('modified');
    });
  });
});
