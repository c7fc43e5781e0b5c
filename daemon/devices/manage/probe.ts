/** Who is at a path that has just been opened for a mirror that runs. It is only read; resync-decision.ts decides. */
import { assert } from '../../../core/base/assert.ts';
import type { BlockDevice } from '../../../core/block/device.ts';
import { ControlError } from '../../../core/control/error.ts';
import { isLegUri } from '../../../core/control/leg-name.ts';
import { isActiveState } from '../../../core/mirror/legs/leg.ts';
import type { LegMetadata, Superblock } from '../../../core/mirror/format/superblock.ts';
import { readLegIdentity } from '../../legs/identity.ts';
import { LegChecksums } from '../../legs/leg-checksums.ts';
import { FLUSH_COMMAND, submitBlockCommand } from '../../legs/proxy-device.ts';
import { readLegDump, readLegsMetadata } from '../../legs/metadata.ts';
import { RemoteLeg } from '../../remote/leg.ts';
import type { DetachedLeg } from './detached-legs.ts';
import type { ProbeResult } from './resync-decision.ts';
import {
  findLegsWithMetadata,
  checkLegReachable,
  type LegWithMetadata,
} from '../checks/foreign-metadata.ts';
import { requireMirrorStatus, type LegContext } from './context.ts';
import { open } from 'node:fs/promises';
import { sectorsToBytes } from '../../../core/base/units.ts';
import { readSectors } from '../../legs/sector-io.ts';
import { isZero } from '../../../core/mirror/resync/compare-bytes.ts';

const NO_METADATA: LegMetadata = { kind: 'none' };

/** What is at `path` now, beside what the leg was. @throws ControlError no-leg: it does not answer */
export async function probeLeg(
  context: LegContext,
  path: string,
  detachedLeg: DetachedLeg,
): Promise<ProbeResult> {
  const { name, getCurrentLegs, environment } = context;
  const { history, baseline, remoteState } = detachedLeg;
  const device = getCurrentLegs.devices.get(path);
  const block = requireBlockDevice(context, path);
  // What a device below may have lost the set has on record; until a FLUSH has failed for it, it does not answer.
  if (device === undefined)
    await new Promise((resolve) => submitBlockCommand(block, FLUSH_COMMAND, resolve));
  const onDisk = history === null ? null : await readOneLegMetadata(block, history.deviceSectors);
  if (onDisk !== null && device === undefined) checkLegReachable(path, onDisk);
  const current = device === undefined ? null : await readLegIdentity(device);
  const hasChangedStamp =
    current === null
      ? getCurrentLegs.writeStamps.has(path)
      : baseline?.wasWritten(current) === true;
  const wasWrittenExternally =
    hasChangedStamp || (onDisk?.kind === 'superblock' && (await hasModifiedHead(block, onDisk)));
  if (wasWrittenExternally) {
    const message = `the leg ${current === null ? 'may have been' : 'was'} modified while it was out of the mirror`;
    environment.log.warn({ device: name, leg: path }, `${message}, so it needs a full resync`);
  }
  const isExport = device instanceof RemoteLeg;
  // An export that has lost what it had flushed still says whose it is, but not what it holds.
  const trusted = onDisk !== null && isExport && !device.isContentUnchanged ? NO_METADATA : onDisk;
  let isProvenUnchanged =
    history === null && current !== null && baseline?.isSameAs(current) === true;
  if (isProvenUnchanged && isExport)
    isProvenUnchanged =
      remoteState.remembered.length > 0 && (await isExportIntact(context, device));
  const keys = { previous: detachedLeg.key, current: getCurrentLegs.keys.get(path) ?? '' };
  return { history, onDisk, trusted, wasWrittenExternally, isProvenUnchanged, keys };
}

/** Where the time of a file tells nothing, or there is none, the leg's own checksums may. */
async function hasModifiedHead(
  block: BlockDevice,
  { superblock }: { readonly superblock: Superblock },
): Promise<boolean> {
  if (!superblock.hasChecksums) return false;
  const checksums = LegChecksums.open(block, await readLegDump(block));
  // What cannot be read says nothing of a writer.
  return (await checksums?.hasModifiedHead().catch(() => false)) === true;
}

/** Address and size are no proof: it has shown something that it must hold, and has not come back empty. */
async function isExportIntact(context: LegContext, device: RemoteLeg): Promise<boolean> {
  if (!device.isContentUnchanged) return false;
  const { legs } = await requireMirrorStatus(context);
  const inSyncLeg = legs.find(({ leg, state }) => state === 'in-sync' && !isLegUri(leg));
  return inSyncLeg !== undefined && !(await isExportWiped(device, inSyncLeg.leg));
}

/**
 * No leg is called so; its metadata says which one it is, of those that are out.
 * @throws ControlError no-leg; would-lose-data: a copy of one that is in
 */
export async function identifyMovedLeg(context: LegContext, path: string): Promise<string> {
  const { name, runner } = context;
  const found = await readOneLegMetadata(requireBlockDevice(context, path));
  const noSuchLeg = new ControlError('no-leg', `device ${name} has no leg ${path}`, {
    code: 'unknown-leg',
    leg: path,
  });
  if (found.kind !== 'superblock') throw noSuchLeg;
  const { mirrorUuid, legUuid } = found.superblock;
  let info = await runner.call('leg-of-uuid', { setUuid: mirrorUuid, legUuid });
  if (info !== null && isActiveState(info.state)) {
    // It may have gone from where it was unnoticed: a write finds out.
    await runner.call('record-anew', null);
    info = await runner.call('leg-of-uuid', { setUuid: mirrorUuid, legUuid });
  }
  if (info === null) throw noSuchLeg;
  if (!isActiveState(info.state)) return info.leg;
  throw new ControlError(
    'would-lose-data',
    `leg ${path} is a copy of leg ${info.leg}, which is ${info.state} in ${name}. To ` +
      'overwrite it and add it as a new leg, use dmio leg add --force',
  );
}

/**
 * Servers may have two names for one export. Its metadata names a leg that is in; so does that of a copy, but it
 * stays as it is when the leg gets a new one.
 * @throws ControlError exists
 */
export async function checkNotAlias(
  { name, runner, getCurrentLegs }: LegContext,
  path: string,
  marked: readonly LegWithMetadata[],
): Promise<void> {
  const superblock = firstSuperblock(marked);
  if (superblock === null) return;
  const { mirrorUuid, legUuid, sequence } = superblock;
  const knownLeg = await runner.call('leg-of-uuid', { setUuid: mirrorUuid, legUuid });
  if (knownLeg === null || !isActiveState(knownLeg.state)) return;
  await runner.call('record-anew', null);
  if (firstSuperblock(await findLegsWithMetadata(getCurrentLegs, [path]))?.sequence === sequence)
    return;
  throw new ControlError(
    'exists',
    `${path} is another path to leg ${knownLeg.leg}, which is already part of ${name}`,
  );
}

function firstSuperblock([first]: readonly LegWithMetadata[]): Superblock | null {
  return first?.metadata.kind === 'superblock' ? first.metadata.superblock : null;
}

function requireBlockDevice({ getCurrentLegs }: LegContext, path: string): BlockDevice {
  const block = getCurrentLegs.getBlockDevice(path);
  assert(block !== undefined, 'cannot probe a leg that is not open');
  return block;
}

/** `knownSectors`: how long it was; it may have grown while it was out. */
async function readOneLegMetadata(
  device: BlockDevice,
  knownSectors?: number,
): Promise<LegMetadata> {
  const [found = NO_METADATA] = await readLegsMetadata([{ device, knownSectors }]);
  return found;
}

/** Whether a remote leg that came back has lost everything. */

const SAMPLE_COUNT = 64;

/** Reads a few places of both: nothing but zeros on the leg, and something on the member. */
export async function isExportWiped(leg: RemoteLeg, inSyncPath: string): Promise<boolean> {
  const block = Math.max(leg.limits.logicalBlockSize, 4096);
  const blocks = Math.floor(sectorsToBytes(leg.sectors) / block);
  const step = Math.max(1, Math.floor(blocks / SAMPLE_COUNT));
  const inSyncLeg = await open(inSyncPath, 'r');
  let hasContent = false;
  try {
    for (let at = 0; at < blocks; at += step) {
      const { buffer } = await inSyncLeg.read(Buffer.alloc(block), 0, block, at * block);
      if (isZero(buffer, block)) continue;
      hasContent = true;
      if (!isZero(await readSectors(leg, (at * block) / 512, block / 512), block)) return false;
    }
  } finally {
    await inSyncLeg.close();
  }
  return hasContent;
}
