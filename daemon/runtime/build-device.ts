/**
 * Builds a running device from a device-mapper table and its already opened legs (backing devices),
 * and replaces the table of such a device.
 *
 * This code runs in the thread that performs the device's I/O: the control (main) thread with the
 * `node` engine, or a worker thread with the `uring` engine. A table is built completely or not at
 * all.
 */
import type { BlockDevice } from '../../core/block/device.ts';
import { sectorsToBytes } from '../../core/base/units.ts';
import { buildTable } from '../../core/dm/build.ts';
import { MappedDevice } from '../../core/dm/mapped-device.ts';
import type { TableSpec } from '../../core/dm/parse.ts';
import type { Table } from '../../core/dm/table.ts';
import { createMirrorTargetType } from '../../core/dm/target-mirror.ts';
import type { BuildMirror, MirrorArgs, MirrorTargetConfig } from '../../core/dm/target-mirror.ts';
import { targetTypes } from '../../core/dm/target-types.ts';
import { TableError } from '../../core/dm/target.ts';
import type { TargetEnvironment } from '../../core/dm/target.ts';
import { Export } from '../../core/export/export.ts';
import type { MirrorEvent } from '../../core/mirror/options.ts';
import type { LegSuperblockStore } from '../../core/mirror/superblock/leg-store.ts';
import { MirrorDevice } from '../../core/mirror/mirror.ts';
import { RemoteDevice } from '../../core/remote/device.ts';
import { IoStats } from '../../core/stats/io-stats.ts';
import { ControlError } from '../../core/control/error.ts';
import { isLegUri } from '../../core/control/leg-name.ts';
import { resolveLegTimeoutMs } from '../../core/control/leg-timeout.ts';
import { parseSlowLeg } from '../../core/control/slow-leg.ts';
import { assert } from '../../core/base/assert.ts';
import { RemoteLeg } from '../remote/leg.ts';
import { MirrorTarget } from './mirror-target.ts';
import { requireReadPolicy } from '../table/parse-read-policy.ts';
import {
  loadMirrorFromPlan,
  type LegBinding,
  type MirrorPlan,
  type LoadedMirror,
} from './mirror-plan.ts';
import { parseTableText, tableErrorToControlError } from '../table/table.ts';
import type { LegHandle } from '../legs/open-leg.ts';
import type { StackedLegHandle } from '../legs/stack.ts';
import type { MirrorPolicy } from '../state/device-record.ts';

/**
 * Everything that defines a table, apart from its open legs, as plain data.
 *
 * The I/O thread receives a complete definition when a device starts and whenever its table is
 * replaced, and keeps no settings from an earlier definition. A field that is added here therefore
 * reaches both engines in the same way.
 */
export interface TableDefinition {
  readonly name: string;
  readonly table: string;
  readonly readOnly: boolean;
  /** The mirror's options, such as its read policy, leg timeouts and checksums. */
  readonly rules: MirrorPolicy;
  /**
   * The metadata and leg states with which the mirror starts, or null if the table has no mirror.
   */
  readonly plan: MirrorPlan | null;
  /**
   * The contents of the mirror's `disk` log (a write-intent bitmap on a separate device, as in
   * dm-mirror), or null if there is no such log or the log is to be initialized.
   */
  readonly log: Uint8Array | null;
  /**
   * The event counter (as in `dmsetup wait`) of the mirror that this one replaces, from which the
   * new mirror continues.
   */
  readonly eventNr: number;
}

/** Supplies the open block devices for the paths in a table. */
interface LegSource {
  /** Maps the path of each missing leg to the reason. */
  readonly missing: ReadonlyMap<string, string>;
  /**
   * Returns the open device at `path`, or a placeholder that fails all I/O if the leg is missing.
   */
  getDeviceOrAbsent(path: string): BlockDevice;
  /**
   * Returns the block device for a leg that is added while the device runs. The control thread has
   * just opened the leg or, if the leg is another device of this daemon (`dm:NAME`), acquired it.
   */
  attach(leg: LegHandle | StackedLegHandle): BlockDevice;
}

/** A table definition, together with the objects that exist only in the thread that runs the device. */
export interface BuildRequest extends TableDefinition {
  readonly legs: LegSource;
  /**
   * The open mirror state file, which records the leg states on this host, or null if there is
   * none.
   */
  readonly stateFile: BlockDevice | null;
  readonly onEvent: (event: MirrorEvent) => void;
}

/**
 * The parts of a running device. `mapped` routes bios to the table's targets, and `exported` serves
 * NBD clients.
 */
export interface BuiltDevice {
  readonly mapped: MappedDevice;
  readonly exported: Export;
  /** The mirror of the live table, or null if the table is not a mirror. */
  mirror: MirrorDevice | null;
  /** The store that writes the superblocks on the legs, or null if the legs have no metadata. */
  legSuperblocks: LegSuperblockStore | null;
  /**
   * The devices that a table without a mirror uses. Empty for a mirror, which manages its own legs.
   */
  lowerDevices: readonly BlockDevice[];
  /** See `LegSource.attach`. */
  attach(leg: LegHandle | StackedLegHandle): BlockDevice;
  /** Request counts and latencies of the NBD clients. */
  readonly clientStats: IoStats;
}

/**
 * Builds a device and its NBD export. A mirror is constructed but not started. If this fails, the
 * caller remains responsible for closing the legs.
 * @throws ControlError
 */
export function buildDevice(request: BuildRequest, environment: TargetEnvironment): BuiltDevice {
  const { name, readOnly, legs } = request;
  const clientStats = new IoStats();
  const { table, mirror, legSuperblocks, lowerDevices } = buildDeviceTable(
    request,
    environment,
    clientStats,
  );
  const mapped = new MappedDevice(name, table, environment.loop);
  const metrics = { clock: environment.clock, stats: clientStats };
  const exported = new Export({ name, device: mapped, readOnly, metrics });
  const attach: LegSource['attach'] = (leg) => legs.attach(leg);
  const parts: BuiltDevice = {
    mapped,
    exported,
    mirror,
    legSuperblocks,
    lowerDevices,
    clientStats,
    attach,
  };
  exported.onWritersGone = () => {
    for (const remote of listRemoteDevices(parts)) remote.onWritersGone();
  };
  exported.onShutdown = () => parts.mirror?.stopWaitingForLegs();
  builtDevices.set(mapped, parts);
  return parts;
}

/**
 * Replaces the table of a suspended device, and updates `parts` in place. If the old table is a
 * mirror, its superblock updates must have been stopped with the `freeze` call (rpc.ts). A mirror
 * in the new table inherits the writeback errors not yet reported to clients, and the resync
 * settings of the old mirror, and starts when the device is resumed.
 * @throws ControlError with code `busy` if the device would shrink while clients are connected, or
 *   any error from building the table. The device then keeps its old table.
 */
export function swapTable(
  parts: BuiltDevice,
  request: BuildRequest,
  environment: TargetEnvironment,
): void {
  const isSmaller = parseTableText(request.table).sectors < parts.mapped.sectors;
  if (isSmaller && parts.exported.connections > 0) {
    const reason = 'a client has connected and relies on the current size';
    throw new ControlError('busy', `cannot shrink ${request.name}: ${reason}`);
  }
  const { table, mirror, legSuperblocks, lowerDevices } = buildDeviceTable(
    request,
    environment,
    parts.clientStats,
  );
  parts.legSuperblocks = legSuperblocks;
  parts.lowerDevices = lowerDevices;
  if (mirror !== null && parts.mirror !== null) {
    // The unreported writeback errors and the resync settings exist only in memory, so the new
    // mirror inherits them.
    mirror.writebackErrors = parts.mirror.writebackErrors;
    mirror.resync.inheritSettings(parts.mirror.resync);
  }
  parts.mirror?.lifecycle.retire();
  parts.mapped.swapTable(table);
  parts.mirror = mirror;
}

/**
 * Builds the targets of a table. A mirror is constructed but not started.
 * @throws ControlError
 */
export function buildDeviceTable(
  request: BuildRequest,
  environment: TargetEnvironment,
  clientStats = new IoStats(),
): {
  readonly table: Table;
  readonly mirror: MirrorDevice | null;
  readonly legSuperblocks: LegSuperblockStore | null;
  readonly lowerDevices: readonly BlockDevice[];
} {
  let mirror: MirrorDevice | null = null;
  let legSuperblocks: LegSuperblockStore | null = null;
  const build: BuildMirror = (parts, devices) => {
    const { args } = parts;
    checkRegionSize(args.regionSectors, devices.slice(0, args.legs.length));
    const { plan, stateFile, log: existingLog } = request;
    assert(plan !== null, 'cannot start a mirror without a plan');
    const device = args.logDevice === null ? undefined : devices[args.legs.length];
    const log = device === undefined ? null : { device, existingLog };
    const bindings = toLegBindings(args, devices, request.legs);
    const start = loadMirrorFromPlan(plan, bindings, { args, stateFile, log });
    legSuperblocks = start.legSuperblocks;
    mirror = createMirror(request, start, parts, environment, clientStats);
    return new MirrorTarget(parts, mirror);
  };
  try {
    const { legs, readOnly } = request;
    const spec = parseTableText(request.table, [...targetTypes, createMirrorTargetType(build)]);
    const devices = spec.lines.map((line) =>
      line.spec.devices.map(({ path }) => legs.getDeviceOrAbsent(path)),
    );
    const table = buildTable(readOnly ? toReadOnlySpec(spec) : spec, devices, environment);
    return { table, mirror, legSuperblocks, lowerDevices: mirror === null ? devices.flat() : [] };
  } catch (error) {
    throw tableErrorToControlError(error);
  }
}

/**
 * Maps the `mapped` device of each device in this thread to its parts, so that stacked devices can
 * be traversed.
 */
const builtDevices = new WeakMap<BlockDevice, BuiltDevice>();

/**
 * Returns the remote NBD exports that a device uses, directly or through stacked devices. Exports
 * that are legs of a mirror are not included.
 */
export function listRemoteDevices({ lowerDevices }: BuiltDevice): readonly RemoteDevice[] {
  return lowerDevices.flatMap((device) => {
    const lower = builtDevices.get(device);
    if (lower !== undefined) return listRemoteDevices(lower);
    const local = device instanceof RemoteLeg ? device.localDevice : device;
    return local instanceof RemoteDevice ? [local] : [];
  });
}

/** Returns a copy of `spec` that does not require writable devices, for a read-only device. */
function toReadOnlySpec(spec: TableSpec): TableSpec {
  const lines = spec.lines.map((line) => {
    const devices = line.spec.devices.map((reference) => ({ ...reference, writable: false }));
    return { ...line, spec: { ...line.spec, devices } };
  });
  return { ...spec, lines };
}

/**
 * Throws if a region is smaller than the logical block of a leg. Resync copies one region at a
 * time, so a region must consist of whole blocks on every leg.
 */
function checkRegionSize(regionSectors: number, devices: readonly BlockDevice[]): void {
  for (const { name, limits } of devices) {
    if (sectorsToBytes(regionSectors) >= limits.logicalBlockSize) continue;
    throw new TableError(
      `the region size (${sectorsToBytes(regionSectors)} bytes) is smaller than the ` +
        `logical block size of leg ${name} (${limits.logicalBlockSize} bytes)`,
    );
  }
}

/**
 * Pairs each leg of the mirror line with its open device, or with the reason why the leg is
 * missing.
 */
function toLegBindings(
  args: MirrorArgs,
  devices: readonly BlockDevice[],
  legs: LegSource,
): readonly LegBinding[] {
  return args.legs.map(({ path, startSector }, i) => {
    const missingReason = legs.missing.get(path) ?? null;
    return {
      path,
      startSector,
      device: missingReason === null ? (devices[i] ?? null) : null,
      missingReason,
    };
  });
}

/**
 * Constructs the mirror from its loaded metadata and the options in `rules`, without starting it.
 * @throws ControlError with code `bad-argument` if the read policy is invalid
 */
function createMirror(
  { name, rules, onEvent, eventNr }: BuildRequest,
  { legSuperblocks: _, ...start }: LoadedMirror,
  { sectors, args }: MirrorTargetConfig,
  environment: TargetEnvironment,
  clientStats: IoStats,
): MirrorDevice {
  const { readPolicy, legTimeout = [], slowLeg, checksums, verifyReads, onPeerLoss } = rules;
  return new MirrorDevice({
    ...environment,
    ...start,
    name,
    sectors,
    regionSectors: args.regionSectors,
    readPolicy: requireReadPolicy(readPolicy),
    legTimeoutMs: (leg) => resolveLegTimeoutMs(legTimeout, leg),
    slowLeg: slowLeg === undefined ? undefined : parseSlowLeg(slowLeg),
    keepsChecksums: checksums === undefined ? undefined : checksums === 'on',
    verifyReads,
    onPeerLoss,
    isShared: isLegUri,
    clientStats,
    eventNr,
    onEvent,
    wallClockMs: () => Date.now(),
  });
}
