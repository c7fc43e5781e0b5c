/** Who is at a path that has just been opened for a mirror that runs. It is only read; resync-decision.ts decides. */
import { assert } from '../../../core/base/assert.ts';
import type { BlockDevice } from '../../../core/block/device.ts';
import { ControlError } from '../../../core/control/error.ts';
import { isLegUri } from '../../../core/control/leg-name.ts';
import { isIn } from '../../../core/mirror/legs/leg.ts';
import type { LegMetadata, Superblock } from '../../../core/mirror/format/superblock.ts';
import { identityOf } from '../../legs/identity.ts';
import { LegSums } from '../../legs/leg-checksums.ts';
import { FLUSH, orderBlock } from '../../legs/proxy-device.ts';
import { legAt, metadataAt } from '../../legs/metadata.ts';
import { RemoteLeg } from '../../remote/leg.ts';
import type { Former } from './detached-legs.ts';
import type { Sighting } from './resync-decision.ts';
import { markedOf, refuseAway, type Marked } from '../checks/foreign-metadata.ts';
import { mirrorOf, type LegWork } from './context.ts';
import { open } from 'node:fs/promises';
import { bytesOfSectors } from '../../../core/base/units.ts';
import { readSectors } from '../../legs/sector-io.ts';
import { isZero } from '../../../core/mirror/resync/compare-bytes.ts';

const NO_METADATA: LegMetadata = { kind: 'none' };

/** What is at `path` now, beside what the leg was. @throws ControlError no-leg: it does not answer */
export async function sightingOf(work: LegWork, path: string, former: Former): Promise<Sighting> {
  const { name, legs, environment } = work;
  const { history, before, detached } = former;
  const device = legs.devices.get(path);
  const block = blockAt(work, path);
  // What a device below may have lost the set has on record; until a FLUSH has failed for it, it does not answer.
  if (device === undefined) await new Promise((ended) => orderBlock(block, FLUSH, ended));
  const told = history === null ? null : await metadataOf(block, history.deviceSectors);
  if (told !== null && device === undefined) refuseAway(path, told);
  const now = device === undefined ? null : await identityOf(device);
  const isTouched = now === null ? legs.rests.has(path) : before?.wasWritten(now) === true;
  const isWritten = isTouched || (told?.kind === 'superblock' && (await hasOtherHead(block, told)));
  if (isWritten) {
    const what = `the leg ${now === null ? 'may have been' : 'was'} modified while it was out of the mirror`;
    environment.log.warn({ device: name, leg: path }, `${what}, so it needs a full resync`);
  }
  const isExport = device instanceof RemoteLeg;
  // An export that has lost what it had flushed still says whose it is, but not what it holds.
  const found = told !== null && isExport && !device.isAsItWas ? NO_METADATA : told;
  let isProven = history === null && now !== null && before?.isSameAs(now) === true;
  if (isProven && isExport)
    isProven = detached.remembered.length > 0 && (await holds(work, device));
  const keys = { was: former.key, is: legs.keys.get(path) ?? '' };
  return { history, told, found, isWritten, isProven, keys };
}

/** Where the time of a file tells nothing, or there is none, the leg's own checksums may. */
async function hasOtherHead(
  block: BlockDevice,
  { superblock }: { readonly superblock: Superblock },
): Promise<boolean> {
  if (!superblock.hasSums) return false;
  const sums = LegSums.of(block, await legAt(block));
  // What cannot be read says nothing of a writer.
  return (await sums?.hasOtherHead().catch(() => false)) === true;
}

/** Address and size are no proof: it has shown something that it must hold, and has not come back empty. */
async function holds(work: LegWork, device: RemoteLeg): Promise<boolean> {
  if (!device.isAsItWas) return false;
  const { legs } = await mirrorOf(work);
  const member = legs.find(({ leg, state }) => state === 'in-sync' && !isLegUri(leg));
  return member !== undefined && !(await isWiped(device, member.leg));
}

/**
 * No leg is called so; its metadata says which one it is, of those that are out.
 * @throws ControlError no-leg; would-lose-data: a copy of one that is in
 */
export async function whichLeg(work: LegWork, path: string): Promise<string> {
  const { name, runner } = work;
  const found = await metadataOf(blockAt(work, path));
  const stranger = new ControlError('no-leg', `device ${name} has no leg ${path}`, {
    code: 'unknown-leg',
    leg: path,
  });
  if (found.kind !== 'superblock') throw stranger;
  const { setUuid, legUuid } = found.superblock;
  let facts = await runner.call('leg-of-uuid', { setUuid, legUuid });
  if (facts !== null && isIn(facts.state)) {
    // It may have gone from where it was unnoticed: a write finds out.
    await runner.call('record-anew', null);
    facts = await runner.call('leg-of-uuid', { setUuid, legUuid });
  }
  if (facts === null) throw stranger;
  if (!isIn(facts.state)) return facts.leg;
  throw new ControlError(
    'would-lose-data',
    `leg ${path} is a copy of leg ${facts.leg}, which is ${facts.state} in ${name}. To ` +
      'overwrite it and add it as a new leg, use dmio leg add --force',
  );
}

/**
 * Servers may have two names for one export. Its metadata names a leg that is in; so does that of a copy, but it
 * stays as it is when the leg gets a new one.
 * @throws ControlError exists
 */
export async function refuseSecondName(
  { name, runner, legs }: LegWork,
  path: string,
  marked: readonly Marked[],
): Promise<void> {
  const said = superblockIn(marked);
  if (said === null) return;
  const { setUuid, legUuid, sequence } = said;
  const own = await runner.call('leg-of-uuid', { setUuid, legUuid });
  if (own === null || !isIn(own.state)) return;
  await runner.call('record-anew', null);
  if (superblockIn(await markedOf(legs, [path]))?.sequence === sequence) return;
  throw new ControlError(
    'exists',
    `${path} is another path to leg ${own.leg}, which is already part of ${name}`,
  );
}

function superblockIn([first]: readonly Marked[]): Superblock | null {
  return first?.metadata.kind === 'superblock' ? first.metadata.superblock : null;
}

function blockAt({ legs }: LegWork, path: string): BlockDevice {
  const block = legs.blockAt(path);
  assert(block !== undefined, 'cannot probe a leg that is not open');
  return block;
}

/** `knownSectors`: how long it was; it may have grown while it was out. */
async function metadataOf(device: BlockDevice, knownSectors?: number): Promise<LegMetadata> {
  const [found = NO_METADATA] = await metadataAt([{ device, knownSectors }]);
  return found;
}

/** Whether a remote leg that came back has lost everything. */

const SPOTS = 64;

/** Reads a few places of both: nothing but zeros on the leg, and something on the member. */
export async function isWiped(leg: RemoteLeg, memberPath: string): Promise<boolean> {
  const block = Math.max(leg.limits.logicalBlockSize, 4096);
  const blocks = Math.floor(bytesOfSectors(leg.sectors) / block);
  const step = Math.max(1, Math.floor(blocks / SPOTS));
  const member = await open(memberPath, 'r');
  let hasContent = false;
  try {
    for (let at = 0; at < blocks; at += step) {
      const { buffer } = await member.read(Buffer.alloc(block), 0, block, at * block);
      if (isZero(buffer, block)) continue;
      hasContent = true;
      if (!isZero(await readSectors(leg, (at * block) / 512, block / 512), block)) return false;
    }
  } finally {
    await member.close();
  }
  return hasContent;
}
