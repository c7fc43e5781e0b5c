/** The events of a mirror, with their structured fields. core/control/event-text.ts produces the messages. */
import type { LegReason, ScrubFailure, Slowdown, TakenOver } from './reasons.ts';

/** An event about one leg, which `leg` names. */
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
        | 'leg-added'
        | 'leg-re-added'
        | 'leg-removed'
        | 'leg-latency-recovered'
        | 'device-io-suspended';
    }
  | { readonly kind: 'leg-corruption'; readonly sector: number; readonly isRepairable: boolean }
  | ({ readonly kind: 'leg-slow' } & Slowdown)
  | { readonly kind: 'device-failed'; readonly cause: TakenOver }
);

/** An event about the mirror as a whole. */
type WholeMirrorEvent = { readonly leg: null } & (
  | { readonly kind: 'device-io-resumed' | 'resync-started' }
  | {
      readonly kind: 'log-failed';
      readonly logDevice: string;
      readonly operation: 'write' | 'flush';
      readonly errno: string;
    }
  | ({ readonly kind: 'resync-finished' } & ResyncOutcome)
  | { readonly kind: 'scrub-started'; readonly repairs: boolean; readonly firstRegion: number }
  | ({ readonly kind: 'scrub-mismatch' } & MismatchFound)
  | ({ readonly kind: 'scrub-finished' } & ScrubOutcome)
);

export type MirrorEventData = LegEvent | WholeMirrorEvent;

export interface ResyncOutcome {
  /** Regions that could not be copied and are still out of sync. */
  readonly skippedRegions: number;
  /** The first ranges that no leg could read. */
  readonly unreadable: readonly { readonly firstSector: number; readonly sectors: number }[];
  readonly hasMoreUnreadable: boolean;
  /** The in-sync legs, if none of them could be reached. */
  readonly unreachableLegs: readonly string[];
}

export interface MismatchFound {
  readonly sector: number;
  readonly sectors: number;
  /** Leg names, grouped by identical content. */
  readonly groups: readonly (readonly string[])[];
  /** The leg whose data matches its checksums, if there is one. */
  readonly correctLeg: string | null;
  /** The repair replaced the copy that matched the checksums, because the administrator forced another source. */
  readonly overridden?: true;
  readonly repaired: boolean;
}

export interface ScrubOutcome {
  readonly outcome: 'done' | 'stopped' | 'failed';
  readonly failure: ScrubFailure | null;
  readonly repairs: boolean;
  readonly mismatchedRanges: number;
  readonly mismatchedSectors: number;
  readonly repairedSectors: number;
  readonly unreadableSectors: number;
  readonly outOfSyncSectors: number;
}
