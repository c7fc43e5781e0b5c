/*
 * The simulator's reference model, which specifies the values that a block device may return.
 *
 * The model knows nothing about legs. It treats each sector as a linearizable register with a
 * volatile cache, and keeps a list of the writes that the sector may hold. A value is a number that
 * identifies the write that stored it, except that all zeroed sectors have the value 0. Times are
 * steps of a logical clock, which advances with each submission and completion.
 *
 * 1. A write takes effect at one instant between its submission and its completion. A write that
 *    fails or is interrupted may or may not take effect.
 * 2. An acknowledged write or a successful read proves that the sector held a value at some instant
 * during that request. Every other write that had certainly taken effect before the request was
 * submitted is then superseded, and later reads must not return it.
 * 3. A power cut can bring superseded values back, unless a flush or a FUA write has superseded
 *    them durably.
 *
 * Example: a sector holds A, and a write of B runs from step 10 to step 20. A read that is
 * submitted at step 15 may return A or B, and one submitted at step 21 must return B. After a power
 * cut, A is allowed again, unless a flush that was submitted after step 20 has succeeded.
 */

import { at } from '../util/at.ts';
import type { SectorValue } from './content.ts';

/** The model's record of one write to one sector. */
export interface WriteEntry {
  readonly value: SectorValue;
  /**
   * The step by which the write took effect, if it ever did. Infinity while the write is in flight.
   */
  effectiveBy: number;
  /**
   * The step since which the sector certainly holds a later value. Infinity if the sector may still
   * hold this value.
   */
  supersededAt: number;
  supersededBy: 'nothing' | 'acknowledgment' | 'read';
  /** True if a later value is durable, so that not even a power cut can bring this value back. */
  isDurablySuperseded: boolean;
  /**
   * The serial number of the latest crash that left the outcome of this write uncertain, or 0 if
   * none did.
   */
  crashNumber: number;
  /**
   * The serial number of the latest power cut of all legs since this write was submitted, or 0. A
   * read that returns this value after such a power cut has found the value on stable storage.
   */
  powerCutNumber: number;
}

/**
 * The model's verdict on one sector of a read:
 *
 * - allowed: The value is valid.
 * - stale: An acknowledged write had superseded the value.
 * - unseen: An earlier read had already returned a newer value.
 * - flipped: A crash left the value uncertain, and an earlier read had already returned another
 *   one.
 * - lost: The value had been durably superseded, but came back after a power cut.
 * - invented: The model has no record of a write of this value to the sector.
 */
export type ReadVerdict = 'allowed' | 'stale' | 'unseen' | 'flipped' | 'lost' | 'invented';

/** Tracks the values that each sector may hold, according to the rules at the top of this file. */
export class ReferenceModel {
  sectors: number;
  private readonly entries: WriteEntry[][] = [];
  /**
   * For each sector, the number of leading entries that are known to be superseded. `durablePrefix`
   * counts those that are durably superseded. `acknowledgeWrite` skips those entries, because a
   * workload without flushes accumulates thousands of them.
   */
  private supersededPrefix: number[] = [];
  private durablePrefix: number[] = [];
  private crashes = 0;

  constructor(sectors: number, initial: SectorValue) {
    this.sectors = sectors;
    for (let i = 0; i < sectors; i += 1) this.entries.push([createEntry(initial, 0)]);
  }

  /** Grows the model to `sectors` sectors. Each new sector may hold any one of `values`. */
  extend(sectors: number, values: readonly SectorValue[]): void {
    for (; this.sectors < sectors; this.sectors += 1)
      this.entries.push(values.map((value) => createEntry(value, 0)));
  }

  /** Records that a write to the sector has been submitted, and returns the write's entry. */
  beginWrite(sector: number, value: SectorValue): WriteEntry {
    const entry = createEntry(value, Infinity);
    at(this.entries, sector).push(entry);
    return entry;
  }

  /**
   * Records that a write succeeded, which supersedes the writes that preceded its submission. With
   * `durable` (FUA), a power cut cannot bring those writes back.
   */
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
        supersede(other, now, 'acknowledgment');
        if (durable) other.isDurablySuperseded = true;
      }
      if (i === first && (durable ? other.isDurablySuperseded : other.supersededAt !== Infinity))
        first += 1;
    }
    prefixes[sector] = first;
  }

  /**
   * Records the completion of a write that may or may not have taken effect: a failed write or a
   * DISCARD.
   */
  markIndeterminate(entry: WriteEntry, now: number): void {
    entry.effectiveBy = Math.min(entry.effectiveBy, now);
  }

  /** Removes a write that has certainly not taken effect and never will. */
  withdrawWrite(sector: number, entry: WriteEntry): void {
    const entries = at(this.entries, sector);
    const index = entries.indexOf(entry);
    if (index < 0) return;
    entries.splice(index, 1);
    this.supersededPrefix[sector] = 0;
    this.durablePrefix[sector] = 0;
  }

  /** Records that the daemon died with this write in flight. Call this before `onDaemonCrash`. */
  interruptWrite(entry: WriteEntry, now: number): void {
    this.markIndeterminate(entry, now);
    entry.crashNumber = this.crashes + 1;
  }

  /**
   * Counts a crash of the daemon. The possible values do not change, because the disks keep their
   * caches.
   */
  onDaemonCrash(): void {
    this.crashes += 1;
  }

  /**
   * Records a power cut, after which every value that is not durably superseded is possible again.
   *
   * `affectsAllLegs` is false if only the server of one remote leg lost power. The other legs then
   * keep their caches, so a value that is read afterward is not necessarily durable.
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
      if (survivors === 0) throw new Error('model: a sector has no possible value');
    }
  }

  /**
   * Records a failed flush, which may have lost all unflushed writes. As after a power cut, older
   * values are possible again, but the daemon keeps running.
   */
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

  /**
   * Records a successful flush. Values that were superseded before `submitStep` are now durably
   * superseded. Also discards old entries, but keeps those that a read in flight may still return.
   * `oldestSubmitStep` is the submission step of the oldest request in flight.
   */
  onFlushed(submitStep: number, oldestSubmitStep: number): void {
    this.supersededPrefix = [];
    this.durablePrefix = [];
    for (const entries of this.entries) {
      for (const entry of entries)
        if (entry.supersededAt < submitStep) entry.isDurablySuperseded = true;
      prune(entries, oldestSubmitStep);
    }
  }

  /**
   * Returns the verdict on a read that was submitted at `submitStep` and returned `value`. An
   * allowed read also supersedes the other values that preceded its submission. If the value
   * survived a power cut, it is on stable storage, so the other values from before that power cut
   * become durably superseded.
   */
  observeRead(sector: number, value: SectorValue, submitStep: number, now: number): ReadVerdict {
    const entries = at(this.entries, sector);
    const verdict = classifyRead(entries, value, submitStep);
    if (verdict !== 'allowed') return verdict;
    const [only] = entries;
    if (entries.length === 1 && only !== undefined) {
      only.effectiveBy = Math.min(only.effectiveBy, now);
      return 'allowed';
    }
    // Find all entries that the read may have returned. There can be several, because different
    // writes can all write zeros. The value counts as older than a power cut only if all those
    // entries are, because the read may have returned zeros that were written again afterward.
    const matching = entries.filter((e) => e.value === value && e.supersededAt >= submitStep);
    const predatesPowerCut = matching.every((entry) => entry.powerCutNumber > 0);
    // If the value took effect before the read was submitted, the other values count as superseded
    // from that earlier step. Otherwise the value may have taken effect at any time during the
    // read.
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
      // If the read returned a value that survived a power cut, rule out the other values from
      // before that power cut permanently. The value is on stable storage, so a second power cut
      // must not change the result (invariant I6).
      if (predatesPowerCut && entry.powerCutNumber > 0 && entry.effectiveBy < submitStep)
        entry.isDurablySuperseded = true;
    }
    return 'allowed';
  }

  /**
   * Returns true if a read that was submitted at `submitStep` could have returned `value` by now.
   * Unlike `observeRead`, this does not change the model.
   */
  mayHaveHeld(sector: number, value: SectorValue, submitStep: number): boolean {
    return classifyRead(at(this.entries, sector), value, submitStep) === 'allowed';
  }

  /** Returns true if a read that is submitted now may return `value`. */
  allows(sector: number, value: SectorValue): boolean {
    const entries = at(this.entries, sector);
    for (let i = entries.length - 1; i >= 0; i -= 1) {
      const e = at(entries, i);
      if (e.value === value && e.supersededAt === Infinity) return true;
    }
    return false;
  }

  /** Returns true if a read may return `value` after a power cut that happens now. */
  allowsAfterPowerCut(sector: number, value: SectorValue): boolean {
    for (const e of at(this.entries, sector))
      if (e.value === value && !e.isDurablySuperseded) return true;
    return false;
  }

  /** Formats the sector's last six entries for a failure message. */
  describe(sector: number): string {
    const recent = at(this.entries, sector).slice(-6);
    const labels = recent.map((entry) => {
      const suffix = entry.supersededAt === Infinity ? '' : ` until ${entry.supersededAt}`;
      return `${entry.value}${suffix}${entry.isDurablySuperseded ? ' (durably superseded)' : ''}`;
    });
    return `[${labels.join(', ')}]`;
  }
}

/** Returns the verdict on a read of `value` that was submitted at `submitStep`. */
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

/** Marks the entry as superseded at step `now`, unless the entry is already superseded. */
function supersede(entry: WriteEntry, now: number, cause: WriteEntry['supersededBy']): void {
  if (entry.supersededAt !== Infinity) return;
  entry.supersededAt = now;
  entry.supersededBy = cause;
}

/**
 * Discards entries that no read in flight may return and no power cut can bring back. Keeps a few
 * entries for failure messages.
 */
function prune(entries: WriteEntry[], oldestSubmitStep: number): void {
  const MIN_KEPT = 6;
  while (entries.length > MIN_KEPT) {
    const index = entries.findIndex(
      (e) => e.isDurablySuperseded && e.supersededAt < oldestSubmitStep,
    );
    if (index < 0) return;
    entries.splice(index, 1);
  }
}
