/**
 * Defines, parses and writes the device record: the file devices/NAME.json in the state directory,
 * from which the daemon restarts a device.
 *
 * The record contains the spec, the options and, for a mirror, the location of each
 * leg. Which legs are in sync is stored separately in the mirror state file
 * (mirror-state-files.ts), which is named after the record's `mirrorUuid` field.
 */
import { readFile } from 'node:fs/promises';
import * as z from 'zod';
import { ERRNO, errnoName, toErrno } from '../../core/base/errno.ts';
import type { TakenOver } from '../../core/base/reasons.ts';
import { ControlError } from '../../core/control/error.ts';
import { NO_LEG_ERRORS } from '../../core/control/status.ts';
import type { DeviceReason } from '../../core/control/status.ts';
import { type DeviceSpec, withLegs } from './spec/spec.ts';
import { removeFileDurably, AtomicFile } from './atomic-file.ts';
import type { StateCopies } from './copies.ts';
import type { StateFileDir } from './mirror-state-files.ts';
import { parseStateJson } from '../host/os/state-reader.ts';
import { getErrorCode, describeError } from '../host/os/system-error.ts';
import { withTimeout } from '../host/os/timing.ts';
import type { LegRecord, SuperblockUpdate } from '../../core/mirror/superblock/update.ts';
import type { Superblock } from '../../core/mirror/format/superblock.ts';
import type { Writer } from '../../core/nbd/writer.ts';
import { legKeySchema, type LegKey } from './leg-keys.ts';
import { optionsSchema } from '../../core/control/option-schema.ts';
import type { GivenOptions } from '../../core/control/options.ts';
import { deviceSpecSchema } from './spec/schema.ts';
import { accessRulesSchema } from '../nbd/server/access.ts';

const FORMAT = 3;
const HUNG = 'the write hangs';
const count = z.int().nonnegative();

/**
 * The location of a leg. `deviceSectors` is the size of the leg when metadata was written at its
 * end, or 0 if the leg has no metadata or the size is unknown.
 */
const listedLegSchema = z.strictObject({
  uuid: z.string(),
  path: z.string(),
  deviceSectors: count,
});
export type ListedLeg = Readonly<z.infer<typeof listedLegSchema>>;
/** The fields of a running mirror's leg that the device record stores. */
type KnownLeg = Pick<LegRecord, 'uuid' | 'path' | 'deviceSectors'>;

/** Hashes of the start and the end of the first `sectors` sectors of a leg (legs/inspect/write-stamps.ts). */
const contentDigestsSchema = z.strictObject({
  head: z.string(),
  tail: z.string(),
  sectors: count.optional(),
});
export type ContentDigests = Readonly<z.infer<typeof contentDigestsSchema>>;

/**
 * A "write stamp" (legs/inspect/write-stamps.ts): the identity (`key`) and the mtime (`written`) of a file after
 * the mirror's last write to it. Both are empty for a disk. A plain leg that was active when the mirror stopped
 * also has `content`. `wasModified` means that the mirror has left the leg out because of an outside write.
 * 1.0.0-rc.2 stores that as `wasInFstab`, and also stores `wasInUse`, which is ignored.
 */
const writeStampSchema = z.strictObject({
  key: z.string(),
  written: z.string(),
  content: contentDigestsSchema.optional(),
  takenAtMs: count.optional(),
  wasModified: z.literal(true).optional(),
  wasInUse: z.literal(true).optional(),
  wasInFstab: z.literal(true).optional(),
});
export type WriteStamp = Readonly<z.infer<typeof writeStampSchema>>;

/** The current keys and write stamps by path. A `DeviceRecordWriter` reads them for each write. */
export interface LegIdentities {
  readonly keys: ReadonlyMap<string, LegKey>;
  readonly writeStamps: ReadonlyMap<string, WriteStamp>;
}

/** What a forwarder knows about its mirror. `holderId` and `epoch` are its pointer (core/handover). */
const forwardSchema = z.strictObject({
  mirrorUuid: z.string(),
  /** The peer that is believed to serve the mirror, under the same device name. */
  host: z.string(),
  holderId: z.string(),
  epoch: count,
  /** The legs and the access rules that the serving host has last reported. */
  legs: z.array(z.string()),
  access: accessRulesSchema.optional(),
  /** Set while this host has writers from before it was declared lost (core/handover/rights.ts). */
  isRevoked: z.literal(true).optional(),
});
export type ForwardRecord = Readonly<z.infer<typeof forwardSchema>>;

const deviceRecordSchema = z.strictObject({
  format: z.literal(FORMAT),
  name: z.string(),
  spec: deviceSpecSchema,
  readOnly: z.boolean(),
  options: optionsSchema,
  blockBytes: count.optional(),
  writer: z
    .strictObject({ id: z.string(), number: count, isEpochFixed: z.literal(true).optional() })
    .optional(),
  takenOver: z.strictObject({ leg: z.string(), detail: z.string().nullable() }).optional(),
  forward: forwardSchema.optional(),
  mirrorUuid: z.string().nullable(),
  legs: z.array(listedLegSchema),
  keys: z.record(z.string(), legKeySchema),
  left: z.record(z.string(), writeStampSchema).optional(),
});

/**
 * The configuration of a device. Apart from the leg list of a mirror, it changes only through
 * `DeviceRecordWriter.replace`.
 */
export interface DeviceDefinition {
  readonly name: string;
  /** A mirror's spec lists the legs that the mirror had when it was started. */
  readonly spec: DeviceSpec;
  readonly readOnly: boolean;
  /** The options that any source has specified. The others have their default. */
  readonly options: GivenOptions;
  /**
   * The logical block size advertised to clients, if any has been. It is stored because filesystems
   * on the device depend on it.
   */
  readonly blockBytes?: number | undefined;
  /**
   * The identity that the mirror presents to the NBD servers of its remote legs, if assigned yet. A
   * server accepts writes only from the mirror with the highest `number`, which fences a host that
   * ran the mirror earlier (core/nbd/writer.ts).
   */
  readonly writer?: RecordedWriter | undefined;
  /**
   * Set if the mirror has stopped because another host took it over. The daemon then does not start
   * the mirror from this record. The legs cannot enforce that: if the remote leg was marked as
   * failed just before the takeover was noticed, a local leg could start alone (split brain).
   */
  readonly takenOver?: Pick<TakenOver, 'leg' | 'detail'> | undefined;
  /** Present if the device forwards its clients to another host. `writer.id` then identifies this host. */
  readonly forward?: ForwardRecord | undefined;
  /**
   * The UUID of the mirror, which does not depend on the paths of the legs. Null for other devices.
   */
  readonly mirrorUuid: string | null;
}

/** The parsed content of devices/NAME.json. */
export interface DeviceFile extends DeviceDefinition {
  readonly format: typeof FORMAT;
  readonly legs: readonly ListedLeg[];
  /**
   * The persistent keys (legs/identity.ts) of a mirror's legs, by path. A key detects a different file
   * or disk at the same path. Paths without a key are omitted. The superblock identifies a leg, and the
   * key matters only if the leg has no superblock.
   */
  readonly keys: Readonly<Record<string, LegKey>>;
  /**
   * The write stamps of inactive (failed or stale) legs, by path. They reveal writes by other
   * programs when a leg returns.
   */
  readonly left?: Readonly<Record<string, WriteStamp>> | undefined;
}

/** A device record combined with the leg states from the mirror state file. */
export interface DeviceRecord extends Omit<DeviceFile, 'legs'> {
  /**
   * The leg states according to the mirror state file, or null if the device is not a mirror.
   *
   * The superblocks on the legs are authoritative. The `seen` field of this copy then identifies the
   * latest superblock write that this host knows of, which reveals legs that were rolled back to an
   * older state.
   */
  readonly mirror: SuperblockUpdate | null;
  /**
   * Why the mirror state file cannot be read. `mirror` then lists no leg as in sync. The record is
   * still good enough to report and remove the device.
   */
  readonly stateError?: string;
}

/** Returns the configuration part of a record, without leg states, keys and write stamps. */
export function recordToDefinition(record: DeviceRecord): DeviceDefinition {
  const {
    format: _,
    mirror: _mirror,
    keys: _keys,
    left: _left,
    stateError: _error,
    ...definition
  } = record;
  return definition;
}

/**
 * Returns true for a mirror whose cluster manager decides where it runs and which legs are current. Such a
 * mirror runs even if its record and its state file cannot be written, because outdated files are harmless:
 * the servers of the legs refuse an old epoch, and a mirror that restarts from a stale leg waits for the
 * absent ones until the manager confirms that they are fenced.
 */
export function isManagedExternally({ writer, options }: DeviceDefinition): boolean {
  return writer?.isEpochFixed === true && options.onPeerLoss === 'wait-for-fence';
}

/** Parses the record of the device `name`. @throws an error that says what is invalid */
export function parseDeviceFile(text: string, name: string): DeviceFile {
  const file = parseStateJson(text, deviceRecordSchema, FORMAT);
  if (file.name !== name) throw new Error(`it belongs to another device, "${file.name}"`);
  if ((file.spec.kind === 'forward') !== (file.forward !== undefined))
    throw new Error('"spec" and "forward" contradict each other');
  const { metadata: _, ...spec } = file.spec;
  return { ...file, spec };
}

/** Combines a parsed device file with the current content of its mirror state file. */
export function loadDeviceRecord(
  { legs, ...file }: DeviceFile,
  stateFiles: StateFileDir,
): DeviceRecord {
  const { mirrorUuid } = file;
  if (mirrorUuid === null) return { ...file, mirror: null };
  try {
    return { ...file, mirror: buildMirrorState(legs, stateFiles.read(mirrorUuid)) };
  } catch (error) {
    return { ...file, mirror: buildMirrorState(legs, null), stateError: describeError(error) };
  }
}

/**
 * Refuses a record whose leg states are unknown. Call this before a decision that depends on them.
 * @throws ControlError with code `io` that names the mirror state file
 */
export function checkLegStatesKnown(record: DeviceRecord | null): void {
  if (record?.stateError !== undefined) throw new ControlError('io', record.stateError);
}

/**
 * Combines the leg locations from a device record with the leg states from a superblock, matching
 * them by UUID. A leg that the superblock does not list, or every leg if `superblock` is null, is
 * reported as resyncing with slot -1 (no slot assigned). Without a superblock, the mirror also
 * counts as not cleanly stopped.
 */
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
      // Use defaults for a leg that has no entry in the state file. A newly added leg appears in
      // the device record before it appears in the state file.
      slot: entry?.slot ?? -1,
      state: entry?.state ?? 'resyncing',
      errors: entry?.errors ?? NO_LEG_ERRORS,
      writeMostly: entry?.writeMostly ?? false,
      failedByHand: entry?.failedByHand ?? false,
      replaces: entry?.replaces ?? null,
    };
  });
  if (superblock === null) return { generation: 0, clean: false, lost: false, legs };
  const { generation, clean, lost, originSectors, run, sequence } = superblock;
  return { generation, clean, lost, originSectors, legs, seen: { run, sequence } };
}

/**
 * Durably deletes a device record. Succeeds if the file does not exist.
 * @throws ControlError with code `io`
 */
export async function removeDeviceFile(path: string): Promise<void> {
  try {
    await removeFileDurably(path);
  } catch (error) {
    if (getErrorCode(error) === 'ENOENT') return;
    throw new ControlError(
      'io',
      `the device was stopped, but its device record ${path} cannot be deleted (${describeError(error)}). ` +
        'Run dmio remove again, or the device will return when the daemon restarts',
    );
  }
}

/** The parts of the state store (store.ts) that a `DeviceRecordWriter` uses. */
interface RecordStore {
  readonly stateFiles: StateFileDir;
  readonly copies: StateCopies;
  readonly hangTimeoutMs: number;
  runInOrder(name: string, change: () => Promise<void>): Promise<void>;
  removeRecord(name: string, definition: DeviceDefinition): Promise<void>;
}

type RecordProblem = Extract<DeviceReason, { code: 'record-unwritable' }>;

/**
 * The only writer of one device's record, which changes when the definition or the list of legs changes.
 * At most one write is in flight. Changes that arrive during a write are combined into one further
 * write of the latest content.
 */
export class DeviceRecordWriter {
  /**
   * Called with the error when writing the record starts to fail or fails differently, and with
   * null when writing succeeds again.
   */
  onHealthChange: (writeError: RecordProblem | null) => void = () => undefined;
  /** The error of the last write, or null if that write succeeded. */
  writeError: RecordProblem | null = null;
  private readonly path: string;
  private readonly store: RecordStore;
  private readonly onFileChange: (file: DeviceFile) => void;
  private readonly file: AtomicFile;
  private definition: DeviceDefinition;
  private legs: readonly ListedLeg[];
  private readonly identities: LegIdentities;
  private waiters: ((errno: number) => void)[] = [];
  private writing = false;
  /** True if the record has been removed or belongs to another writer. Saves then succeed without writing. */
  private isRetired = false;
  private isRunning = false;
  /** The content that this writer has last stored, or null if the file may still be an earlier record. */
  private written: Buffer | null = null;

  /**
   * Creates a writer without writing anything.
   * @param onFileChange called with the new content whenever the file is replaced
   */
  constructor(
    path: string,
    store: RecordStore,
    onFileChange: (file: DeviceFile) => void,
    definition: DeviceDefinition,
    legs: readonly KnownLeg[],
    identities: LegIdentities,
  ) {
    this.path = path;
    this.store = store;
    this.onFileChange = onFileChange;
    this.file = new AtomicFile(path);
    this.definition = definition;
    this.legs = legs.map(toListedLeg);
    this.identities = identities;
  }

  /**
   * Tells the writer that its device has started. Content that cannot be written then reaches the next
   * daemon of this boot as a copy. Before that, a failed write may fail the start, and leaves no trace.
   */
  onDeviceStarted(): void {
    this.isRunning = true;
    if (this.writeError !== null)
      this.store.copies.keepPending(this.path, serialize(this.fileContent));
  }

  /**
   * Durably stores a new list of legs.
   * @throws ControlError with code `io`
   */
  saveLegs(legs: readonly KnownLeg[]): Promise<void> {
    return this.replace(this.definition, legs);
  }

  /**
   * Durably stores that another host has taken over the mirror. Later definitions keep this mark.
   * @throws ControlError with code `io`
   */
  saveTakeover({ leg, detail }: TakenOver): Promise<void> {
    if (this.definition.forward !== undefined) return Promise.resolve();
    return this.replace({ ...this.definition, takenOver: { leg, detail } });
  }

  /**
   * Durably writes the current content. A new device must be saved before its creation is reported
   * to the user.
   * @throws ControlError with code `io`, unless the device is managed externally
   */
  async save(): Promise<void> {
    if (!isManagedExternally(this.definition)) return this.saveOrThrow();
    // The status reports a failure, and the write is repeated.
    await this.waitUnlessHung(this.saveOrThrow()).catch(() => undefined);
  }

  /** Like `save`, but for any device. @throws ControlError with code `io` */
  async saveOrThrow(): Promise<void> {
    const errno = await new Promise<number>((resolve) => {
      this.waiters.push(resolve);
      if (!this.writing) void this.writeAll();
    });
    if (errno === ERRNO.OK) return;
    const { name } = this.definition;
    throw new ControlError('io', `cannot write the device record of ${name}: ${errnoName(errno)}`);
  }

  /**
   * Waits for a write of this record that the caller can do without. If the write hangs, as on a frozen
   * filesystem, it counts as failed until it ends in the background.
   * @returns false if the write hangs
   * @throws the error of `write`
   */
  async waitUnlessHung(write: Promise<void>): Promise<boolean> {
    const timeoutMs = this.writeError?.detail === HUNG ? 0 : this.store.hangTimeoutMs;
    if ((await withTimeout(write, timeoutMs, HUNG)) !== HUNG) return true;
    this.onWriteFailed(serialize(this.fileContent), HUNG);
    return false;
  }

  /**
   * Durably stores a new definition and its legs. The change is atomic, because both are in one
   * file.
   * @throws ControlError with code `io`
   */
  replace(definition: DeviceDefinition, legs: readonly KnownLeg[] = this.legs): Promise<void> {
    const { takenOver } = this.definition;
    this.definition = { ...definition, ...(takenOver && !definition.forward && { takenOver }) };
    this.legs = legs.map(toListedLeg);
    return this.save();
  }

  /**
   * The latest content given to this writer, combined with the current content of the mirror state
   * file.
   */
  get current(): DeviceRecord {
    return loadDeviceRecord(this.fileContent, this.store.stateFiles);
  }

  /** Returns true if the file cannot be read, or if another program has deleted or changed it. */
  async isFileLost(): Promise<boolean> {
    const { written } = this;
    const stored = await readFile(this.path).catch(() => null);
    // A concurrent write or removal by this writer explains any difference.
    if (this.isRetired || this.writing || this.written !== written) return false;
    return stored === null || written?.equals(stored) === false;
  }

  get forward(): ForwardRecord | undefined {
    return this.definition.forward;
  }

  get legPaths(): readonly string[] {
    return this.legs.map(({ path }) => path);
  }

  private get fileContent(): DeviceFile {
    const { definition, legs } = this;
    const spec = withLegs(definition.spec, legs);
    const named = spec.kind === 'mirror' ? spec.legs : [];
    const keys = [...this.identities.keys].filter(
      ([path, key]) => key !== '' && named.includes(path),
    );
    // Drop the stamps of paths that are no longer listed, such as the old path of a leg that was
    // re-added under a new one.
    const stamps = [...this.identities.writeStamps].filter(([path]) =>
      legs.some((leg) => leg.path === path),
    );
    const left = stamps.length === 0 ? undefined : Object.fromEntries(stamps);
    return { format: FORMAT, ...definition, spec, legs, keys: Object.fromEntries(keys), left };
  }

  /**
   * Waits for any write in flight, and then leaves the record to `takeOver`, which uses another writer. This writer
   * would otherwise take the new record for a change by another program, and overwrite it.
   * @throws the error of `takeOver`, after this writer has resumed and has tried to restore its record
   */
  async handOver(takeOver: () => Promise<void>): Promise<void> {
    this.isRetired = true;
    try {
      await this.save();
      await takeOver();
    } catch (error) {
      this.isRetired = false;
      await this.save().catch(() => undefined);
      throw error;
    }
  }

  /**
   * Undoes a failed device creation. If this writer has written the record, calls `remove`.
   * Otherwise deletes nothing, so that an earlier record with the same name is preserved. In both
   * cases, later saves do nothing.
   */
  async rollBack(): Promise<void> {
    if (this.written !== null) await this.remove();
    else this.isRetired = true;
  }

  /**
   * Waits for any write in flight, and then deletes the record and the mirror's state file in the
   * state directory. Later saves succeed without writing.
   * @throws ControlError with code `io`
   */
  async remove(): Promise<void> {
    this.isRetired = true;
    await this.store.removeRecord(this.definition.name, this.definition);
  }

  /**
   * Writes the record until no caller of `save` is waiting. Each write completes the `save` calls
   * that were made before it began.
   */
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
    // Yield first, so that no callback runs synchronously inside `save`.
    await Promise.resolve();
    if (this.isRetired) return ERRNO.OK;
    const file = this.fileContent;
    const bytes = serialize(file);
    try {
      const onReplaced = (): void => {
        this.written = bytes;
        this.store.copies.keep(this.path, bytes);
        this.onFileChange(file);
      };
      await this.store.runInOrder(file.name, () => this.file.replace(bytes.toString(), onReplaced));
      this.setHealth(null);
      return ERRNO.OK;
    } catch (error) {
      this.onWriteFailed(bytes, describeError(error));
      return toErrno(error);
    }
  }

  private onWriteFailed(content: Buffer, detail: string): void {
    if (this.isRunning && !this.isRetired) this.store.copies.keepPending(this.path, content);
    this.setHealth({ code: 'record-unwritable', path: this.path, detail });
  }

  private setHealth(writeError: RecordProblem | null): void {
    if (writeError?.detail === this.writeError?.detail) return;
    this.writeError = writeError;
    this.onHealthChange(writeError);
  }
}

/** Adds `spec.metadata`, which follows from the other fields, but which 1.0.0-rc.2 requires after a downgrade. */
function serialize(file: DeviceFile): Buffer {
  const metadata = file.spec.kind === 'mirror' ? { mode: file.readOnly ? 'core' : 'native' } : null;
  const stored = { ...file, spec: { ...file.spec, metadata } };
  return Buffer.from(`${JSON.stringify(stored, null, 2)}\n`);
}

function toListedLeg({ uuid = '', path, deviceSectors = 0 }: KnownLeg): ListedLeg {
  return { uuid, path, deviceSectors };
}

/** The part of a mirror's writer identity that stays the same when the daemon restarts. */
export interface RecordedWriter extends Pick<Writer, 'id' | 'number'> {
  /** Set if the epoch came from `--epoch`. The mirror then never claims a leg with a higher epoch. */
  readonly isEpochFixed?: true | undefined;
}
