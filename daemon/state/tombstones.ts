/**
 * Records of devices that `remove` has taken away, and that alone know which of their legs has the data.
 * They have names that no device can have: `-7 data` is what is left of a device `data`.
 */
import { randomUUID } from 'node:crypto';
import { splitWords } from '../../core/dm/args.ts';
import { formatMirrorArgs, parseMirrorArgs } from '../../core/dm/target-mirror.ts';
import type { DeviceRecord } from './device-record.ts';
import type { StateStore } from './store.ts';

const TOMBSTONE_PREFIX = /^-(\d+) /;

/** The latest: legs that are gone for good would keep theirs for ever. */
const MAX_TOMBSTONES = 100;

export function isTombstoneName(name: string): boolean {
  return TOMBSTONE_PREFIX.test(name);
}

/** As the device was called. */
export function stripTombstonePrefix(name: string): string {
  return name.replace(TOMBSTONE_PREFIX, '');
}

/**
 * Durable before the device's own record goes. The set is another from now on, whose file only says who was in sync.
 * @throws ControlError io
 */
export async function saveTombstone(store: StateStore, record: DeviceRecord): Promise<void> {
  const parseSequence = (name: string): number => Number(TOMBSTONE_PREFIX.exec(name)?.[1] ?? 0);
  const names = store.loadAll().map(({ name }) => name);
  const earlier = names.filter(isTombstoneName).sort((a, b) => parseSequence(a) - parseSequence(b));
  const name = `-${parseSequence(earlier.at(-1) ?? '') + 1} ${record.name}`;
  const superblock = store.stateFiles.forTable(record.table).read(record.setUuid ?? '');
  if (superblock === null) return;
  const mirrorUuid = randomUUID();
  await store.stateFiles.create({ ...superblock, mirrorUuid });
  const table = record.table.map(withCoreLog);
  // As if it were of the config file, it starts nothing.
  const tombstone = { ...record, name, table, source: 'config', setUuid: mirrorUuid } as const;
  await store.createWriterForRecord(tombstone).save();
  for (const old of earlier.slice(0, 1 - MAX_TOMBSTONES)) await store.removeRecord(old);
}

/** What the folder of `external:DIR` has stays there: `dmio assemble` may want it. */
function withCoreLog(line: string): string {
  const [start = '', length = '', type = '', ...words] = splitWords(line);
  const args = parseMirrorArgs(Number(length), words);
  const core = { ...args, logType: 'core', logDevice: null, metadataDir: null } as const;
  return `${start} ${length} ${type} ${formatMirrorArgs(core)}`;
}
