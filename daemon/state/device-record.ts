/**
 * One device's durable record: what is in devices/NAME.json, and how it is replaced. Of a mirror it has where the legs
 * are; who of them is in sync is in the set file (mirror-state-files.ts).
 */
import * as z from 'zod';
import { ERRNO, errnoName } from '../../core/base/errno.ts';
import { CACHE_MODES, type CacheMode } from '../../core/control/cache.ts';
import { ControlError } from '../../core/control/error.ts';
import { formatZodError } from '../../core/control/messages.ts';
import { DEVICE_SOURCES, NO_LEG_ERRORS } from '../../core/control/status.ts';
import { ON_PEER_LOSS, type OnPeerLoss } from '../../core/control/on-peer-loss.ts';
import type { DeviceReason, DeviceSource } from '../../core/control/status.ts';
import { splitWords } from '../../core/dm/args.ts';
import { withMirrorLegs } from '../../core/dm/target-mirror.ts';
import { DEFAULT_READ_POLICY } from '../../core/mirror/options.ts';
import { removeFileDurably, AtomicFile } from './atomic-file.ts';
import type { StateFileDir } from './mirror-state-files.ts';
import { getErrorCode, toErrno, describeError } from '../os/system-error.ts';
import type { LegRecord, SuperblockUpdate } from '../../core/mirror/superblock/update.ts';
import type { Superblock } from '../../core/mirror/format/superblock.ts';
import type { Writer } from '../../core/nbd/writer.ts';
import { legKeySchema, type LegKey } from './leg-keys.ts';

const count = z.int().nonnegative();

/** Where a leg is, and how long it was when metadata was laid at its end; 0: none was, or nobody knows. */
const listedLegSchema = z.strictObject({
  uuid: z.string(),
  path: z.string(),
  startSector: count,
  deviceSectors: count,
});
export type ListedLeg = Readonly<z.infer<typeof listedLegSchema>>;
/** What the record has of a leg that the set knows. */
type KnownLeg = Pick<LegRecord, 'uuid' | 'path' | 'startSector' | 'deviceSectors'>;

/** What a leg was when the mirror had last written there. */
const writeStampSchema = z.strictObject({ key: z.string(), written: z.string() });
export type WriteStamp = Readonly<z.infer<typeof writeStampSchema>>;

const deviceRecordSchema = z.strictObject({
  format: z.literal(2),
  name: z.string(),
  source: z.enum(DEVICE_SOURCES),
  table: z.array(z.string()).min(1),
  readOnly: z.boolean(),
  readPolicy: z.string(),
  cache: z.record(z.string(), z.enum(CACHE_MODES)).default({}),
  legTimeout: z.array(z.string()).optional(),
  slowLeg: z.string().optional(),
  checksums: z.enum(['on', 'off']).optional(),
  verifyReads: z.boolean().optional(),
  onPeerLoss: z.enum(ON_PEER_LOSS).optional(),
  blockBytes: count.optional(),
  writer: z.strictObject({ id: z.string(), number: count }).optional(),
  restart: z.literal(false).optional(),
  setUuid: z.string().nullable(),
  legs: z.array(listedLegSchema),
  keys: z.record(z.string(), legKeySchema).default({}),
  left: z.record(z.string(), writeStampSchema).optional(),
});

/** How the mirror of a device behaves, in the words of who made it. */
export interface MirrorPolicy {
  readonly readPolicy?: string | undefined;
  /** After how long a leg is given up on. */
  readonly legTimeout?: readonly string[] | undefined;
  /** What becomes of a slow leg. */
  readonly slowLeg?: string | undefined;
  /** Of its data, on its legs; left out: as its legs have it. */
  readonly checksums?: 'on' | 'off' | undefined;
  /** Clients' reads are checked by them. */
  readonly verifyReads?: boolean | undefined;
  /** Without a leg that another host could start from; left out: it goes on. */
  readonly onPeerLoss?: OnPeerLoss | undefined;
}

export function normalizeMirrorPolicy(
  input: MirrorPolicy,
): MirrorPolicy & Pick<DeviceDefinition, 'readPolicy'> {
  const { readPolicy = DEFAULT_READ_POLICY, legTimeout, slowLeg, checksums, verifyReads } = input;
  const effectiveChecksums = checksums ?? (verifyReads === true ? 'on' : undefined);
  return {
    readPolicy,
    legTimeout,
    slowLeg,
    checksums: effectiveChecksums,
    verifyReads,
    onPeerLoss: input.onPeerLoss,
  };
}

/** What changes only with another table, by `DeviceRecordWriter.replace`, and with the legs of a mirror. */
export interface DeviceDefinition extends MirrorPolicy {
  readonly readPolicy: string;
  readonly name: string;
  readonly source: DeviceSource;
  /** The kernel's lines, one a target. The legs of a mirror are as they were at the start. */
  readonly table: readonly string[];
  readonly readOnly: boolean;
  /** By the path of the leg; the others have their kind's default. */
  readonly cache: Readonly<Record<string, CacheMode>>;
  /** The block that its clients were told: file systems were made for it. Left out: none has been. */
  readonly blockBytes?: number | undefined;
  /** Who it is to the servers of its legs (core/nbd/writer.ts). Left out: nobody yet. */
  readonly writer?: Pick<Writer, 'id' | 'number'> | undefined;
  /** False: somebody else decides where it runs, so the next daemon forgets it. */
  readonly restart?: false | undefined;
  /** Of a mirror: the set that its legs are of, wherever they are found. */
  readonly setUuid: string | null;
}

/** What devices/NAME.json says. */
export interface DeviceFile extends DeviceDefinition {
  readonly format: 2;
  readonly legs: readonly ListedLeg[];
  /**
   * What tells the files and disks of a mirror, its log too, from others at the same path; left out are
   * those that nothing tells. A leg of the native log proves itself by its metadata; the key counts where it has none.
   */
  readonly keys: Readonly<Record<string, LegKey>>;
  /** Files that are out: whether somebody else has written there is asked when they come back. */
  readonly left?: Readonly<Record<string, WriteStamp>> | undefined;
}

export interface DeviceRecord extends Omit<DeviceFile, 'legs'> {
  /**
   * Who is in sync, by the set file; null for a table without a mirror. With the native log the legs say so
   * themselves, and this is a guard against legs that have missed what it has `seen`.
   */
  readonly mirror: SuperblockUpdate | null;
}

export function recordToDefinition(record: DeviceRecord): DeviceDefinition {
  const { format: _, mirror: _mirror, keys: _keys, left: _left, ...definition } = record;
  return definition;
}

/** The values of the former `whenAlone` key, and the `onPeerLoss` value that each one means. */
const LEGACY_PEER_LOSS_POLICIES = new Map<unknown, OnPeerLoss>([
  ['go-on', 'continue'],
  ['ask', 'wait-for-fence'],
  ['wait', 'wait'],
]);

/**
 * Converts the `whenAlone` key of an older device record to `onPeerLoss`. An unknown value is left in place, so that
 * validation rejects the record: falling back to the default policy could cause a split brain.
 */
function upgradePeerLossPolicy(record: unknown): unknown {
  if (typeof record !== 'object' || record === null || !('whenAlone' in record)) return record;
  const { whenAlone, ...rest } = record;
  const onPeerLoss = LEGACY_PEER_LOSS_POLICIES.get(whenAlone);
  return onPeerLoss === undefined ? record : { onPeerLoss, ...rest };
}

/** Reads a device file's text: what it says, or in words what is wrong with it. */
export function parseDeviceFile(text: string, name: string): DeviceFile | string {
  let value: unknown;
  try {
    value = JSON.parse(text);
  } catch {
    return 'is not valid JSON';
  }
  const parsed = deviceRecordSchema.safeParse(upgradePeerLossPolicy(value));
  if (!parsed.success) return `is invalid: ${formatZodError(parsed.error)}`;
  if (parsed.data.name !== name) return `belongs to another device, "${parsed.data.name}"`;
  return parsed.data;
}

/** The same with what the set file says now. */
export function loadDeviceRecord(
  { legs, ...file }: DeviceFile,
  stateFiles: StateFileDir,
): DeviceRecord {
  const { setUuid, table } = file;
  const mirror =
    setUuid === null ? null : buildMirrorState(legs, stateFiles.forTable(table).read(setUuid));
  return { ...file, mirror };
}

/** What this host knows of legs: where they are, and how they stood. */
export function buildMirrorState(
  listed: readonly ListedLeg[],
  superblock: Superblock | null,
): SuperblockUpdate {
  const legs = listed.map(({ uuid, path, ...location }): LegRecord => {
    const entry = superblock?.legs.find((leg) => leg.uuid === uuid);
    return {
      uuid,
      path,
      ...location,
      reason: null,
      // One that has just come is not in the set file yet.
      slot: entry?.slot ?? -1,
      state: entry?.state ?? 'resyncing',
      errors: entry?.errors ?? NO_LEG_ERRORS,
      writeMostly: entry?.writeMostly ?? false,
      failedByHand: entry?.failedByHand ?? false,
      replaces: entry?.replaces ?? null,
    };
  });
  if (superblock === null) return { generation: 0, clean: false, lost: false, legs };
  const { generation, clean, lost, run, sequence } = superblock;
  return { generation, clean, lost, legs, seen: { run, sequence } };
}

/**
 * Durably; one that is not there is removed.
 * @throws ControlError io
 */
export async function removeDeviceFile(path: string): Promise<void> {
  try {
    await removeFileDurably(path);
  } catch (error) {
    if (getErrorCode(error) === 'ENOENT') return;
    throw new ControlError(
      'io',
      `the device was stopped, but its device record ${path} cannot be deleted (${describeError(error)}). ` +
        'The device will start again with the daemon unless you repeat dmio remove',
    );
  }
}

type RecordProblem = Extract<DeviceReason, { code: 'record-unwritable' }>;

/**
 * The only writer of a device's record, which changes with its table and with the legs there are. Writes are one at a
 * time; what changes while one is under way is joined, and the newest is written for all of it.
 */
export class DeviceRecordWriter {
  /** Told why it cannot be written, and, with null, that it can again. */
  onHealthChange: (writeError: RecordProblem | null) => void = () => undefined;
  /** Why it could not be written the last time; null: it could. */
  writeError: RecordProblem | null = null;
  private readonly path: string;
  private readonly stateFiles: StateFileDir;
  private readonly onFileChange: (file: DeviceFile | null) => void;
  private readonly file: AtomicFile;
  private definition: DeviceDefinition;
  private legs: readonly ListedLeg[];
  private readonly keys: ReadonlyMap<string, LegKey>;
  private readonly left: ReadonlyMap<string, WriteStamp>;
  private waiters: ((errno: number) => void)[] = [];
  private writing = false;
  private removed = false;
  /** The file is of this recorder: what it may have replaced is gone. */
  private hasWritten = false;

  /**
   * `told`: what the file says whenever that has changed; null: it is gone. `keys`: of what is open, or was last, by
   * its path; whoever opens it keeps them, and `left`, up to date.
   */
  constructor(
    path: string,
    stateFiles: StateFileDir,
    onFileChange: (file: DeviceFile | null) => void,
    definition: DeviceDefinition,
    legs: readonly KnownLeg[],
    keys: ReadonlyMap<string, LegKey>,
    left: ReadonlyMap<string, WriteStamp>,
  ) {
    this.path = path;
    this.stateFiles = stateFiles;
    this.onFileChange = onFileChange;
    this.file = new AtomicFile(path);
    this.definition = definition;
    this.legs = legs.map(toListedLeg);
    this.keys = keys;
    this.left = left;
  }

  /** Where the legs are from now on, durably. @throws ControlError io */
  saveLegs(legs: readonly KnownLeg[]): Promise<void> {
    return this.replace(this.definition, legs);
  }

  /**
   * Makes the record durable as it is: the first of a device, before its creation is told.
   * @throws ControlError io
   */
  async save(): Promise<void> {
    const errno = await new Promise<number>((resolve) => {
      this.waiters.push(resolve);
      if (!this.writing) void this.writeAll();
    });
    if (errno === ERRNO.OK) return;
    const { name } = this.definition;
    throw new ControlError('io', `cannot write the device record of ${name}: ${errnoName(errno)}`);
  }

  /** Another table, and its legs, durably, both or neither: they are one file. @throws ControlError io */
  replace(definition: DeviceDefinition, legs: readonly KnownLeg[]): Promise<void> {
    this.definition = definition;
    this.legs = legs.map(toListedLeg);
    return this.save();
  }

  /** The record as it was last given here, and what the set file says now. */
  get current(): DeviceRecord {
    return loadDeviceRecord(this.fileContent, this.stateFiles);
  }

  private get fileContent(): DeviceFile {
    const { definition, legs } = this;
    const isMirror = definition.setUuid !== null;
    const table = isMirror
      ? definition.table.map((line) => withMirrorLegs(line, legs))
      : definition.table;
    const named = isMirror ? table.flatMap(splitWords) : [];
    const keys = [...this.keys].filter(([path, key]) => key !== '' && named.includes(path));
    // A leg that came back under another name is in.
    const stamps = [...this.left].filter(([path]) => legs.some((leg) => leg.path === path));
    const left = stamps.length === 0 ? undefined : Object.fromEntries(stamps);
    return { format: 2, ...definition, table, legs, keys: Object.fromEntries(keys), left };
  }

  /** Of a device that has not come to be: what was on record under its name, if anything, stays where it can. */
  async rollBack(): Promise<void> {
    if (this.hasWritten) await this.remove();
    else this.removed = true;
  }

  /** After what is under way, the record is gone for good. */
  async remove(): Promise<void> {
    this.removed = true;
    await this.save();
    await removeDeviceFile(this.path);
    this.onFileChange(null);
    await this.stateFiles.remove(this.definition.setUuid);
  }

  private async writeAll(): Promise<void> {
    this.writing = true;
    while (this.waiters.length > 0) {
      const batch = this.waiters;
      this.waiters = [];
      const errno = await this.write();
      for (const done of batch) done(errno);
    }
    this.writing = false;
  }

  private async write(): Promise<number> {
    // The first await keeps `done` out of `record`, whatever comes next.
    await Promise.resolve();
    if (this.removed) return ERRNO.OK;
    try {
      const file = this.fileContent;
      await this.file.replace(`${JSON.stringify(file, null, 2)}\n`, () => {
        this.hasWritten = true;
        this.onFileChange(file);
      });
      this.setHealth(null);
      return ERRNO.OK;
    } catch (error) {
      this.setHealth({ code: 'record-unwritable', path: this.path, detail: describeError(error) });
      return toErrno(error);
    }
  }

  private setHealth(writeError: RecordProblem | null): void {
    if (writeError?.detail === this.writeError?.detail) return;
    this.writeError = writeError;
    this.onHealthChange(writeError);
  }
}

function toListedLeg({ uuid = '', path, startSector, deviceSectors = 0 }: KnownLeg): ListedLeg {
  return { uuid, path, startSector, deviceSectors };
}
