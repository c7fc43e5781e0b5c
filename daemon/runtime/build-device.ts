/** From table lines to a device: open what they name, put the targets together, all or nothing. */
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
 * Both engines receive a complete definition when a device starts and again with every table swap, and neither keeps
 * settings from an earlier one. A setting that is added here therefore reaches a worker thread exactly as it reaches
 * the node engine.
 */
export interface TableDefinition {
  readonly name: string;
  readonly table: string;
  readonly readOnly: boolean;
  readonly rules: MirrorPolicy;
  /** How the mirror starts, or null if the table has no mirror. */
  readonly plan: MirrorPlan | null;
  /** The contents of the mirror's `disk` log, or null if there is no such log or the log is to be initialized. */
  readonly log: Uint8Array | null;
  /** The last event number of the mirror that this one replaces. */
  readonly eventNr: number;
}

/** Where the devices of a table come from. */
interface LegSource {
  /** Legs that are not there, and why. */
  readonly missing: ReadonlyMap<string, string>;
  getDeviceOrAbsent(path: string): BlockDevice;
  /** The device of a leg that the control thread has opened, or borrowed, just now. */
  attach(leg: LegHandle | StackedLegHandle): BlockDevice;
}

/** A table definition, together with the objects that exist only in the thread that runs the device. */
export interface BuildRequest extends TableDefinition {
  readonly legs: LegSource;
  /** See `OpenLegs.setFile`. */
  readonly stateFile: BlockDevice | null;
  readonly onEvent: (event: MirrorEvent) => void;
}

export interface BuiltDevice {
  readonly mapped: MappedDevice;
  readonly exported: Export;
  /** That of the live table. */
  mirror: MirrorDevice | null;
  /** Who knows what is on the legs of a set with the native log. */
  legSuperblocks: LegSuperblockStore | null;
  /** Of a table without a mirror: what its lines name. A mirror sees to its own. */
  lowerDevices: readonly BlockDevice[];
  attach(leg: LegHandle | StackedLegHandle): BlockDevice;
  /** What clients have asked of it, and how long that took. */
  readonly clientStats: IoStats;
}

/**
 * Puts the device together. The legs stay the caller's to close when this fails.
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
 * Puts another table under a device that is suspended and, if it is a mirror, frozen. Its mirror
 * begins when the device is resumed.
 * @throws ControlError the device has its table still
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
  if (mirror !== null && parts.mirror !== null)
    mirror.writebackErrors = parts.mirror.writebackErrors;
  parts.mirror?.lifecycle.retire();
  parts.mapped.swapTable(table);
  parts.mirror = mirror;
}

/** @throws ControlError */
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

/** Devices that others stand on, in this thread. */
const builtDevices = new WeakMap<BlockDevice, BuiltDevice>();

/** What other servers serve of the device, without a mirror between. */
export function listRemoteDevices({ lowerDevices }: BuiltDevice): readonly RemoteDevice[] {
  return lowerDevices.flatMap((device) => {
    const lower = builtDevices.get(device);
    if (lower !== undefined) return listRemoteDevices(lower);
    const local = device instanceof RemoteLeg ? device.localDevice : device;
    return local instanceof RemoteDevice ? [local] : [];
  });
}

/** Without writers a reference need not be writable. */
function toReadOnlySpec(spec: TableSpec): TableSpec {
  const lines = spec.lines.map((line) => {
    const devices = line.spec.devices.map((reference) => ({ ...reference, writable: false }));
    return { ...line, spec: { ...line.spec, devices } };
  });
  return { ...spec, lines };
}

/** Regions are copied whole, so they are made of whole blocks of every leg. */
function checkRegionSize(regionSectors: number, devices: readonly BlockDevice[]): void {
  for (const { name, limits } of devices) {
    if (sectorsToBytes(regionSectors) >= limits.logicalBlockSize) continue;
    throw new TableError(
      `the region size (${sectorsToBytes(regionSectors)} bytes) is smaller than the ` +
        `logical block size of leg ${name} (${limits.logicalBlockSize} bytes)`,
    );
  }
}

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
