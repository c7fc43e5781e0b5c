/**
 * Records of devices that `remove` has taken away, and that alone know which of their legs has the data.
 * They have names that no device can have: `-7 data` is what is left of a device `data`.
 */
import { randomUUID } from 'node:crypto';
import { splitWords } from '../../core/dm/args.ts';
import { formatMirrorArgs, parseMirrorArgs } from '../../core/dm/target-mirror.ts';
import type { DeviceRecord } from './device-record.ts';
import type { StateStore } from './store.ts';

const REMOVED = /^-(\d+) /;

/** The latest: legs that are gone for good would keep theirs for ever. */
const MOST = 100;

export function isOfRemoved(name: string): boolean {
  return REMOVED.test(name);
}

/** As the device was called. */
export function nameInWords(name: string): string {
  return name.replace(REMOVED, '');
}

/**
 * Durable before the device's own record goes. The set is another from now on, whose file only says who was in sync.
 * @throws ControlError io
 */
export async function keepRemoved(store: StateStore, record: DeviceRecord): Promise<void> {
  const numberOf = (name: string): number => Number(REMOVED.exec(name)?.[1] ?? 0);
  const names = store.load().map(({ name }) => name);
  const earlier = names.filter(isOfRemoved).sort((a, b) => numberOf(a) - numberOf(b));
  const name = `-${numberOf(earlier.at(-1) ?? '') + 1} ${record.name}`;
  const word = store.sets.of(record.table).read(record.setUuid ?? '');
  if (word === null) return;
  const setUuid = randomUUID();
  await store.sets.make({ ...word, setUuid });
  const table = record.table.map(asCore);
  // As if it were of the config file, it starts nothing.
  const kept = { ...record, name, table, source: 'config', setUuid } as const;
  await store.recorderOf(kept).saved();
  for (const old of earlier.slice(0, 1 - MOST)) await store.forget(old);
}

/** What the folder of `external:DIR` has stays there: `dmio assemble` may want it. */
function asCore(line: string): string {
  const [start = '', length = '', type = '', ...words] = splitWords(line);
  const args = parseMirrorArgs(Number(length), words);
  const core = { ...args, logType: 'core', logDevice: null, metadataFolder: null } as const;
  return `${start} ${length} ${type} ${formatMirrorArgs(core)}`;
}
