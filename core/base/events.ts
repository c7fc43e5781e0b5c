/** The events of a mirror, with their fields. core/control/events.ts declares how each is reported. */
import type { LegReason, ScrubFailure, Slowdown, TakenOver } from './reasons.ts';

type LegEvent = { readonly leg: string } & (
  | {
      readonly kind: 'leg-failed';
      readonly cause: LegReason;
      /** True if the leg stays in the mirror because no other leg can take its place. */
      readonly isKept: boolean;
    }
  | {
      readonly kind:
        | 'leg-in-sync'
        | 'leg-repaired'
        | 'leg-added'
        | 'leg-re-added'
        | 'leg-removed'
        | 'leg-latency-recovered'
        | 'device-io-suspended';
    }
  /**
   * A block failed checksum verification. `isRepairable` is true if another leg has a good copy.
   * `mayBeInterruptedWrite` is set if the resync after a crash or a failed write found the block.
   */
  | {
      readonly kind: 'leg-corruption';
      readonly sector: number;
      readonly isRepairable: boolean;
      readonly mayBeInterruptedWrite?: true;
    }
  | ({ readonly kind: 'leg-slow' } & Slowdown)
  /**
   * The mirror has stopped, because another host has started the same mirror and writes to `leg`.
   */
  | { readonly kind: 'device-failed'; readonly cause: TakenOver }
);

type WholeMirrorEvent = { readonly leg: null } & (
  | { readonly kind: 'device-io-resumed' | 'resync-started' }
  /** The legs hold different data at `sector`, and each matches only its own checksum. */
  | { readonly kind: 'legs-conflict'; readonly sector: number }
  | ({ readonly kind: 'resync-finished' } & ResyncOutcome)
  /**
   * `repairs` is true if the scrub also repairs mismatches. `firstRegion` is nonzero if the scrub
   * continues where an earlier scrub was stopped.
   */
  | { readonly kind: 'scrub-started'; readonly repairs: boolean; readonly firstRegion: number }
  | ({ readonly kind: 'scrub-mismatch' } & MismatchFound)
  | ({ readonly kind: 'scrub-finished' } & ScrubOutcome)
);

export type MirrorEventData = LegEvent | WholeMirrorEvent;

export interface ResyncOutcome {
  /** Regions that could not be copied and are still out of sync. */
  readonly skippedRegions: number;
  /**
   * The sector ranges that no leg could read. The list is limited in length, and
   * `hasMoreUnreadable` is true if ranges were omitted.
   */
  readonly unreadable: readonly { readonly firstSector: number; readonly sectors: number }[];
  readonly hasMoreUnreadable: boolean;
  /** If no in-sync leg could be reached to copy from, the names of those legs. Otherwise empty. */
  readonly unreachableLegs: readonly string[];
}

export interface MismatchFound {
  readonly sector: number;
  readonly sectors: number;
  /** Leg names, grouped by identical content. */
  readonly groups: readonly (readonly string[])[];
  /** The leg whose data matches its checksums, if there is one. */
  readonly correctLeg: string | null;
  /** Set if no readable leg matches the checksums. The legs may all hold the same data. */
  readonly noCorrectCopy?: true;
  readonly repaired: boolean;
}

export interface ScrubOutcome {
  readonly outcome: 'done' | 'stopped' | 'failed';
  readonly failure: ScrubFailure | null;
  /** Present if the scrub has left out some data of some leg. */
  readonly incomplete?: true;
  /** True if the scrub was started with repair enabled, whether or not anything was repaired. */
  readonly repairs: boolean;
  readonly mismatchedRanges: number;
  readonly mismatchedSectors: number;
  readonly repairedSectors: number;
  readonly unreadableSectors: number;
  /** The number of sectors that were not compared, because only one leg has their current data. */
  readonly outOfSyncSectors: number;
}
