import { at } from '../util/at.ts';
import type { SectorValue } from './content.ts';

/** One write of one sector, as far as the model must remember it. */
export interface WriteEntry {
  readonly value: SectorValue;
  /** If it ever took effect, it had by then; Infinity while the write goes on. */
  effectiveBy: number;
  /** Since then the sector certainly holds something later; Infinity: it may hold this one. */
  supersededAt: number;
  supersededBy: 'nothing' | 'acknowledgement' | 'read';
  /** Something later is durable: not even a power cut brings this one back. */
  isDurablySuperseded: boolean;
  /** Its life was decided by a crash, not by an answer: 0, or the number of the crash. */
  crashNumber: number;
  /** It was there at a power cut: what is read now is what the platter holds. */
  powerCutNumber: number;
}

export type ReadVerdict = 'allowed' | 'stale' | 'unseen' | 'flipped' | 'lost' | 'invented';

/**
 * The specification. A sector is a register; each write takes effect at one moment between its call
 * and its end, or never if it ended badly or not at all. Whoever learns that the sector held x in
 * [from, to] (x was acknowledged, or read) knows that everything that was certain before `from` is
 * gone for good. A power cut brings back what no flush has sealed. That is all.
 *
 * Times are the world's count of steps.
 */
export class ReferenceModel {
  sectors: number;
  private readonly entries: WriteEntry[][] = [];
  /** By sector: so many entries from the oldest on are removed, and dropped. Thousands are, where nobody flushes. */
  private supersededPrefix: number[] = [];
  private durablePrefix: number[] = [];
  private crashes = 0;

  constructor(sectors: number, initial: SectorValue) {
    this.sectors = sectors;
    for (let i = 0; i < sectors; i += 1) this.entries.push([createEntry(initial, 0)]);
  }

  /** It may become so long: what is behind holds one of these, and nobody knows which. */
  extend(sectors: number, values: readonly SectorValue[]): void {
    for (; this.sectors < sectors; this.sectors += 1)
      this.entries.push(values.map((value) => createEntry(value, 0)));
  }

  /** A write of the sector has been called. */
  beginWrite(sector: number, value: SectorValue): WriteEntry {
    const entry = createEntry(value, Infinity);
    at(this.entries, sector).push(entry);
    return entry;
  }

  /** It ended well; with `durable` it survives a power cut from now on. */
  acknowledgeWrite(
    sector: number,
    entry: WriteEntry,
    submitStep: number,
    now: number,
    durable: boolean,
  ): void {
    entry.effectiveBy = Math.min(entry.effectiveBy, now);
    const entries = at(this.entries, sector);
    const prefixes = durable ? this.durablePrefix : this.supersededPrefix;
    let first = prefixes[sector] ?? 0;
    for (let i = first; i < entries.length; i += 1) {
      const other = at(entries, i);
      if (other !== entry && other.effectiveBy < submitStep) {
        supersede(other, now, 'acknowledgement');
        if (durable) other.isDurablySuperseded = true;
      }
      if (i === first && (durable ? other.isDurablySuperseded : other.supersededAt !== Infinity))
        first += 1;
    }
    prefixes[sector] = first;
  }

  /** It ended badly, or may have changed nothing (DISCARD): it is there, or it is not. */
  markIndeterminate(entry: WriteEntry, now: number): void {
    entry.effectiveBy = Math.min(entry.effectiveBy, now);
  }

  /** It is certain that it never took effect, and never will. */
  withdrawWrite(sector: number, entry: WriteEntry): void {
    const entries = at(this.entries, sector);
    const index = entries.indexOf(entry);
    if (index < 0) return;
    entries.splice(index, 1);
    this.supersededPrefix[sector] = 0;
    this.durablePrefix[sector] = 0;
  }

  /** The daemon has died with this write under way. */
  interruptWrite(entry: WriteEntry, now: number): void {
    this.markIndeterminate(entry, now);
    entry.crashNumber = this.crashes + 1;
  }

  onDaemonCrash(): void {
    this.crashes += 1;
  }

  /**
   * What was not sealed by a flush may be back, and nobody knows. Not `ofAll`: of the server of one leg.
   * The caches of the others are as full as before, so what is read then need not be on every platter.
   */
  onPowerCut(now: number, affectsAllLegs = true): void {
    this.crashes += 1;
    this.supersededPrefix = [];
    for (const entries of this.entries) {
      let survivors = 0;
      for (const entry of entries) {
        entry.powerCutNumber = affectsAllLegs ? this.crashes : 0;
        if (entry.isDurablySuperseded) continue;
        entry.effectiveBy = now;
        entry.supersededAt = Infinity;
        entry.supersededBy = 'nothing';
        entry.crashNumber = this.crashes;
        survivors += 1;
      }
      if (survivors === 0) throw new Error('model: a sector that can hold nothing');
    }
  }

  /** A flush that failed has lost what it was to seal: as a power cut, but the daemon lives. */
  onFlushFailed(now: number): void {
    this.supersededPrefix = [];
    for (const entries of this.entries) {
      for (const entry of entries) {
        if (entry.isDurablySuperseded || entry.supersededAt === Infinity) continue;
        entry.effectiveBy = now;
        entry.supersededAt = Infinity;
        entry.supersededBy = 'nothing';
      }
    }
  }

  /** A flush called at `from` has ended well. */
  onFlushed(submitStep: number, oldestRead: number): void {
    this.supersededPrefix = [];
    this.durablePrefix = [];
    for (const entries of this.entries) {
      for (const entry of entries)
        if (entry.supersededAt < submitStep) entry.isDurablySuperseded = true;
      prune(entries, oldestRead);
    }
  }

  /** May a read called at `from` return it? Then it is known that the sector held it. */
  observeRead(sector: number, value: SectorValue, submitStep: number, now: number): ReadVerdict {
    const entries = at(this.entries, sector);
    const verdict = classifyRead(entries, value, submitStep);
    if (verdict !== 'allowed') return verdict;
    const [only] = entries;
    if (entries.length === 1 && only !== undefined) {
      only.effectiveBy = Math.min(only.effectiveBy, now);
      return 'allowed';
    }
    // Zeros may have been written again since the cut: then this may be the later ones.
    const matching = entries.filter((e) => e.value === value && e.supersededAt >= submitStep);
    const predatesPowerCut = matching.every((entry) => entry.powerCutNumber > 0);
    // Certain before the call, so in force since then; else it may have come during the read.
    const certainStep = Math.max(...matching.map((entry) => entry.effectiveBy));
    for (const entry of entries) {
      if (entry.value === value) {
        if (matching.length === 1 && entry === matching[0])
          entry.effectiveBy = Math.min(entry.effectiveBy, now);
        continue;
      }
      const supersededStep =
        certainStep < submitStep ? Math.max(certainStep, entry.effectiveBy) : now;
      if (entry.effectiveBy < submitStep) supersede(entry, supersededStep, 'read');
      // What is read after a power cut is on the platter (I6): a second cut changes nothing.
      if (predatesPowerCut && entry.powerCutNumber > 0 && entry.effectiveBy < submitStep)
        entry.isDurablySuperseded = true;
    }
    return 'allowed';
  }

  /** Might a read called at `from` have returned it by now? Nothing is learnt. */
  mayHaveHeld(sector: number, value: SectorValue, submitStep: number): boolean {
    return classifyRead(at(this.entries, sector), value, submitStep) === 'allowed';
  }

  /** The values a read called now may return. */
  allows(sector: number, value: SectorValue): boolean {
    const entries = at(this.entries, sector);
    for (let i = entries.length - 1; i >= 0; i -= 1) {
      const e = at(entries, i);
      if (e.value === value && e.supersededAt === Infinity) return true;
    }
    return false;
  }

  /** The values a read may return after a power cut now. */
  allowsAfterPowerCut(sector: number, value: SectorValue): boolean {
    for (const e of at(this.entries, sector))
      if (e.value === value && !e.isDurablySuperseded) return true;
    return false;
  }

  /** For messages. */
  describe(sector: number): string {
    const recent = at(this.entries, sector).slice(-6);
    const labels = recent.map((entry) => {
      const suffix = entry.supersededAt === Infinity ? '' : ` until ${entry.supersededAt}`;
      return `${entry.value}${suffix}${entry.isDurablySuperseded ? ' dropped' : ''}`;
    });
    return `[${labels.join(', ')}]`;
  }
}

function classifyRead(
  entries: readonly WriteEntry[],
  value: SectorValue,
  submitStep: number,
): ReadVerdict {
  let verdict: ReadVerdict = 'invented';
  for (const entry of entries) {
    if (entry.value !== value) continue;
    if (entry.supersededAt >= submitStep) return 'allowed';
    if (entry.supersededBy === 'read') verdict = entry.crashNumber > 0 ? 'flipped' : 'unseen';
    else verdict = entry.isDurablySuperseded && entry.powerCutNumber > 0 ? 'lost' : 'stale';
  }
  return verdict;
}

function createEntry(value: SectorValue, effectiveBy: number): WriteEntry {
  return {
    value,
    effectiveBy,
    supersededAt: Infinity,
    supersededBy: 'nothing',
    isDurablySuperseded: false,
    crashNumber: 0,
    powerCutNumber: 0,
  };
}

function supersede(entry: WriteEntry, now: number, cause: WriteEntry['supersededBy']): void {
  if (entry.supersededAt !== Infinity) return;
  entry.supersededAt = now;
  entry.supersededBy = cause;
}

/** Forgets what no read under way may return and no power cut bring back; keeps the last few for messages. */
function prune(entries: WriteEntry[], oldestRead: number): void {
  const MIN_KEPT = 6;
  while (entries.length > MIN_KEPT) {
    const index = entries.findIndex((e) => e.isDurablySuperseded && e.supersededAt < oldestRead);
    if (index < 0) return;
    entries.splice(index, 1);
  }
}
