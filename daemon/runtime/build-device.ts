/** From table lines to a device: open what they name, put the targets together, all or nothing. */
import type { BlockDevice } from '../../core/block/device.ts';
import { bytesOfSectors } from '../../core/base/units.ts';
import { buildTable } from '../../core/dm/build.ts';
import { MappedDevice } from '../../core/dm/mapped-device.ts';
import type { TableSpec } from '../../core/dm/parse.ts';
import type { Table } from '../../core/dm/table.ts';
import { createMirrorTargetType } from '../../core/dm/target-mirror.ts';
import type { BuildMirror, MirrorArgs, MirrorParts } from '../../core/dm/target-mirror.ts';
import { targetTypes } from '../../core/dm/target-types.ts';
import { TableError } from '../../core/dm/target.ts';
import type { TargetEnvironment } from '../../core/dm/target.ts';
import { Export } from '../../core/export/export.ts';
import type { MirrorEvent } from '../../core/mirror/options.ts';
import type { LegSuperblocks } from '../../core/mirror/superblock/leg-store.ts';
import { MirrorSet } from '../../core/mirror/mirror.ts';
import { RemoteDevice } from '../../core/remote/device.ts';
import { IoStats } from '../../core/stats/io-stats.ts';
import { ControlError } from '../../core/control/error.ts';
import { isLegUri } from '../../core/control/leg-name.ts';
import { legTimeoutMs } from '../../core/control/leg-timeout.ts';
import { parseSlowLeg } from '../../core/control/slow-leg.ts';
import { assert } from '../../core/base/assert.ts';
import { RemoteLeg } from '../remote/leg.ts';
import { MirrorTarget } from './mirror-target.ts';
import { readPolicyOf } from '../table/parse-read-policy.ts';
import { startOfPlan, type LegPlace, type SetPlan, type SetStart } from './mirror-plan.ts';
import { readTable, tableErrorOf } from '../table/table.ts';
import type { OpenLeg } from '../legs/open-leg.ts';
import type { LowerLeg } from '../legs/stack.ts';
import type { MirrorRules } from '../state/device-record.ts';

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
  readonly rules: MirrorRules;
  /** How the mirror starts, or null if the table has no mirror. */
  readonly plan: SetPlan | null;
  /** The contents of the mirror's `disk` log, or null if there is no such log or the log is to be initialized. */
  readonly log: Uint8Array | null;
  /** The last event number of the mirror that this one replaces. */
  readonly eventNr: number;
}

/** Where the devices of a table come from. */
interface LegSource {
  /** Legs that are not there, and why. */
  readonly missing: ReadonlyMap<string, string>;
  deviceOf(path: string): BlockDevice;
  /** The device of a leg that the control thread has opened, or borrowed, just now. */
  attach(leg: OpenLeg | LowerLeg): BlockDevice;
}

/** A table definition, together with the objects that exist only in the thread that runs the device. */
export interface AssemblyRequest extends TableDefinition {
  readonly legs: LegSource;
  /** See `OpenLegs.setFile`. */
  readonly setFile: BlockDevice | null;
  readonly onEvent: (event: MirrorEvent) => void;
}

export interface Assembled {
  readonly mapped: MappedDevice;
  readonly exported: Export;
  /** That of the live table. */
  mirror: MirrorSet | null;
  /** Who knows what is on the legs of a set with the native log. */
  native: LegSuperblocks | null;
  /** Of a table without a mirror: what its lines name. A mirror sees to its own. */
  under: readonly BlockDevice[];
  attach(leg: OpenLeg | LowerLeg): BlockDevice;
  /** What clients have asked of it, and how long that took. */
  readonly clients: IoStats;
}

/**
 * Puts the device together. The legs stay the caller's to close when this fails.
 * @throws ControlError
 */
export function assemble(request: AssemblyRequest, environment: TargetEnvironment): Assembled {
  const { name, readOnly, legs } = request;
  const clients = new IoStats();
  const { table, mirror, native, under } = assembleTable(request, environment, clients);
  const mapped = new MappedDevice(name, table, environment.loop);
  const watch = { clock: environment.clock, stats: clients };
  const exported = new Export({ name, device: mapped, readOnly, watch });
  const attach: LegSource['attach'] = (leg) => legs.attach(leg);
  const parts: Assembled = { mapped, exported, mirror, native, under, clients, attach };
  exported.onForsaken = () => {
    for (const remote of remotesOf(parts)) remote.forsaken();
  };
  exported.onShutDown = () => parts.mirror?.waitNoLonger();
  partsOf.set(mapped, parts);
  return parts;
}

/**
 * Puts another table under a device that is suspended and, if it is a mirror, frozen. Its mirror
 * begins when the device is resumed.
 * @throws ControlError the device has its table still
 */
export function swapTable(
  parts: Assembled,
  request: AssemblyRequest,
  environment: TargetEnvironment,
): void {
  const isShorter = readTable(request.table).sectors < parts.mapped.sectors;
  if (isShorter && parts.exported.connections > 0) {
    const why = 'a client has connected and relies on the current size';
    throw new ControlError('busy', `cannot shrink ${request.name}: ${why}`);
  }
  const { table, mirror, native, under } = assembleTable(request, environment, parts.clients);
  parts.native = native;
  parts.under = under;
  if (mirror !== null && parts.mirror !== null) mirror.lostWrites = parts.mirror.lostWrites;
  parts.mirror?.lifecycle.retire();
  parts.mapped.swap(table);
  parts.mirror = mirror;
}

/** @throws ControlError */
export function assembleTable(
  request: AssemblyRequest,
  environment: TargetEnvironment,
  clients = new IoStats(),
): {
  readonly table: Table;
  readonly mirror: MirrorSet | null;
  readonly native: LegSuperblocks | null;
  readonly under: readonly BlockDevice[];
} {
  let mirror: MirrorSet | null = null;
  let native: LegSuperblocks | null = null;
  const build: BuildMirror = (parts, devices) => {
    const { args } = parts;
    refuseSmallRegions(args.regionSectors, devices.slice(0, args.legs.length));
    const { plan, setFile, log: found } = request;
    assert(plan !== null, 'cannot start a mirror without a plan');
    const device = args.logDevice === null ? undefined : devices[args.legs.length];
    const log = device === undefined ? null : { device, found };
    const places = placesOf(args, devices, request.legs);
    const start = startOfPlan(plan, places, { args, setFile, log });
    native = start.native;
    mirror = makeSet(request, start, parts, environment, clients);
    return new MirrorTarget(parts, mirror);
  };
  try {
    const { legs, readOnly } = request;
    const spec = readTable(request.table, [...targetTypes, createMirrorTargetType(build)]);
    const devices = spec.lines.map((line) =>
      line.spec.devices.map(({ path }) => legs.deviceOf(path)),
    );
    const table = buildTable(readOnly ? forReadOnly(spec) : spec, devices, environment);
    return { table, mirror, native, under: mirror === null ? devices.flat() : [] };
  } catch (error) {
    throw tableErrorOf(error);
  }
}

/** Devices that others stand on, in this thread. */
const partsOf = new WeakMap<BlockDevice, Assembled>();

/** What other servers serve of the device, without a mirror between. */
export function remotesOf({ under }: Assembled): readonly RemoteDevice[] {
  return under.flatMap((device) => {
    const lower = partsOf.get(device);
    if (lower !== undefined) return remotesOf(lower);
    const here = device instanceof RemoteLeg ? device.here : device;
    return here instanceof RemoteDevice ? [here] : [];
  });
}

/** Without writers a reference need not be writable. */
function forReadOnly(spec: TableSpec): TableSpec {
  const lines = spec.lines.map((line) => {
    const devices = line.spec.devices.map((reference) => ({ ...reference, writable: false }));
    return { ...line, spec: { ...line.spec, devices } };
  });
  return { ...spec, lines };
}

/** Regions are copied whole, so they are made of whole blocks of every leg. */
function refuseSmallRegions(regionSectors: number, devices: readonly BlockDevice[]): void {
  for (const { name, limits } of devices) {
    if (bytesOfSectors(regionSectors) >= limits.logicalBlockSize) continue;
    throw new TableError(
      `the region size (${bytesOfSectors(regionSectors)} bytes) is smaller than the ` +
        `logical block size of leg ${name} (${limits.logicalBlockSize} bytes)`,
    );
  }
}

function placesOf(
  args: MirrorArgs,
  devices: readonly BlockDevice[],
  legs: LegSource,
): readonly LegPlace[] {
  return args.legs.map(({ path, startSector }, i) => {
    const absence = legs.missing.get(path) ?? null;
    return { path, startSector, device: absence === null ? (devices[i] ?? null) : null, absence };
  });
}

function makeSet(
  { name, rules, onEvent, eventNr }: AssemblyRequest,
  { native: _, ...start }: SetStart,
  { sectors, args }: MirrorParts,
  environment: TargetEnvironment,
  clients: IoStats,
): MirrorSet {
  const { readPolicy, legTimeout = [], slowLeg, checksums, verifyReads, onPeerLoss } = rules;
  return new MirrorSet({
    ...environment,
    ...start,
    name,
    sectors,
    regionSectors: args.regionSectors,
    readPolicy: readPolicyOf(readPolicy),
    legTimeoutMs: (leg) => legTimeoutMs(legTimeout, leg),
    slowLeg: slowLeg === undefined ? undefined : parseSlowLeg(slowLeg),
    keepsChecksums: checksums === undefined ? undefined : checksums === 'on',
    verifyReads,
    onPeerLoss,
    isShared: isLegUri,
    clients,
    eventNr,
    onEvent,
    wallClockMs: () => Date.now(),
  });
}
