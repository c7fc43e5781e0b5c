/*
 * The options from which a RAID 1 mirror (`MirrorDevice` in mirror.ts) is constructed. They combine
 * the user's configuration with the state that assembly read from the metadata.
 */

import type { AllocateBytes, Clock, CompareBytes, Log } from '../base/ports.ts';
import type { Loop } from '../block/loop.ts';
import type { MirrorLegOptions } from './legs/leg.ts';
import type { SuperblockStore } from './superblock/store.ts';
import type { DirtyLogOptions } from './bitmap/store.ts';
import type { UnitCacheMemory } from './checksums/unit-cache.ts';
import type { MirrorSettings } from './settings.ts';
import type { SectorRange } from './format/layout.ts';
import type { ScrubCheckpoint } from './scrub/scrub-report.ts';
import type { ZeroingProgress } from './zeroing/policy.ts';
import type { MirrorEventData } from '../base/events.ts';

export interface MirrorOptions extends MirrorSettings {
  readonly name: string;
  readonly loop: Loop;
  readonly clock: Clock;
  readonly log: Log;
  /** Allocates the buffers for resync and scrub. Defaults to `new Uint8Array`. */
  readonly allocate?: AllocateBytes;
  /** Compares whole chunks of legs. Native code takes a third of the time of the default. */
  readonly compareBytes?: CompareBytes;
  /** Persists the leg states. */
  readonly superblockStore: SuperblockStore;
  readonly sectors: number;
  /** The region size in sectors: a power of two, at least 2. */
  readonly regionSectors: number;
  /** Between 1 and 64 legs, of which at least one is in sync and has a device. */
  readonly legs: readonly MirrorLegOptions[];
  /**
   * The generation (version counter) of the metadata from which the mirror was assembled, or 0 for
   * a new mirror.
   */
  readonly generation: number;
  /**
   * False after an unclean stop. The in-sync legs may then differ where writes were in flight, so
   * each region that may be affected is resynced before any read.
   */
  readonly isClean: boolean;
  /**
   * True if, before an unclean stop, a flush failed on all in-sync legs and the affected data had
   * not been rewritten yet. The legs may return that data from a cache even though the data is not
   * durable.
   */
  readonly hasLostWrites?: boolean;
  /**
   * If true (the default), reads avoid slow legs, and a stalled read is retried on another leg.
   */
  readonly avoidsSlowLegs?: boolean;
  /**
   * Returns true if another host could assemble the mirror from the named leg. By default, that is
   * assumed for no leg.
   */
  readonly isShared?: (legName: string) => boolean;
  /**
   * Whether to store data checksums. They are stored only on legs with space for them. The default is
   * false.
   */
  readonly keepsChecksums?: boolean | undefined;
  /** The superblock's `checksumCoveredSectors`. The default is 0. */
  readonly checksumCoveredSectors?: number;
  /** The superblock's bad block list. The default is an empty list. */
  readonly badBlocks?: readonly SectorRange[] | undefined;
  /**
   * The checksum cache, which the mirror shares with others. By default, it gets one of its own, as large as on a
   * host with 16 GiB.
   */
  readonly checksumCache?: UnitCacheMemory;
  /** Overrides the delay of the checksum writeback and the size of its table, for tests. */
  readonly checksumLimits?: {
    readonly writebackDelayMs?: number | undefined;
    readonly maxTableEntries?: number | undefined;
  };
  /** Overrides the rule that leaves zeroing to the background (zeroing/policy.ts), for tests. */
  readonly isZeroingTooSlow?: ((progress: ZeroingProgress) => boolean) | undefined;
  /** The logical block size, if it must not follow the legs. No leg may have larger blocks. */
  readonly blockBytes?: number | undefined;
  /** The write-intent bitmap from the legs. A read-only mirror of plain images has none. */
  readonly dirtyLog?: DirtyLogOptions;
  /**
   * The generation at which bits of the write-intent bitmap were last cleared. Defaults to
   * `generation`.
   */
  readonly clearedGeneration?: number;
  /** The initial `Superblock.originSectors`, which the mirror only stores. */
  readonly originSectors?: number;
  /** The saved state of the last scrub before this activation, or null if there was none. */
  readonly scrubCheckpoint?: ScrubCheckpoint | null;
  /**
   * Returns the milliseconds since the Unix epoch. Without this function, the end time of a scrub
   * is not reported.
   */
  readonly wallClockMs?: () => number;
  /** The load table (../stats/io-stats.ts) of the clients to which resync and scrub give way. */
  readonly clientLoad?: Float64Array;
  readonly onEvent?: (event: MirrorEvent) => void;
}

export type MirrorEvent = MirrorEventData & { readonly eventNr: number };
