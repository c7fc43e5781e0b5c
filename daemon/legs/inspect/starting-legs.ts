/**
 * Applies `decideLeg` to the legs of a mirror that is about to start. The metadata has already given each
 * leg a state (core/mirror/assemble), but cannot show what other programs have done to the leg since.
 *
 * A second daemon that starts from a contested leg during or after the inspection is not detected. That
 * is equally true of any missing leg, and the split brain is found when the leg is re-added.
 */
import { getItem } from '../../../core/base/assert.ts';
import { advise, formatAdvice } from '../../../core/control/device-text.ts';
import { ControlError } from '../../../core/control/error.ts';
import { shellQuote } from '../../../core/control/shell-quote.ts';
import type { LegPlan } from '../../../core/mirror/assemble/select-superblock.ts';
import { hasLostBitmapWrite } from '../../../core/mirror/bitmap/sync-marker.ts';
import { hasMissedUpdate, type Superblock } from '../../../core/mirror/format/superblock.ts';
import type { LegRecord } from '../../../core/mirror/superblock/update.ts';
import { openErrorToControlError } from '../../host/files/classify-open-error.ts';
import type { DeviceRecord } from '../../state/device-record.ts';
import { peekMetadata } from '../find-disk.ts';
import { checkLabel } from '../label.ts';
import type { OpenLegs } from '../open-legs.ts';
import { decideStart, type LegVerdict } from './decide.ts';
import type { FactValue } from './facts.ts';
import { inspectLeg, type LegInspection } from './inspect.ts';
import { createWriteProbes, type Peer } from './outside-writes.ts';
import { classifyStamp } from './write-stamps.ts';

/** A mirror whose metadata has been read. */
export interface StartingMirror {
  /** The leg whose content the operator wants to keep. */
  readonly adoptedLeg: string | undefined;
  readonly legs: OpenLegs;
  /** Null if this host has not run the mirror. */
  readonly record: Pick<DeviceRecord, 'left' | 'keys'> | null;
  readonly authoritative: Superblock;
  /** The state that the metadata gives each leg. */
  readonly planned: readonly ProposedLeg[];
  /** See `MergedBitmap.sequenceBySlot`. Plain images have no bitmaps. */
  readonly bitmapSequences: ReadonlyMap<number, number> | undefined;
}

export type StartVerdict = LegVerdict & { readonly hasUnreadableHead: boolean };

type ProposedLeg = LegRecord &
  Pick<LegPlan, 'canResyncFromBitmap' | 'isOlderCopy' | 'onDisk' | 'entry'>;

/**
 * Checks that no other daemon runs the mirror from a leg that could not be opened. The daemon's sandbox
 * normally hides which process holds a disk, so its superblock has to tell.
 * @throws ControlError with code `busy`
 */
export async function checkContestedLegs(mirror: StartingMirror): Promise<void> {
  const { legs, planned, authoritative } = mirror;
  for (const [path, error] of legs.suspects) {
    const holder = async (): Promise<FactValue<'holder'>> => {
      const knownSectors = planned.find((leg) => leg.path === path)?.deviceSectors;
      const found = await peekMetadata(path, legs.loop, knownSectors);
      if (found.kind !== 'superblock') return found.kind === 'none' ? 'idle' : 'unknown';
      // Disk names can change, so the path may now name a disk that is not a leg of this mirror.
      const isOwn = found.superblock.mirrorUuid === authoritative.mirrorUuid;
      return isOwn && hasMissedUpdate(authoritative, found.superblock) ? 'running' : 'idle';
    };
    const leg = inspectLeg(path, { state: () => 'contested', holder });
    const verdict = await leg.decide({ kind: 'start', isReadOnly: legs.isReadOnly });
    if (verdict.kind === 'refuse') throw openErrorToControlError(error);
  }
}

/**
 * Returns the verdict on each open leg, by path. Writes nothing.
 * @throws ControlError with code `would-lose-data` if the operator has to adopt a leg, or has chosen a stale one
 */
export function decideStartingLegs(mirror: StartingMirror): Promise<Map<string, StartVerdict>> {
  const inspector = new StartInspector(mirror);
  // Without another in-sync leg, a timeout on a bad sector would keep the mirror from starting.
  return mirror.legs.timeouts.extendDuring(
    (path) => inspector.isLastInSyncLeg(path),
    () => inspector.decide(),
  );
}

class StartInspector {
  private readonly mirror: StartingMirror;
  private readonly present: readonly ProposedLeg[];
  private readonly inSync: readonly ProposedLeg[];

  constructor(mirror: StartingMirror) {
    const { legs, planned } = mirror;
    this.mirror = mirror;
    this.present = planned.filter(({ path, state }) => state !== 'missing' && legs.isOpen(path));
    this.inSync = this.present.filter(({ state }) => state === 'in-sync');
  }

  async decide(): Promise<Map<string, StartVerdict>> {
    const { legs, adoptedLeg } = this.mirror;
    if (adoptedLeg !== undefined && !listPaths(this.present).includes(adoptedLeg))
      throw new ControlError(
        'bad-argument',
        `cannot adopt ${adoptedLeg}: it is not one of the usable legs that were given`,
      );
    const inspections = this.present.map((leg) => this.inspect(leg));
    const facts = inspections.map((leg) => leg.facts);
    const purpose = { kind: 'start', isReadOnly: legs.isReadOnly } as const;
    let verdicts = decideStart(facts, purpose);
    for (; 'fact' in verdicts; verdicts = decideStart(facts, purpose))
      await getItem(inspections, verdicts.leg).gather(verdicts.fact);
    if (verdicts.some(({ kind }) => kind === 'refuse')) throw await this.toError(inspections);
    return new Map(
      verdicts.map((verdict, i) => {
        const leg = getItem(inspections, i);
        return [leg.path, { ...verdict, hasUnreadableHead: leg.facts.head === 'unknown' }];
      }),
    );
  }

  /** Returns true if the leg is in sync, and every other in-sync leg is absent or has timed out. */
  isLastInSyncLeg(path: string): boolean {
    const { timeouts } = this.mirror.legs;
    const usable = listPaths(this.inSync).filter((leg) => timeouts.findError(leg) === undefined);
    return usable.length === 1 && usable[0] === path;
  }

  private inspect(leg: ProposedLeg): LegInspection {
    const { legs, record, adoptedLeg } = this.mirror;
    const { path, state, onDisk } = leg;
    const stamps = legs.isReadOnly ? [] : Object.values(record?.left ?? {});
    return inspectLeg(path, {
      ...createWriteProbes(legs, {
        path,
        superblock: onDisk?.superblock,
        digests: stamps.flatMap(({ content }) => content ?? []),
        findPeer: () => this.findPeer(leg),
      }),
      label: () =>
        checkLabel(legs, path).catch((error: unknown) => {
          legs.onUnreadable(path, 'does not respond');
          throw error;
        }),
      stamp: () => this.readStamp(leg),
      isOnlySource: () => (this.listRecordedSources().length === 1 ? 'yes' : 'no'),
      recency: () => this.findRecency(leg),
      adoption() {
        if (adoptedLeg === undefined) return 'none';
        return adoptedLeg === path ? 'this-leg' : 'other-leg';
      },
      state: () => (state === 'in-sync' || state === 'resyncing' ? state : 'inactive'),
      bitmap: () => (leg.canResyncFromBitmap ? 'complete' : 'incomplete'),
    });
  }

  private async readStamp({ path, onDisk }: ProposedLeg): Promise<FactValue<'stamp'>> {
    const { legs, record } = this.mirror;
    const stamps = record?.left ?? {};
    const device = legs.devices.get(path);
    const stamp = await classifyStamp(
      device,
      Object.values(stamps),
      stamps[path],
      onDisk?.superblock,
    );
    // A read-only mirror also stamps the legs that it has found modified, because it cannot resync them.
    if (stamp === 'same' && legs.isReadOnly) return 'none';
    // The time of a copy says only when the copy was made.
    const isCopy =
      record !== null && !Object.values(record.keys).includes(legs.keys.get(path) ?? '');
    return stamp === 'late' && isCopy ? 'none' : stamp;
  }

  /** Returns the leg with which an in-sync leg can be compared where its checksums prove nothing. */
  private async findPeer(leg: ProposedLeg): Promise<Peer | undefined> {
    if (leg.state !== 'in-sync') return undefined;
    const peers: Peer[] = [];
    for (const other of this.inSync.filter((one) => one !== leg)) {
      const isUntouched = ['same', 'early', 'none'].includes(await this.readStamp(other));
      peers.push({ path: other.path, superblock: other.onDisk?.superblock, isUntouched });
    }
    // After a crash, two touched legs can differ although neither was written.
    const { clean } = this.mirror.authoritative;
    return peers.find(({ isUntouched }) => isUntouched) ?? (clean ? peers[0] : undefined);
  }

  private findRecency({ entry, isOlderCopy }: ProposedLeg): FactValue<'recency'> {
    if (isOlderCopy) return 'older-copy';
    const { authoritative, bitmapSequences } = this.mirror;
    if (authoritative.clean || bitmapSequences === undefined) return 'current';
    return hasLostBitmapWrite(entry.slot, bitmapSequences) ? 'rolled-back' : 'current';
  }

  /** Returns the legs, present or not, that the authoritative superblock lists as in sync. */
  private listRecordedSources(): readonly ProposedLeg[] {
    const { planned } = this.mirror;
    return planned.filter(({ entry }) => entry.state === 'in-sync');
  }

  private async toError(inspections: readonly LegInspection[]): Promise<ControlError> {
    const { adoptedLeg } = this.mirror;
    if (adoptedLeg !== undefined) {
      const sources = listPaths(this.inSync).join(' or ');
      return new ControlError(
        'would-lose-data',
        `cannot adopt ${adoptedLeg}, because it is not in sync. Adopt ${sources} instead`,
      );
    }
    // Suggest a leg that has lost no writes, and if possible one of which only the label was overwritten.
    const sources = inspections.filter(({ facts }) => facts.state === 'in-sync');
    for (const leg of sources) if (leg.facts.head === undefined) await leg.gather('head');
    const complete = sources.filter(({ facts }) => facts.recency !== 'rolled-back');
    const chosen = complete.find(({ facts }) => facts.head === 'intact') ?? complete[0];
    return this.toAdoptionError((chosen ?? getItem(sources, 0)).path);
  }

  /** Returns the error for a mirror of which every in-sync leg was changed. */
  private toAdoptionError(chosen: string): ControlError {
    const { authoritative } = this.mirror;
    const changed = listPaths(this.inSync);
    const absent = listPaths(this.listRecordedSources().filter(({ state }) => state === 'missing'));
    const words = ['dmio', 'assemble', ...listPaths(this.present), '--adopt', chosen];
    const sentences = [
      `every available in-sync leg (${changed.join(', ')}) was changed outside dmiod, for example by a mount`,
    ];
    if (absent.length > 0)
      sentences.push(`If ${absent.join(' or ')} is unchanged, connect it, and the mirror starts`);
    if (changed.length > 1)
      sentences.push('Before you choose, "dmio verify LEG" shows what has changed on each leg');
    const snapshots = authoritative.originSectors > 0 ? ' and drops all snapshots' : '';
    sentences.push(
      `Adopting one leg keeps its content, even where that fails the checksums, but overwrites the other legs${snapshots}`,
    );
    if (authoritative.isZeroing)
      sentences.push(
        "The zeroing had not finished, so unused space will show that disk's former content",
      );
    const command = words.map(shellQuote).join(' ');
    const advice = advise(sentences.join('. '), `To adopt ${chosen}`, command);
    return new ControlError('would-lose-data', formatAdvice(advice), {
      code: 'all-legs-modified',
      legs: changed,
      advice,
    });
  }
}

function listPaths(legs: readonly ProposedLeg[]): string[] {
  return legs.map(({ path }) => path);
}
