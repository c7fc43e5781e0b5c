// Applies `decideLeg` to a leg that is added or re-added to a running mirror, and explains a refusal.
import { ControlError } from '../../../core/control/error.ts';
import type { LegRefusalReason } from '../../../core/control/refusal.ts';
import { shellQuote } from '../../../core/control/shell-quote.ts';
import { isOlderCopy, type LegLineage } from '../../../core/mirror/superblock/lineage.ts';
import type { LegMetadata } from '../../../core/mirror/format/superblock.ts';
import { RemoteLeg } from '../../nbd/remote/leg.ts';
import { checkLabel, locateContent } from '../label.ts';
import type { OpenLegs } from '../open-legs.ts';
import { currentLegError, listCurrentLegs } from './current-leg.ts';
import type { AddInitiator, LegVerdict } from './decide.ts';
import {
  createContentProbes,
  existingDataError,
  inspectLeg,
  type LegInspection,
} from './inspect.ts';
import { createWriteProbes } from './outside-writes.ts';
import {
  locateMetadata,
  classifySuperblock,
  readOneLegMetadata,
  type LegWithMetadata,
} from './superblocks.ts';
import { classifyStamp } from './write-stamps.ts';

const OVERWRITE_HINT = 'adding it would overwrite its contents. To add it anyway, use --force';

/** The running mirror to which a leg is added. */
export interface RunningMirror {
  readonly name: string;
  readonly uuid: string | null;
  readonly legs: OpenLegs;
  /** Returns true if another command waits for the decision, so that the leg gets no extra time. */
  isAwaited(): boolean;
  /** Reports that another mirror has run on the inactive `leg`. */
  onDiverged(leg: string): Promise<void>;
  /** Records and reports that the inactive `leg` shows a write by another program. */
  onOutsideWrite(leg: string): Promise<void>;
  /** Returns true if the bitmaps list every write that the inactive `leg` has missed since it stored `found`. */
  isBitmapComplete(leg: string, found: LegMetadata): Promise<boolean>;
}

/** What was known about a returning leg before it was closed. */
export interface FormerLeg {
  /** The mirror's name for the leg. */
  readonly leg: string;
  /** What the leg's superblock must match. */
  readonly history: LegLineage;
}

/** A leg that may be added. */
export interface AcceptedLeg {
  readonly kind: LegVerdict['kind'];
  /** True if another file or disk takes the place of an inactive leg, and false if the leg itself returns. */
  readonly isReplacement?: boolean;
  /** True if the inspection has met a read error in the first 2 MiB. */
  readonly hasUnreadableHead?: boolean;
  /** The metadata that describes a returning leg. A new leg has none. */
  readonly metadata: LegMetadata;
  /** The superblocks on the device, which must be erased first unless the leg keeps them. */
  readonly oldMetadata: readonly LegWithMetadata[];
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
    ...createContentProbes(mirror.legs, path),
    superblock: () => classifySuperblock(path, marked[0]?.metadata),
    isCurrentElsewhere: () => (current.length > 0 ? 'yes' : 'no'),
  });
  const verdict = await leg.decide({ kind: 'add', by });
  if ('reason' in verdict) {
    if (current.length > 0) throw currentLegError(current, mirror.name);
    throw existingDataError(leg, verdict.reason, OVERWRITE_HINT);
  }
  return { ...verdict, metadata: { kind: 'none' }, oldMetadata: marked };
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
  const hasLostData = whole instanceof RemoteLeg && !whole.isContentUnchanged;
  const stamp = legs.writeStamps.get(former.leg);
  const leg = inspectLeg(path, {
    ...createContentProbes(legs, path),
    ...createWriteProbes(legs, {
      path,
      // An interrupted re-add may have written to the leg, whose superblock still declares the old checksums.
      superblock: history.hasUnrecordedReAdd ? undefined : superblock,
      digests: [stamp?.content ?? []].flat(),
    }),
    label: () => checkLabel(legs, path),
    stamp: () => classifyStamp(legs.devices.get(path), [stamp ?? []].flat(), stamp, superblock),
    state: () => 'inactive',
    recency: () => (isOlderCopy(onDisk, history.lastUpdate) ? 'older-copy' : 'current'),
    bitmap: async () =>
      (await mirror.isBitmapComplete(former.leg, onDisk)) ? 'complete' : 'incomplete',
    exportData: () => (hasLostData ? 'lost' : 'kept'),
    superblock: () => classifySuperblock(path, onDisk, history),
    isCurrentElsewhere: () => (current.length > 0 ? 'yes' : 'no'),
  });
  const verdict = await waitForBadSectors(isSameLeg, () => leg.decide({ kind: 're-add', by }));
  if ('reason' in verdict) {
    if (current.length > 0) throw currentLegError(current, mirror.name, former.leg);
    if (isSameLeg && verdict.reason === 'foreign-superblock') await mirror.onDiverged(former.leg);
    if (verdict.reason === 'modified') await mirror.onOutsideWrite(former.leg);
    throw toError(mirror.name, leg, verdict.reason);
  }
  return {
    ...verdict,
    isReplacement: !isSameLeg,
    hasUnreadableHead: leg.facts.head === 'unknown',
    metadata: hasLostData ? { kind: 'none' } : onDisk,
    oldMetadata: onDisk.kind === 'none' ? [] : [locateMetadata(path, whole, onDisk)],
  };
}

function toError(name: string, leg: LegInspection, reason: LegRefusalReason): ControlError {
  const { path, facts, notes } = leg;
  const refusal = { code: 're-add-refused', leg: path, reason } as const;
  const names = `${shellQuote(name)} ${shellQuote(path)}`;
  const messages: Partial<Record<LegRefusalReason, string>> = {
    'has-data': `${facts.label === 'overwritten' ? 'has lost its label' : `contains ${notes.signature}, but not the leg's superblock`}; ${OVERWRITE_HINT}`,
    modified: `was modified outside dmiod, and may have files that exist nowhere else. To overwrite it, run: dmio leg re-add ${names}`,
    'older-copy': `is an older copy of itself, such as a clone. To overwrite it, run: dmio leg re-add ${names}`,
    blank: `is blank. To use it, run: dmio leg replace ${names} ${shellQuote(path)}`,
    'not-the-leg':
      'holds unidentified data, but not the superblock of the leg. To ' +
      `overwrite it, run: dmio leg re-add ${names} --force. To use another leg instead, run: dmio leg replace ${names} NEW`,
  };
  const message = messages[reason];
  if (message === undefined) return existingDataError(leg, reason, OVERWRITE_HINT, refusal);
  return new ControlError('would-lose-data', `leg ${path} ${message}`, refusal);
}
