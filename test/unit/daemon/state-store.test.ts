// Tests StateStore on a state directory that is damaged or cannot be locked. The directory holds
// one record per device, which is a JSON file with the device's spec and options.
// test/commands/restart covers what the directory stores in normal operation.
import {
  existsSync,
  mkdirSync,
  readFileSync,
  truncateSync,
  unlinkSync,
  writeFileSync,
} from 'node:fs';
import { join } from 'node:path';

import { ERRNO } from '../../../core/base/errno.ts';
import type { DeviceDefinition, DeviceRecordWriter } from '../../../daemon/state/device-record.ts';
import { StateStore, type LoadedRecord } from '../../../daemon/state/store.ts';
import { createTempDir } from '../../support/util/temp-dir.ts';
import { systemCalls } from '../../../daemon/host/os/syscalls.ts';
import { makeUuid } from '../mirror/superblock-builders.ts';

const DEFINITION: DeviceDefinition = {
  name: 'data',
  spec: {
    kind: 'mirror',
    sectors: 8,
    regionSectors: 2,
    legs: ['/a', '/b'],
  },
  readOnly: false,
  mirrorUuid: makeUuid(0xabc),
  options: { cache: ['/a=none'] },
};

const legExtent = { deviceSectors: 0 };
const LEGS = ['/a', '/b'].map((path, slot) => ({ uuid: makeUuid(slot), path, ...legExtent }));

/** Writes a device record, using the `blockBytes` field as a version marker. */
function writeRecordVersion(
  writer: DeviceRecordWriter,
  version: number,
  { name } = DEFINITION,
): Promise<void> {
  return writer.commit({ definition: { ...DEFINITION, name, blockBytes: version }, legs: LEGS });
}

/**
 * Returns the version marker that `writeRecordVersion` stored, or undefined if no record was
 * loaded.
 */
const getVersion = (found: LoadedRecord | undefined): number | undefined =>
  found?.record?.blockBytes;

const root = createTempDir();
let dir = '';
let file = '';
let store: StateStore;
let count = 0;

beforeEach(() => {
  count += 1;
  dir = join(root, String(count));
  file = join(dir, 'devices/data.json');
  store = StateStore.open(dir);
});
afterEach(() => {
  store.close();
});

describe('the state directory', () => {
  it('reports the errno if locking fails for a reason other than another daemon', () => {
    const calls = systemCalls();
    const noLocks = { ...calls, flock: () => ERRNO.ENOSYS };
    expect(() => StateStore.open(join(root, 'no-locks'), { syscalls: noLocks })).toThrow(
      `state directory ${root}/no-locks cannot be locked: ENOSYS`,
    );
  });

  it('keeps the old record and removes the temporary file after a crash before the rename', async () => {
    await writeRecordVersion(store.createWriter(DEFINITION, []), 5);
    store.close();
    writeFileSync(`${file}.tmp`, '{"format":1,"na');
    store = StateStore.open(dir);
    expect(getVersion(store.loadAll()[0])).toBe(5);
    expect(existsSync(`${file}.tmp`)).toBe(false);
  });

  it('keeps the temporary file of a write in progress when records are loaded', () => {
    writeFileSync(`${file}.tmp`, '{"format":1,"na');
    expect(store.loadAll()).toEqual([]);
    expect(existsSync(`${file}.tmp`)).toBe(true);
  });

  /** Replaces the first occurrence of `search` in the record file of the device `data`. */
  const replace = (search: string, replacement: string): void => {
    writeFileSync(file, readFileSync(file, 'utf8').replace(search, replacement));
  };

  it.each<[string, () => void, RegExp]>([
    ['empty', () => truncateSync(file, 0), /device record .*data\.json: not valid JSON/],
    ['in a newer format', () => replace('"format": 3', '"format": 4'), /has format version 4/],
    ['for another device', () => replace('"data"', '"atad"'), /belongs to another device, "atad"/],
    [
      'not a file',
      () => {
        unlinkSync(file);
        mkdirSync(file);
      },
      /: is a directory/,
    ],
  ])('reports a record that is %s, and loads the others', async (_, damage, message) => {
    await writeRecordVersion(store.createWriter(DEFINITION, []), 5);
    const other = { ...DEFINITION, name: 'other' };
    await writeRecordVersion(store.createWriter(other, []), 6, other);
    damage();
    const [found, second] = store.loadAll();
    expect(found).toMatchObject({ name: 'data', record: null });
    expect(found?.loadError).toMatch(message);
    expect(getVersion(second)).toBe(6);
  });
});
