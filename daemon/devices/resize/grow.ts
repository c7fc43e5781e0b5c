/**
 * Measures the legs of a device that is to grow, validates the new size, and grows the device in
 * place. Both resize.ts and the code that adds a snapshot store use these steps.
 */
import { sectorsToBytes, sectorsFloor } from '../../../core/base/units.ts';
import { ControlError } from '../../../core/control/error.ts';
import { shellQuote } from '../../../core/control/shell-quote.ts';
import {
  computeGrownCapacity,
  computeMinLegSectors,
  locateTrailer,
} from '../../../core/mirror/format/layout.ts';
import type { LegRecord } from '../../../core/mirror/superblock/update.ts';
import { reprobeLegs } from '../../nbd/attach/udev.ts';
import { RemoteLeg } from '../../nbd/remote/leg.ts';
import { countSpecRegions, minRegionSectors } from '../../state/spec/geometry.ts';
import { isManagedExternally } from '../../state/device-record.ts';
import type { DeviceSpec, MirrorSpec } from '../../state/spec/spec.ts';
import type { Device } from '../device.ts';
import type { FileGrowth } from '../../legs/allocate-store.ts';
import { getExtendableFile } from '../../legs/reserve-metadata.ts';
import { BLOCK_SECTORS, roundUp } from '../../../core/snapshot/layout.ts';
import { findLegHost, isLegFile } from '../../legs/extendable.ts';
import type { LegDevice } from '../../legs/open-leg.ts';
import { isActiveState } from '../../../core/mirror/legs/leg-state.ts';
import { computeDefaultCapacity } from '../../legs/margin.ts';
import { extendPeerLegs, MIN_SPARE_BYTES } from '../peers/legs.ts';

/**
 * Checks that the device record can be written, by saving it. A resize has to store the new position of
 * the legs' metadata there, so call this before any leg is extended.
 * @throws ControlError with code `io`
 */
export async function checkRecordWritable({ recordWriter }: Device): Promise<void> {
  await recordWriter.commit();
}

/**
 * Grows a mirror whose legs have the space for `spec`. The caller has used `checkRecordWritable`.
 * @throws ControlError with code `busy` if a leg does not stay in sync; with code `io`, in which
 *   case the mirror may have either size
 */
export async function growMirrorTo(device: Device, spec: MirrorSpec): Promise<void> {
  const { currentLegs, runner } = device;
  const deviceSectors = new Map([...currentLegs.devices].map(([path, leg]) => [path, leg.sectors]));
  const { sectors, originSectors } = spec;
  try {
    await runner.call('grow', { sectors, originSectors, deviceSectors });
  } finally {
    // Even a failed growth may have moved the metadata of some legs.
    await recordLiveSize(device);
  }
  await reprobeLegs(currentLegs.devices.values());
}

/** Copies the size of the running mirror, and the places of its metadata, to the device and its record. */
export async function recordLiveSize(device: Device): Promise<void> {
  const live = await device.runner.call('status', null);
  const states = await device.runner.call('get-leg-states', null);
  device.definition = { ...device.definition, spec: live.spec };
  // The superblocks are authoritative, so the record may follow later.
  await device.recordWriter.save({ definition: device.definition, legs: states?.legs });
}

/**
 * Checks that the device can grow now, and returns its live spec. For each leg, also returns the
 * number of data sectors that the leg can hold, and the leg's size when its metadata was placed.
 * `defaultSectors` is the largest size that leaves each disk its margin.
 * @param isStoreOnly true if only the snapshot store grows. A mirror on files may then be degraded, because
 *   each file is extended when it returns (membership/missed-growth.ts). A cluster manager does the same
 *   with the files behind its exports. The result lists only the active legs.
 * @throws ControlError with code `busy`
 */
export async function measureLegs(
  device: Device,
  isStoreOnly = false,
): Promise<{
  spec: DeviceSpec;
  capacities: number[];
  recordedSectors: number[];
  defaultSectors: number;
  isStoreOnly: boolean;
}> {
  const { runner, currentLegs } = device;
  const live = await runner.call('status', null);
  const states = (await runner.call('get-leg-states', null))?.legs ?? [];
  const areFiles =
    isManagedExternally(device.definition) || states.every(({ path }) => isLegFile(device, path));
  if (!isStoreOnly || !areFiles) checkAllInSync(device, states);
  const inactive = states.filter(({ state }) => !isActiveState(state)).map(({ path }) => path);
  const spec =
    live.spec.kind === 'mirror'
      ? { ...live.spec, legs: live.spec.legs.filter((path) => !inactive.includes(path)) }
      : live.spec;
  const open = spec.legs.flatMap((path) => currentLegs.devices.get(path) ?? []);
  await reconnectGrownExports(device, open);
  for (const leg of open) await leg.refreshSize();
  const legs = spec.legs.map((path) => {
    const sectors = currentLegs.getBlockDevice(path)?.sectors ?? 0;
    const diskSectors = states.find((leg) => leg.path === path)?.deviceSectors;
    const recordedSectors =
      diskSectors === undefined ? sectors : diskSectors - currentLegs.getDataOffset(path);
    return { path, recordedSectors, sectors };
  });
  const capacities = legs.map((leg) =>
    spec.kind === 'mirror' ? computeGrownCapacity(leg, spec) : leg.sectors,
  );
  const defaults = legs.map((leg) =>
    spec.kind === 'mirror' ? computeDefaultCapacity(currentLegs, leg.path, leg, spec) : leg.sectors,
  );
  return {
    isStoreOnly,
    spec,
    capacities,
    defaultSectors: Math.min(...defaults),
    recordedSectors: legs.map((leg) => leg.recordedSectors),
  };
}

/** Returns the open legs that a growth would extend. An inactive leg may not respond. */
export async function listActiveLegs({ runner, currentLegs }: Device): Promise<readonly string[]> {
  const states = (await runner.call('get-leg-states', null))?.legs ?? [];
  return currentLegs.openPaths.filter((leg) =>
    states.some(({ path, state }) => path === leg && isActiveState(state)),
  );
}

type Measured = Awaited<ReturnType<typeof measureLegs>>;

/** Returns the size that leg `i` needs to hold `sectors` of data, or null if it is large enough. */
function planLegSectors(measured: Measured, i: number, sectors: number): number | null {
  const { spec, capacities, recordedSectors } = measured;
  if (sectors <= (capacities[i] ?? 0)) return null;
  if (spec.kind !== 'mirror') return sectors;
  const needed = computeMinLegSectors(sectors, spec.regionSectors);
  // The new metadata must not overlap the present metadata.
  const trailer = locateTrailer(needed, countSpecRegions({ ...spec, sectors }));
  return Math.max(needed, roundUp((recordedSectors[i] ?? 0) + 2 * trailer.sectors, BLOCK_SECTORS));
}

/** Returns each local leg file with the size that it needs to hold `sectors` of data. */
export function planFileGrowth(device: Device, measured: Measured, sectors: number): FileGrowth[] {
  return measured.spec.legs.flatMap((path, i) => {
    const file = getExtendableFile(device.currentLegs, path);
    if (file === undefined) return [];
    return { file, sectors: planLegSectors(measured, i, sectors) ?? file.sectors };
  });
}

/**
 * Has the peers extend their leg files to hold `sectors` of data, and adopts the new sizes.
 * @param storeSectors the part of the growth that will be allocated at once
 * @throws ControlError with code `no-space`, `io` or `busy`
 */
export async function growPeerLegs(
  device: Device,
  measured: Measured,
  sectors: number,
  storeSectors = 0,
): Promise<void> {
  const { name } = device;
  const legs = measured.spec.legs.flatMap((leg, i) => {
    const host = findLegHost(name, leg);
    const needed = planLegSectors(measured, i, sectors);
    return host === undefined || needed === null ? [] : { leg, host, sectors: needed };
  });
  if (legs.length === 0) return;
  const sparseBytes = Math.min(MIN_SPARE_BYTES, sectorsToBytes(sectors - measured.spec.sectors));
  await extendPeerLegs(name, legs, Math.max(sparseBytes, sectorsToBytes(storeSectors)));
  const { spec, capacities } = await measureLegs(device, measured.isStoreOnly);
  const lost = legs.find(
    ({ leg }) => (capacities[spec.legs.findIndex((path) => path === leg)] ?? 0) < sectors,
  );
  if (lost !== undefined)
    throw new ControlError(
      'io',
      `cannot grow ${name}: host ${lost.host} does not respond. Try again`,
    );
}

/** @throws ControlError with code `unsupported` if a mirror of `sectors` had too many regions */
export function checkRegionLimit({ name }: Device, spec: MirrorSpec, sectors: number): void {
  if (spec.regionSectors >= minRegionSectors(sectors)) return;
  throw new ControlError(
    'unsupported',
    `cannot resize ${name}: its region size is too small for ${sectorsToBytes(sectors)} bytes. ` +
      `To use larger regions, create it again with --from and the new size. ${formatDismantling(name)}`,
  );
}

/**
 * Reconnects the remote legs that have grown, because NBD reports the size of an export only in the
 * handshake. Client I/O is suspended meanwhile.
 * @throws ControlError with code `busy` if a server does not respond
 */
async function reconnectGrownExports(device: Device, legs: readonly LegDevice[]): Promise<void> {
  const remote = legs.filter((leg) => leg instanceof RemoteLeg);
  const results = await Promise.all(remote.map((leg) => leg.probeGrowth()));
  const grown = results.filter((grownLeg) => grownLeg !== null);
  if (grown.length === 0) return;
  try {
    // The state of the device stays the same, so that an automatic growth makes no command fail.
    if (!device.isSuspended) await device.runner.call('suspend', { flush: true });
    const renewed = await Promise.all(grown.map((grownLeg) => grownLeg.reconnect()));
    const unresponsive = grown[renewed.indexOf(false)];
    if (unresponsive !== undefined) {
      const reason = `leg ${unresponsive.name} has grown, but its server is not responding. Try again later`;
      throw new ControlError('busy', `cannot resize ${device.name}: ${reason}`, {
        code: 'leg-not-ready',
      });
    }
  } finally {
    for (const grownLeg of grown) grownLeg.close();
    if (!device.isSuspended) await device.runner.call('resume', null);
  }
}

/** @throws ControlError with code `busy` if a leg of a mirror is not in sync */
function checkAllInSync({ name }: Device, states: readonly LegRecord[]): void {
  const leg = states.find(({ state }) => state !== 'in-sync');
  if (leg === undefined) return;
  const hint = 'Bring the leg back in sync or remove it first';
  throw new ControlError('busy', `cannot resize ${name}: leg ${leg.path} is ${leg.state}. ${hint}`);
}

/**
 * Grows a linear device whose leg has `sectors`. The flush makes the leg's size durable before the
 * record relies on that size, and the record is durable before clients can use the new sectors.
 * @throws ControlError with code `io`, in which case the running device keeps its size
 */
export async function growLinearTo(device: Device, sectors: number): Promise<void> {
  const { definition, currentLegs, recordWriter, runner } = device;
  const next = { ...definition, spec: { ...definition.spec, sectors } };
  const deviceSectors = new Map([...currentLegs.devices].map(([path, leg]) => [path, leg.sectors]));
  await device.suspend(true);
  try {
    await recordWriter.commit({ definition: next });
    await runner.call('grow', { sectors, originSectors: undefined, deviceSectors });
    device.definition = next;
  } catch (error) {
    await recordWriter.save({ definition });
    throw error;
  } finally {
    await device.resume();
  }
}

/**
 * Returns the new size in sectors: `sizeBytes`, or else as much as `capacity` allows.
 * @throws ControlError if `sizeBytes` is not a multiple of the block size, is below the current
 *   size (`sectors`), or grows the device beyond `capacity` sectors
 */
export function chooseSectors(
  { name, exported }: Device,
  sizeBytes: number | null,
  sectors: number,
  capacity: number,
): number {
  const block = exported.logicalBlockBytes;
  const maxBytes = sectorsToBytes(capacity - (capacity % sectorsFloor(block)));
  const currentBytes = sectorsToBytes(sectors);
  const bytes = sizeBytes ?? Math.max(maxBytes, currentBytes);
  if (bytes % block !== 0)
    throw new ControlError(
      'bad-argument',
      `the size must be a multiple of ${block} bytes, got ${bytes}`,
    );
  if (bytes < currentBytes) {
    throw new ControlError(
      'would-lose-data',
      `cannot shrink ${name} (${currentBytes} bytes) in place. Create it again with --from. ${formatDismantling(name)}`,
    );
  }
  if (bytes <= Math.max(maxBytes, currentBytes)) return sectorsFloor(bytes);
  const message = `cannot resize ${name} to ${bytes} bytes: its legs have space for only ${maxBytes}`;
  throw new ControlError('bad-leg', message, { code: 'legs-too-small' });
}

function formatDismantling(name: string): string {
  return `Before that, run: dmio remove ${shellQuote(name)}. Then, for each leg, run: dmio zero-superblock LEG`;
}
