// Applies `decideLeg` to a leg that is added or re-added to a running mirror, and explains a refusal.
import type { BlockDevice } from '../../../core/block/device.ts';
import { ControlError } from '../../../core/control/error.ts';
import type { LegRefusalReason } from '../../../core/control/refusal.ts';
import { shellQuote } from '../../../core/control/shell-quote.ts';
import type { LegLineage } from '../../../core/mirror/superblock/lineage.ts';
import type { LegMetadata } from '../../../core/mirror/format/superblock.ts';
import { FileDevice } from '../../host/files/file-device.ts';
import { RemoteLeg } from '../../nbd/remote/leg.ts';
import type { LegKey } from '../../state/leg-keys.ts';
import { hasData } from '../erase.ts';
import { readLegIdentity } from '../identity.ts';
import { HEAD_SECTORS } from '../leg-checksums.ts';
import { findMetadataEnd } from '../metadata-io.ts';
import type { OpenLegs } from '../open-legs.ts';
import type { ReadError } from '../patched-device.ts';
import { createPatchedImage } from './bad-sectors.ts';
import { currentLegError, listCurrentLegs } from './current-leg.ts';
import type { AddInitiator, LegVerdict, Suspicion } from './decide.ts';
import { probeFstab } from './fstab-entry.ts';
import {
  createContentProbes,
  existingDataError,
  inspectLeg,
  type LegInspection,
  type Probes,
} from './inspect.ts';
import { LegImage } from './leg-image.ts';
import { examineHead } from './modified.ts';
import { classifySuperblock, readOneLegMetadata, type LegWithMetadata } from './superblocks.ts';
import { hasUntrackedData, readTrackedRegions } from './untracked-data.ts';
import { classifyStamp, compareWithBaseline, isAsLeft, type LegBaseline } from './write-stamps.ts';
import { locateContent } from '../label.ts';

const OVERWRITE_HINT = 'adding it would overwrite its contents. To add it anyway, use --force';

/** The running mirror to which a leg is added. */
export interface RunningMirror {
  readonly name: string;
  readonly uuid: string | null;
  readonly legs: OpenLegs;
  /** Returns true if another command waits for the decision, so that the leg gets no extra time. */
  isAwaited(): boolean;
  onSplitBrain(leg: string): void;
  /** Stores the write stamps of `legs`. */
  saveRecord(): Promise<void>;
  /** Returns a view of an in-sync leg. Rejects if no leg is in sync. */
  openReference(): Promise<BlockDevice>;
  /** Returns true if the bitmaps list every write that the inactive `leg` has missed since it stored `found`. */
  isBitmapComplete(leg: string, found: LegMetadata): Promise<boolean>;
  /** Returns the sizes that the legs had when their superblocks were placed. */
  listLegSizes(): Promise<readonly number[]>;
}

/** What was known about a returning leg before it was closed. */
export interface FormerLeg {
  /** The mirror's name for the leg. */
  readonly leg: string;
  readonly key: LegKey;
  /** What the leg's superblock must match. */
  readonly history: LegLineage;
  readonly baseline: LegBaseline;
}

/** A leg that may be added. */
export interface AcceptedLeg {
  readonly kind: LegVerdict['kind'];
  readonly suspicion?: Suspicion | undefined;
  /** True if another file or disk takes the place of an inactive leg. */
  readonly isReplacement?: boolean;
  /** True if the device has the superblock of the inactive leg. */
  readonly isSameLeg?: boolean;
  /** What the device of a returning leg holds, even if `metadata` does not trust it. */
  readonly onDisk?: LegMetadata;
  /** The metadata that describes a returning leg. A new leg has none. */
  readonly metadata: LegMetadata;
  /** The blocks of a returning leg that must be rewritten. */
  readonly readErrors?: readonly ReadError[];
  /** The metadata of another mirror, which must be erased. */
  readonly foreignMetadata: readonly LegWithMetadata[];
}

/**
 * Decides on the open leg `path`, which is new to the mirror and has the metadata `marked`.
 * @throws ControlError with code `would-lose-data`, `no-leg` or `io`
 */
export async function decideNewLeg(
  mirror: RunningMirror,
  path: string,
  by: AddInitiator,
  marked: readonly LegWithMetadata[],
): Promise<AcceptedLeg> {
  const current = listCurrentLegs(marked, mirror.uuid);
  await locateContent(mirror.legs, path, marked[0]?.metadata);
  const leg = inspectLeg(path, {
    ...createContentProbes(mirror.legs, path, () => mirror.openReference()),
    superblock: () => classifySuperblock(path, marked[0]?.metadata),
    isCurrentElsewhere: () => (current.length > 0 ? 'yes' : 'no'),
  });
  const verdict = await leg.decide({ kind: 'add', by });
  if ('reason' in verdict) {
    if (current.length > 0) throw currentLegError(current, mirror.name);
    throw existingDataError(leg, verdict.reason, OVERWRITE_HINT);
  }
  return { ...verdict, metadata: { kind: 'none' }, foreignMetadata: marked };
}

/**
 * Decides on the device that is open at `path` and is to take the place of an inactive leg.
 * @throws ControlError with code `would-lose-data`, `no-leg` or `io`, and the refusal `re-add-refused`
 */
export async function decideReturningLeg(
  mirror: RunningMirror,
  path: string,
  by: AddInitiator,
  former: FormerLeg,
): Promise<AcceptedLeg> {
  const { legs } = mirror;
  const { history } = former;
  const whole = legs.getBlockDeviceOrAbsent(path);
  const waitForBadSectors = <T>(mayWait: boolean, read: () => Promise<T>): Promise<T> =>
    legs.timeouts.extendDuring((one) => one === path && mayWait && !mirror.isAwaited(), read);
  // An operator waits for a slow disk only once its superblock has shown that the disk is not dead.
  const onDisk = await waitForBadSectors(by === 'automatic', () =>
    readOneLegMetadata(whole, history.deviceSectors),
  );
  const current = listCurrentLegs([{ path, metadata: onDisk }], mirror.uuid);
  const superblock = onDisk.kind === 'superblock' ? onDisk.superblock : undefined;
  const isSameLeg = superblock?.legUuid === history.legUuid;
  if (isSameLeg) legs.setDataOffset(path, superblock.dataOffsetSectors);
  else if (onDisk.kind !== 'invalid') await locateContent(legs, path, onDisk);
  const device = legs.getBlockDeviceOrAbsent(path);
  const image = isSameLeg
    ? createPatchedImage(device, superblock, async () => [await openReferenceImage(mirror)])
    : new LegImage(device, superblock?.deviceSectors ?? device.sectors);
  const leg = inspectLeg(path, {
    ...createContentProbes(legs, path, () => mirror.openReference(), image.device),
    ...createReturnProbes(mirror, path, image, former, onDisk),
    superblock: () => classifySuperblock(path, onDisk, history),
    isCurrentElsewhere: () => (current.length > 0 ? 'yes' : 'no'),
  });
  const verdict = await waitForBadSectors(isSameLeg, () => leg.decide({ kind: 're-add', by }));
  if ('reason' in verdict) {
    if (current.length > 0) throw currentLegError(current, mirror.name, former.leg);
    if (isSameLeg && verdict.reason === 'foreign-superblock') mirror.onSplitBrain(former.leg);
    if (verdict.reason === 'in-fstab' && legs.writeStamps.get(path)?.wasInFstab !== true) {
      legs.markAsInFstab(path);
      await mirror.saveRecord();
    }
    throw toError(mirror.name, leg, verdict.reason);
  }
  const hasLostData = whole instanceof RemoteLeg && !whole.isContentUnchanged;
  const hasOtherKey = leg.facts.superblock !== 'own' && (legs.keys.get(path) ?? '') !== former.key;
  const isReplacement = verdict.kind === 'full-resync' && (onDisk.kind === 'none' || hasOtherKey);
  return {
    ...verdict,
    isReplacement,
    isSameLeg,
    onDisk,
    readErrors: image.readErrors,
    metadata: hasLostData ? { kind: 'none' } : onDisk,
    foreignMetadata: [],
  };
}

async function openReferenceImage(mirror: RunningMirror): Promise<LegImage> {
  const reference = await mirror.openReference();
  return new LegImage(reference, await findMetadataEnd(reference, await mirror.listLegSizes()));
}

function createReturnProbes(
  mirror: RunningMirror,
  path: string,
  image: LegImage,
  { leg, key, history, baseline }: FormerLeg,
  onDisk: LegMetadata,
): Probes {
  const { legs } = mirror;
  const open = legs.devices.get(path);
  const { device } = image;
  const stamp = legs.writeStamps.get(path);
  const superblock = onDisk.kind === 'superblock' ? onDisk.superblock : undefined;
  const findUntracked = async (endSector?: number): Promise<'yes' | 'no'> => {
    const reference = await mirror.openReference();
    const sizes = await mirror.listLegSizes();
    return (await hasUntrackedData(device, reference, sizes, endSector)) ? 'yes' : 'no';
  };
  return {
    key() {
      const current = legs.keys.get(path) ?? '';
      if (key === '' || current === '') return 'unknown';
      return key === current ? 'same' : 'other';
    },
    bitmap: async () => ((await mirror.isBitmapComplete(leg, onDisk)) ? 'complete' : 'incomplete'),
    stamp: async () =>
      (open && compareWithBaseline(baseline, await readLegIdentity(open))) ?? classifyStamp(stamp),
    async head() {
      const digests = [stamp?.content ?? []].flat();
      const { state } = await examineHead(image, digests);
      if (state !== 'modified' || !history.hasUnrecordedReAdd) return state;
      // The interrupted re-add may have written to the regions that the leg has missed. As in a dirty
      // region, the checksums prove nothing there, and the bitmap resync overwrites the data.
      const reference = await mirror.openReference();
      const sizes = await mirror.listLegSizes();
      const isTracked = await readTrackedRegions(reference, sizes, history.legUuid);
      return (await examineHead(image, digests, isTracked)).state;
    },
    async crashEvidence() {
      if (superblock?.clean !== false) return 'none';
      const reference = await openReferenceImage(mirror);
      return (await image.wasMountedApartFrom([reference], true)) ? 'found' : 'none';
    },
    async tag() {
      const stamps = [legs.writeStamps.get(leg) ?? []].flat();
      return open instanceof FileDevice && (await isAsLeft(open, stamps, device))
        ? 'as-left'
        : 'none';
    },
    fstab: () => probeFstab(legs, path, device, stamp, superblock),
    exportData: () => (open instanceof RemoteLeg && !open.isContentUnchanged ? 'lost' : 'kept'),
    // If the mirror was started from a clone of another leg, this leg may have received writes after the
    // clone was made but before the next superblock update. The superblocks are then equal, and only the
    // leg's bitmap shows the writes. A crash cannot cause this, because a region is marked dirty on all
    // legs before data is written to any leg.
    newerWrites() {
      if (!(open instanceof FileDevice) || superblock === undefined || superblock.clean)
        return 'no';
      const fork = history.forkPoints.find(({ run }) => run === superblock.run);
      return fork === undefined || superblock.sequence < fork.sequence ? 'no' : findUntracked();
    },
    sample: async () => ((await hasData(device)) ? 'data' : 'zeros'),
    untrackedHead: () => findUntracked(HEAD_SECTORS),
  };
}

function toError(name: string, leg: LegInspection, reason: LegRefusalReason): ControlError {
  const { path, facts, notes } = leg;
  const refusal = { code: 're-add-refused', leg: path, reason } as const;
  const names = `${shellQuote(name)} ${shellQuote(path)}`;
  const messages: Partial<Record<LegRefusalReason, string>> = {
    'has-data': `contains ${notes.partitionMatch ?? notes.signature} that does not match the mirror's data; ${OVERWRITE_HINT}`,
    'newer-writes': `holds writes that the mirror does not have, so the mirror may be running on an older clone; ${OVERWRITE_HINT}`,
    'in-fstab': `may have newer files, because /etc/fstab may have mounted it. To overwrite it, run: dmio leg re-add ${names}`,
    blank: `is blank. To use it, run: dmio leg replace ${names} ${shellQuote(path)}`,
    'not-the-leg':
      `${facts.key === 'other' ? 'is not' : 'may not be'} the file or disk that was previously at this path. To ` +
      `overwrite it, run: dmio leg re-add ${names} --force. To use another leg instead, run: dmio leg replace ${names} NEW`,
  };
  const message = messages[reason];
  if (message === undefined) return existingDataError(leg, reason, OVERWRITE_HINT, refusal);
  return new ControlError('would-lose-data', `leg ${path} ${message}`, refusal);
}
