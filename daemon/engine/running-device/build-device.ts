/**
 * Builds a running device from its spec and its open legs.
 *
 * This code runs in the thread that performs the device's I/O: the control thread with the `node`
 * engine, or a worker thread with the `uring` engine. A device is built completely or not at all.
 */
import type { BlockDevice } from '../../../core/block/device.ts';
import { sectorsToBytes } from '../../../core/base/units.ts';
import { SuspendableDevice } from '../../../core/target/suspendable.ts';
import type { Target, TargetEnvironment } from '../../../core/target/target.ts';
import { Export } from '../../../core/export/export.ts';
import type { MirrorEvent } from '../../../core/mirror/options.ts';
import type { MirrorSettings } from '../../../core/mirror/settings.ts';
import type { LegSuperblockStore } from '../../../core/mirror/superblock/leg-store.ts';
import { MirrorDevice } from '../../../core/mirror/mirror.ts';
import { RemoteDevice } from '../../../core/remote/device.ts';
import { Forwarder } from '../../../core/remote/forwarder.ts';
import type { IoStats } from '../../../core/stats/io-stats.ts';
import { ControlError } from '../../../core/control/error.ts';
import { isLegUri, isPeerLeg } from '../../../core/control/leg-name.ts';
import { resolveLegTimeoutMs } from '../../../core/control/leg-timeout.ts';
import { assert } from '../../../core/base/assert.ts';
import { RemoteLeg } from '../../nbd/remote/leg.ts';
import type { DeviceSpec, MirrorSpec } from '../../state/spec/spec.ts';
import { confirmObstacles, listLostRanges, repairStore, retryObstacles } from './store-repair.ts';
import { ForwardTarget } from '../../../core/target/forward.ts';
import {
  TopDevice,
  type SnapshotMessage,
  type StoreStart,
  type TopDeviceOptions,
} from './top-device.ts';
import { MirrorTarget } from '../../../core/target/mirror.ts';
import {
  getOptionCodes,
  keepsExternalWrites,
  loadMirrorFromPlan,
  type MirrorPlan,
  type LoadedMirror,
  type MirrorDevices,
} from './mirror-plan.ts';
import type { LegHandle } from '../../legs/open-leg.ts';
import {
  encodeSafetyOptions,
  withDefaults,
  type GivenOptions,
} from '../../../core/control/options.ts';
import { parseReadPolicy } from '../../../core/control/option-types.ts';
import type { RollbackGuardStore } from '../../../core/mirror/superblock/rollback-guard.ts';
import { LinearTarget } from '../../../core/target/linear.ts';
import type { QueueLimits } from '../../../core/block/limits.ts';
import { CHECKSUM_CACHE, CLIENT_LOAD, createClientStats } from './shared-tables.ts';

/**
 * Everything that defines a device, apart from its open legs, as plain data. A field that is added
 * here reaches both engines in the same way.
 */
export interface BuildDefinition {
  readonly name: string;
  readonly spec: DeviceSpec;
  readonly readOnly: boolean;
  readonly options: GivenOptions;
  /** The logical block size of a mirror, or undefined to use the largest of its legs. */
  readonly blockBytes?: number | undefined;
  /** True if a cluster manager has chosen the writer epoch. */
  readonly isEpochFixed?: true | undefined;
  /** The metadata and leg states with which a mirror starts, or null for other devices. */
  readonly plan: MirrorPlan | null;
}

interface LegSource extends MirrorDevices {
  /** Returns the block device for a leg that the control thread has opened while the device runs. */
  attach(leg: LegHandle): BlockDevice;
}

/** A definition, together with the objects that exist only in the thread that runs the device. */
export interface BuildRequest extends BuildDefinition {
  readonly legs: LegSource;
  readonly onEvent: (event: MirrorEvent) => void;
  readonly onSnapshotEvent: (event: SnapshotMessage) => void;
  /** Called when the device's size or checkpoints have changed. */
  readonly onExportChange: () => void;
}

/** The parts that depend on the kind of device. Each is null for the other kinds. */
interface BuiltTarget {
  readonly mirror: MirrorDevice | null;
  readonly legSuperblocks: LegSuperblockStore | null;
  readonly rollbackGuard: RollbackGuardStore | null;
  readonly linear: LinearTarget | null;
  /** The connection to the serving host. */
  readonly forwarder: Forwarder | null;
}

export interface BuiltDevice extends BuiltTarget {
  /** A mirror's legs may have changed since the device was built from this spec. */
  spec: DeviceSpec;
  /** Use this only to suspend or enlarge the device. All I/O must go through `top`. */
  readonly suspendable: SuspendableDevice;
  /** Defines the size and content that NBD clients see. */
  readonly top: TopDevice;
  /** Serves `top` to NBD clients. */
  readonly exported: Export;
  attach(leg: LegHandle): BlockDevice;
  readonly onExportChange: () => void;
  readonly clientStats: IoStats;
}

/**
 * Builds a device and its NBD export. A mirror is constructed but not started. If this fails, the
 * caller remains responsible for closing the legs.
 * @param predecessor a stopped mirror or a disconnected forwarder, whose export and clients the new
 *   device inherits. A failure leaves the predecessor unchanged.
 * @throws ControlError
 */
export function buildDevice(
  request: BuildRequest,
  environment: TargetEnvironment,
  predecessor?: BuiltDevice,
): BuiltDevice {
  const { name, spec, readOnly, legs, onExportChange } = request;
  const clientStats = predecessor?.clientStats ?? createClientStats();
  const onEvent = (event: MirrorEvent): void => {
    request.onEvent(event);
    if (event.kind === 'device-failed' && !request.isEpochFixed) holdClientsOfVolume(parts);
    if (event.kind === 'resync-finished') {
      confirmObstacles(parts);
      repairStore(parts, event.unreadable);
    }
    if (event.kind === 'leg-re-added') retryObstacles(parts);
    if (event.kind === 'scrub-finished') repairStore(parts, listLostRanges(parts));
  };
  const { target, ...built } = buildTarget({ ...request, onEvent }, environment);
  const suspendable = new SuspendableDevice(name, target, spec.sectors, environment.loop);
  const storeStart = chooseStoreStart(request.plan);
  const topOptions: TopDeviceOptions = {
    ...environment,
    getOriginSectors: () => built.mirror?.originSectors ?? 0,
    isMirrorFailed: () => built.mirror?.isBroken === true,
    hasWritebackError: () =>
      built.mirror?.isBroken !== false || built.mirror.writebackErrors.errno !== 0,
    isPreallocated: request.options.preallocate === true,
    onEvent: request.onSnapshotEvent,
    onChange: () => {
      onExportChange();
      repairStore(parts);
    },
  };
  const top =
    predecessor?.top.replaceLower(suspendable, storeStart, topOptions) ??
    new TopDevice(suspendable, storeStart, topOptions);
  if (built.forwarder !== null) top.hold();
  predecessor?.exported.resetHistory();
  const metrics = { clock: environment.clock, stats: clientStats };
  const exported =
    predecessor?.exported ??
    new Export({
      name,
      device: top,
      readOnly,
      metrics,
      getHistory: () => top.layer,
    });
  const attach: LegSource['attach'] = (leg) => legs.attach(leg);
  const fixed = { suspendable, top, exported, clientStats, attach, onExportChange };
  const parts: BuiltDevice = { ...built, ...fixed, spec };
  exported.onWritersGone = () => findRemoteDevice(parts)?.onWritersGone();
  exported.isTakenOver = () => parts.mirror !== null && parts.mirror.takeoverMessage !== null;
  exported.onShutdown = () => {
    parts.mirror?.stopWaitingForLegs();
    if (parts.forwarder !== null) parts.forwarder.isClosing = true;
    else if (!top.awaitsForwarder) return;
    top.awaitsForwarder = false;
    top.release();
  };
  return parts;
}

/**
 * Makes the requests to a volume that another host has taken over wait, including those that the mirror is
 * about to fail. They continue when a forwarder has replaced the mirror (daemon/devices/handover/demotion.ts).
 */
function holdClientsOfVolume({ mirror, top, exported }: BuiltDevice): void {
  if (mirror?.peerLossGate.policy !== 'wait-for-fence' || exported.isShuttingDown) return;
  if (!mirror.legs.every(({ name }) => isPeerLeg(name))) return;
  top.awaitsForwarder = true;
  top.hold();
}

function chooseStoreStart(plan: MirrorPlan | null): StoreStart {
  if (plan === null || plan.isStoreNew === true) return 'none';
  if (plan.assembly.authoritative.originSectors === 0) return 'none';
  // A read-only mirror cannot change its store. Its status reports a suspect leg instead.
  if (plan.approval.isReadOnly) return 'open';
  if (plan.inheritedStore !== undefined) return plan.inheritedStore;
  // A write that bypassed the snapshot layer has changed the snapshots, and was not tracked.
  if (plan.approval.keepsChangedContent) return 'discard';
  // A touched, enlarged or corrupt leg looks like a written one, which is no reason to destroy the snapshots.
  return keepsExternalWrites(plan) ? 'distrust' : 'open';
}

/**
 * Starts a mirror, which stores the leg states and begins any resync, and loads its snapshots. The
 * clients of a forwarder keep waiting until it is connected.
 */
export function startDevice({ mirror, forwarder, top }: BuiltDevice): void {
  mirror?.start();
  if (forwarder === null) top.start();
}

/**
 * Checks the legs and builds the target. A mirror is constructed but not started.
 * @throws ControlError with code `bad-leg`
 */
export function buildTarget(
  request: BuildRequest,
  environment: TargetEnvironment,
): BuiltTarget & { readonly target: Target } {
  const { spec, plan, legs } = request;
  for (const path of spec.legs) checkLeg(request, path, legs.getDeviceOrAbsent(path));
  const none = {
    mirror: null,
    legSuperblocks: null,
    rollbackGuard: null,
    linear: null,
    forwarder: null,
  };
  switch (spec.kind) {
    case 'mirror': {
      assert(plan !== null, 'cannot start a mirror without a plan');
      const start = loadMirrorFromPlan(plan, legs);
      const mirror = createMirror(request, start, spec, environment);
      checkWholeBlocks(spec, mirror.limits);
      const { legSuperblocks, rollbackGuard } = start;
      return { ...none, mirror, legSuperblocks, rollbackGuard, target: new MirrorTarget(mirror) };
    }
    case 'linear': {
      const linear = new LinearTarget(legs.getDeviceOrAbsent(spec.legs[0]), environment.loop);
      checkWholeBlocks(spec, linear.limits);
      return { ...none, linear, target: linear };
    }
    case 'forward': {
      const forwarder = new Forwarder(environment.loop);
      return { ...none, forwarder, target: new ForwardTarget(forwarder, request.blockBytes) };
    }
  }
}

function checkLeg({ spec, readOnly }: BuildDefinition, path: string, leg: BlockDevice): void {
  const refuse = (reason: string) => new ControlError('bad-leg', `leg ${path} ${reason}`);
  if (leg.limits.readOnly && !readOnly) throw refuse('is read-only');
  if (leg.sectors < spec.sectors) {
    const [bytes, requiredBytes] = [leg.sectors, spec.sectors].map(sectorsToBytes);
    throw refuse(`is too small: it has ${bytes} bytes, but the device needs ${requiredBytes}`);
  }
  // Resync copies one region at a time, so a region must consist of whole blocks on every leg.
  const blockBytes = leg.limits.logicalBlockSize;
  if (spec.kind !== 'mirror' || sectorsToBytes(spec.regionSectors) >= blockBytes) return;
  throw new ControlError(
    'bad-leg',
    `the region size (${sectorsToBytes(spec.regionSectors)} bytes) is smaller than the ` +
      `logical block size of leg ${path} (${blockBytes} bytes)`,
  );
}

function checkWholeBlocks({ sectors }: DeviceSpec, { logicalBlockSize }: QueueLimits): void {
  if (sectorsToBytes(sectors) % logicalBlockSize === 0) return;
  throw new ControlError(
    'bad-leg',
    `the size (${sectorsToBytes(sectors)} bytes) must be a multiple of the logical block size of the legs (${logicalBlockSize} bytes)`,
  );
}

/** Returns the NBD export that a linear device uses as its leg, or undefined for any other device. */
export function findRemoteDevice({ linear }: BuiltDevice): RemoteDevice | undefined {
  const local = linear?.leg instanceof RemoteLeg ? linear.leg.localDevice : linear?.leg;
  return local instanceof RemoteDevice ? local : undefined;
}

/**
 * Converts device options to the form that a running mirror uses. An option whose name and type are
 * the same in `MirrorSettings` needs no code here.
 * @param storedCodes the option bytes that the superblock has now
 */
export function toMirrorSettings(
  given: GivenOptions,
  storedCodes: readonly number[],
): MirrorSettings {
  const options = withDefaults(given);
  const { legTimeout, resyncMinRate: min, resyncMaxRate: max } = options;
  const readPolicy = parseReadPolicy(options.readPolicy);
  assert(readPolicy !== undefined, 'the read policy was not validated');
  return {
    ...options,
    optionCodes: encodeSafetyOptions(given, storedCodes),
    readPolicy,
    legTimeoutMs: (leg) => resolveLegTimeoutMs(legTimeout, leg),
    resyncRate: max === 0 ? { min, max: Infinity } : { min: Math.min(min, max), max },
  };
}

/** Constructs the mirror from its loaded metadata and its options, without starting it. */
function createMirror(
  { name, options, blockBytes, plan, onEvent }: BuildRequest,
  { legSuperblocks: _, ...start }: LoadedMirror,
  { sectors, regionSectors }: MirrorSpec,
  environment: TargetEnvironment,
): MirrorDevice {
  return new MirrorDevice({
    ...environment,
    ...start,
    name,
    sectors,
    regionSectors,
    ...toMirrorSettings(options, getOptionCodes(plan)),
    keepsChecksums: options.checksums === 'on',
    blockBytes,
    isShared: isLegUri,
    clientLoad: CLIENT_LOAD,
    checksumCache: CHECKSUM_CACHE,
    onEvent,
    wallClockMs: () => Date.now(),
  });
}
