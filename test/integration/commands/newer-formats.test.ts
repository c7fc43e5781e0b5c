// Data that a later version has written is refused by name, and never changed (docs/reference/compatibility.md).
import { execFileSync } from 'node:child_process';
import {
  readdirSync,
  readFileSync,
  renameSync,
  rmSync,
  statSync,
  truncateSync,
  writeFileSync,
} from 'node:fs';
import { join } from 'node:path';

import { crc32c } from '../../../core/base/crc32c.ts';
import {
  dmio,
  examine,
  expectIo,
  expectRefused,
  legStates,
  MIB,
  ok,
  path,
  readLegData,
  restart,
  start,
  status,
  stop,
  waitForSync,
  waitUntil,
} from '../../support/daemon/in-process.ts';
import {
  hashBytes,
  hashFiles,
  setSuperblockField,
  unpackFixture,
} from '../../support/formats/fixture.ts';
import { ROOT } from '../../support/root.ts';

const [VERSION_OFFSET, FLAGS_OFFSET, SUPERBLOCK_BYTES] = [12, 20, 8192];
type Change = (a: Buffer, b: Buffer) => unknown;
const toVersion2: Change = (...copies) =>
  copies.forEach((copy) => setSuperblockField(copy, VERSION_OFFSET, 2));

/** Edits the two superblock copies at the end of a file. */
function editSuperblocks(file: string, change: Change): void {
  const bytes = readFileSync(file);
  change(bytes.subarray(-SUPERBLOCK_BYTES), bytes.subarray(-2 * SUPERBLOCK_BYTES));
  writeFileSync(file, bytes);
}

function editJson(file: string, fields: object): void {
  writeFileSync(file, JSON.stringify({ ...JSON.parse(readFileSync(file, 'utf8')), ...fields }));
}

/** Starts the daemon, and expects that it refuses the mirror and leaves its files alone. */
async function expectStartRefused(format: string): Promise<void> {
  const hash = () => hashFiles('a.img', 'b.img', 'state/devices/data.json', 'state/sets');
  const before = hash();
  await start();
  const { state, reason } = await status();
  expect(state).toBe('failed');
  expect(reason).toContain(`has ${format}, which dmiod`);
  expect(reason).not.toMatch(/delete|damaged|invalid/i);
  await expectRefused(1, format, 'assemble a.img b.img --force');
  expect((await dmio('assemble a.img b.img --name other')).code).not.toBe(0);
  await expectIo('plain', 'read -P 5 0 1M');
  await stop();
  expect(hash()).toEqual(before);
}

beforeEach(() => unpackFixture('1.0.0-rc.2', 'clean', path('')));

describe.each<[string, string, Change]>([
  ['a later version', 'superblock version 2', toVersion2],
  [
    'one converted copy',
    'superblock version 2',
    (_, b) => setSuperblockField(b, VERSION_OFFSET, 2),
  ],
  [
    'another kind of checksum',
    'superblock version 2',
    (a, b) => (a[VERSION_OFFSET] = b[VERSION_OFFSET] = 2),
  ],
  [
    'an unknown feature',
    'the required features 0x80000080',
    (a) => setSuperblockField(a, FLAGS_OFFSET, 0x80000081),
  ],
])('a leg with %s', (_, format, change) => {
  it('keeps its mirror from starting without it', async () => {
    editSuperblocks('b.img', change);
    await expectStartRefused(format);
  });

  it('is still hidden by udev', async () => {
    const { superblock } = await examine('b.img');
    editSuperblocks('b.img', change);
    const args = [path('b.img'), String(statSync('b.img').size / 512)];
    const output = execFileSync(join(ROOT, 'systemd/udev/dmiod-probe'), args, { encoding: 'utf8' });
    expect(output).toContain(`DMIOD_LEG_UUID=${superblock?.leg.uuid}`);
  });
});

describe('a leg of a later version', () => {
  it('is refused by every command, even with --force', async () => {
    editSuperblocks('b.img', toVersion2);
    const before = hashFiles('a.img', 'b.img');
    rmSync('state', { recursive: true });
    for (const flags of ['', '--create --size 16M', '--create --force', '--read-only'])
      await expectRefused(
        1,
        'superblock version 2',
        `serve --socket s --mirror a.img b.img ${flags}`,
      );
    await start();
    await ok('create other --mirror c.img d.img --size 16M');
    for (const command of [
      'examine b.img',
      'verify b.img',
      'assemble a.img b.img --force',
      'assemble --scan .',
      'create new --mirror b.img --force',
      'create new --mirror b.img e.img --from b.img --force',
      'leg add other b.img --force',
      'leg replace other d.img b.img --force',
    ]) {
      const { code, stderr } = await dmio(command);
      expect(`${command}: ${code} ${stderr}`).toMatch(/: 1 .*b\.img has superblock version 2/);
    }
    expect(hashFiles('a.img', 'b.img')).toEqual(before);
  });

  it('is recognized after it has been enlarged', async () => {
    editSuperblocks('b.img', toVersion2);
    truncateSync('b.img', 16 * MIB);
    await expectStartRefused('superblock version 2');
    truncateSync('a.img', 16 * MIB);
    rmSync('state', { recursive: true });
    await start();
    await ok('create other --mirror c.img --size 1M');
    await expectRefused(5, 'belongs to mirror data', 'leg add other a.img');
    for (const command of ['leg add other b.img --force', 'create new --mirror b.img --force'])
      await expectRefused(1, 'superblock version 2', command);
  });

  it('is named in the status if it appears after the start', async () => {
    // The first start writes this test's paths to the superblocks.
    await start();
    await stop();
    editSuperblocks('b.img', toVersion2);
    renameSync('b.img', 'away');
    await start('re-add-delay = 1');
    renameSync('away', 'b.img');
    await waitUntil(async () => JSON.stringify((await status()).legs).includes('"unsupported"'));
    expect((await status()).conditions[0]?.message).toContain('superblock version 2');
  });

  it('is not re-added', async () => {
    await start();
    await ok('leg fail data b.img');
    await restart();
    editSuperblocks('b.img', toVersion2);
    const before = hashFiles('b.img');
    await expectRefused(1, 'superblock version 2', 'leg re-add data b.img --force');
    await expectRefused(1, 'superblock version 2', 'leg replace data b.img b.img --force');
    await ok('leg remove data b.img');
    await stop();
    expect(hashFiles('b.img')).toEqual(before);
  });

  it('can be exported to the host that has that version', async () => {
    editSuperblocks('plain.img', (a) => {
      readFileSync('b.img').subarray(-SUPERBLOCK_BYTES).copy(a);
      setSuperblockField(a, VERSION_OFFSET, 2);
    });
    await start();
    await expectIo('plain', 'write -P 6 0 4K');
  });

  it('can be given up with zero-superblock --force', async () => {
    editSuperblocks('b.img', toVersion2);
    await expectRefused(5, 'superblock version 2', 'zero-superblock b.img');
    await ok('zero-superblock b.img --force');
    await expectRefused(1, 'no dmiod superblock', 'examine b.img');
  });
});

it('takes a flipped bit in the version of one copy for damage', async () => {
  editSuperblocks('b.img', (a) => (a[VERSION_OFFSET] = 3));
  await start();
  await waitForSync();
  expect(await legStates()).toEqual(['a.img in-sync', 'b.img in-sync']);
});

it('refuses a newer snapshot store, and keeps the store and the data', async () => {
  await start();
  await ok('set data --checksums off');
  await ok('remove data');
  for (const leg of ['a.img', 'b.img']) {
    const bytes = readFileSync(leg);
    const header = bytes.subarray(4 * MIB);
    header.writeUInt32LE(2, 12);
    header.writeUInt32LE(crc32c(header, 12, header.readUInt32LE(16)), 8);
    writeFileSync(leg, bytes);
  }
  const before = hashBytes(readLegData('a.img', 8 * MIB));
  await expectRefused(1, 'snapshot store has version 2', 'assemble a.img b.img');
  await stop();
  expect(hashBytes(readLegData('a.img', 8 * MIB))).toBe(before);
});

it('refuses a newer mirror state file', async () => {
  editSuperblocks(`state/sets/${readdirSync('state/sets').join()}`, toVersion2);
  await expectStartRefused('superblock version 2');
});

describe.each([
  ['format version 9', { format: 9, spec: null, checkpoint: null }],
  ['the key "parity"', { options: { parity: true } }],
])('a file with %s', (format, fields) => {
  it('is refused as a device record', async () => {
    editJson('state/devices/data.json', fields);
    await expectStartRefused(format);
  });

  it('is refused as the manifest of a backup', async () => {
    const image = `backup/${readdirSync('backup').find((name) => name.endsWith('.img'))}`;
    editJson(`${image}.json`, fields);
    const before = hashFiles('backup');
    await start();
    for (const command of [
      'verify backup',
      'backup --list backup',
      `restore ${image} data --force --accept-data-loss`,
      'backup data backup --keep 1',
    ])
      await expectRefused(1, format, command);
    expect(hashFiles('backup')).toEqual(before);
  });
});
