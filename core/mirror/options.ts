import type { AllocateBytes, Clock, Log } from '../base/ports.ts';
import type { BlockDevice } from '../block/device.ts';
import type { Loop } from '../block/loop.ts';
import type { IoStats } from '../stats/io-stats.ts';
import type { LegState, ErrorCounts } from './legs/leg.ts';
import type { SuperblockStore } from './superblock/store.ts';
import type { RegionBitset } from './bitmap/bitset.ts';
import type { DirtyLogOptions } from './bitmap/store.ts';
import type { RateLimits } from './resync/throttle.ts';
import type { ScrubCheckpoint } from './scrub/scrub-report.ts';
import type { LegReason } from '../base/reasons.ts';
import type { MirrorEventData } from '../base/events.ts';

/** Which leg answers a read that several could. */
export type ReadPolicy =
  | { readonly kind: 'least-pending' }
  | { readonly kind: 'round-robin' }
  | { readonly kind: 'prefer'; readonly leg: number };
export const DEFAULT_READ_POLICY = 'least-pending';

export interface MirrorLegOptions {
  readonly name: string;
  readonly startSector: number;
  /** null: the device is not there, and `state` is `missing`. */
  readonly device: BlockDevice | null;
  readonly state: LegState;
  /** 0..63, another for each leg; without it the leg's place. */
  readonly slot?: number;
  readonly writeMostly?: boolean;
  readonly failedByHand?: boolean;
  /** The ruling superblock calls it in sync or resyncing, whatever it is now. */
  readonly wasActive?: boolean;
  /** Of a member (`Leg.hasVote`); left out: it has one. */
  readonly hasVote?: boolean;
  /** Slot of the leg that leaves when this one is in sync. */
  readonly replaces?: number | null;
  readonly reason?: LegReason;
  readonly errors?: ErrorCounts;
  readonly uuid?: string;
  /** How long its device was when its metadata was laid; left out: as long as it is. */
  readonly deviceSectors?: number;
  /** Of a member: the checksums on it count; left out: they do not. */
  readonly hasChecksums?: boolean;
  /** Of a leg that is no member: what it lacks; left out: everything. */
  readonly outOfSync?: RegionBitset;
  /** It lacks no more than `lacks`, and so may come back by a copy of that. */
  readonly canResyncFromBitmap?: boolean;
}

export interface MirrorOptions {
  readonly name: string;
  readonly loop: Loop;
  readonly clock: Clock;
  readonly log: Log;
  /** Memory of copies and comparisons; left out: the engine's own. */
  readonly allocate?: AllocateBytes;
  readonly superblockStore: SuperblockStore;
  /** Size of the device in sectors. */
  readonly sectors: number;
  /** Power of two, 2 sectors or more. */
  readonly regionSectors: number;
  /** 1..64: one is what is left when the other was removed. At least one is a member with a device. */
  readonly legs: readonly MirrorLegOptions[];
  /** The generation of the record the set was assembled from; 0 for a new set. */
  readonly generation: number;
  /**
   * False after an unclean stop: members may differ where writes were under way, so all regions are
   * read from the first member only until they have been copied from it to the others.
   */
  readonly isClean: boolean;
  /** After an unclean stop: what the last run wrote was lost by a failed flush, and is still shown. */
  readonly hasLostWrites?: boolean;
  readonly readPolicy: ReadPolicy;
  /** By a leg's name: after how long it is given up on, 0: never. Left out: 30 s. */
  readonly legTimeoutMs?: ((legName: string) => number | undefined) | undefined;
  /** False: reads wait for the leg that was asked, however slow it is. Left out: they do not. */
  readonly avoidsSlowLegs?: boolean;
  /** Which slow leg is put out; left out: none. */
  readonly slowLeg?: SlowLegRule | undefined;
  /** Left out: `continue`. */
  readonly onPeerLoss?: OnPeerLoss | undefined;
  /** By a leg's name: another host could start from it. Left out: from none. */
  readonly isShared?: (legName: string) => boolean;
  /** On legs that carry the log and have room for them. Left out: if some leg has them. */
  readonly keepsChecksums?: boolean | undefined;
  /** Clients' reads are checked by them. */
  readonly verifyReads?: boolean | undefined;
  /** Where dirty regions are kept; left out: nowhere (`core`), so all are in doubt after a crash. */
  readonly dirtyLog?: DirtyLogOptions;
  /** No bit of the log was cleared since this generation. */
  readonly clearedGeneration?: number;
  /** Of the last scrub of an earlier run of the set; null: there was none. */
  readonly scrubCheckpoint?: ScrubCheckpoint | null;
  /** Milliseconds since 1970; left out: nobody is told when a scrub has ended. */
  readonly wallClockMs?: () => number;
  /** What clients' requests take, noted by who serves them; resync yields to it. */
  readonly clientStats?: IoStats;
  readonly resyncRate?: RateLimits;
  /** The number of the last event of the set that this one replaces. */
  readonly eventNr?: number;
  readonly onEvent?: (event: MirrorEvent) => void;
}

/** Without a leg that another host could start from; `wait-for-fence` and `wait` hold clients (legs/fencing.ts). */
export type OnPeerLoss = 'continue' | 'wait-for-fence' | 'wait';

/** A leg so many times slower than the fastest, for so long. */
export interface SlowLegRule {
  readonly times: number;
  readonly ms: number;
}

/** Something an operator wants to know; numbered by `eventNr`. */
export type MirrorEvent = MirrorEventData & { readonly eventNr: number };
