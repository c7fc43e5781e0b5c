/*
 * Derives the configuration of a simulator run from its seed: geometry, workload and fault rates.
 *
 * Recorded seeds are regression tests, so the order and number of random draws must never change.
 * Each feature that was added later therefore draws from its own generator, seeded with the seed
 * plus a fixed offset.
 *
 * A run consists of "actions": rounds in which the scenario may submit a request or inject a fault.
 * An option named `xEvery` makes x happen in one of that many actions on average, and 0 disables x.
 * The "anchor" is the leg that is kept free of faults in the `anchor` fault mode.
 */

import { Prng } from '../../support/util/prng.ts';
import type { ReadPolicy } from '../../../core/mirror/settings.ts';
import { DEFAULT_RESYNC_RATE, type RateLimits } from '../../../core/mirror/background/throttle.ts';
import type { FrontendConfig } from '../clients/frontend.ts';
import type { ZeroReporting } from '../devices/disk.ts';
import type { GrowConfig } from './grow.ts';

/**
 * The fault mode, which limits where disk faults may be injected. faults/atlas.ts (the "fault
 * atlas") implements the modes.
 *
 * - `calm`: no faults.
 * - `anchor`: the anchor leg has no faults, and the other legs may have any.
 * - `latent`: reads may fail on any leg, but every sector remains readable on some in-sync leg.
 * - `broken`: any fault on any leg.
 */
type AtlasMode = 'calm' | 'anchor' | 'latent' | 'broken';

/**
 * Which legs are remote, the connections (`links`) per leg, and the rate of network and server
 * faults.
 */
export interface RemoteConfig {
  /** See `SimServer.isDmiod`. */
  readonly isDmiod?: boolean;
  /**
   * If set, a relay on the network path forges closes and misdirects connections. The value says how the
   * mirror recognizes its servers, which must behave like dmiod.
   */
  readonly relay?: 'peer names' | 'server IDs';
  readonly legs: readonly boolean[];
  readonly links: number;
  readonly timeoutMs: number;
  readonly faultEvery: number;
  /** Whether a server may restart with different export content. */
  readonly swapsContent: boolean;
  /**
   * Whether connections are occasionally replaced, as the daemon does to learn an export's current
   * size.
   */
  readonly renewsConnections: boolean;
  /** Whether the mirror runs with `--on-peer-loss wait-for-fence`, for legs that no peer can use. */
  readonly waitsForLastLeg?: boolean;
}

/** The complete configuration of one run. Arrays are indexed by disk. */
export interface SimOptions {
  readonly seed: number;
  readonly atlas: AtlasMode;
  /** The initial number of legs. */
  readonly legs: number;
  /** The index of the anchor leg. */
  readonly anchor: number;
  /** The legs that start in sync. The others need a full resync. */
  readonly initialInSyncLegs: readonly number[];
  readonly regionSectors: number;
  /**
   * The mirror's size. It is mutable because the mirror can grow, so each run needs its own copy of
   * the options.
   */
  sectors: number;
  /** The logical block size of each disk, in bytes. */
  readonly blockSizes: readonly number[];
  /** The maximum request size of each disk. */
  readonly maxSectors: readonly number[];
  readonly maxSegments: number;
  /** For each disk, true if it does not support WRITE_ZEROES. */
  readonly noZeroes: readonly boolean[];
  readonly noDiscard: boolean;
  /**
   * The upper bound of each disk's usual latency. The length of this array is the number of disks,
   * including spares.
   */
  readonly latencyUs: readonly number[];
  readonly readPolicy: ReadPolicy;
  readonly queueDepth: number;
  readonly actions: number;
  readonly maxOpSectors: number;
  /** The percentage of requests that target the first few blocks, so that they overlap. */
  readonly hotPercent: number;
  /** The relative frequency of each type of client request. */
  readonly weights: {
    readonly read: number;
    readonly write: number;
    readonly zeroes: number;
    readonly discard: number;
    readonly flush: number;
  };
  readonly fuaPercent: number;
  /** How often a disk fault is injected. */
  readonly faultEvery: number;
  readonly crashEvery: number;
  /** How often an operator fails a leg manually or restarts the daemon cleanly. */
  readonly operatorEvery: number;
  /** How often the device is suspended and resumed. */
  readonly suspendEvery: number;
  /** How often the running mirror grows or its safety options change. The default is never. */
  readonly changeEvery?: number;
  /** How often the scenario waits until all I/O has completed. */
  readonly drainEvery: number;
  /** The percentage of crashes that are power cuts. The others only kill the daemon. */
  readonly powerCutPercent: number;
  /** The chance that a leg is missing when the daemon starts. */
  readonly absentPercent: number;
  /** The chance that an operator re-adds a stale leg at a restart. */
  readonly reAddPercent: number;
  /** How long a region stays dirty in an on-disk bitmap after its last write. */
  readonly cleanAfterMs: number;
  /** The number of bitmap misses per tick at which the mirror marks larger areas as dirty. */
  readonly frequentMisses: number;
  /** The limit on the number of dirty regions, or 0 for none. */
  readonly maxDirtyRegions: number;
  /**
   * The chance that metadata is corrupted while the daemon is down. `rollbackPercent`
   * is the chance that a leg is restored from an old image at that time.
   */
  readonly corruptionPercent: number;
  readonly rollbackPercent: number;
  /** How often a fault is injected into a leg's metadata area. */
  readonly metaFaultEvery: number;
  /** The number of metadata writes per thousand that trigger a crash. */
  readonly metaCrashPermille: number;
  /** Whether the legs initially contain zeros and the superblock says so. */
  readonly zeroed: boolean;
  /**
   * With `zeroed`: the legs are used disks that the mirror has yet to zero. Every growth and every rebuild
   * also leaves its zeroing to the background.
   */
  readonly zeroesLazily?: boolean;
  /** How often an operator adds, fails, removes or replaces a leg of the running mirror. */
  readonly legChangeEvery: number;
  /** The number of extra disks that are not legs initially. */
  readonly spares: number;
  /** If present, the mirror and its legs grow during the run. */
  readonly grow?: GrowConfig;
  /**
   * Whether the legs have no label, so that a start compares their heads with the checksums. A simulated leg
   * is smaller than the head, so any corrupt block then passes for an outside write.
   */
  readonly hasPlainLegs?: boolean;
  /** Whether the mirror keeps data checksums. */
  keepsChecksums?: boolean;
  /** Whether client reads are verified against the checksums. */
  verifiesReads?: boolean;
  /** The I/O timeout of each local leg. 0 means no timeout. */
  readonly legTimeoutMs: number;
  /**
   * Whether reads avoid slow legs. This is off by default, because the mirror's periodic latency
   * checks would change the runs of the recorded seeds.
   */
  readonly avoidsSlowLegs: boolean;
  /** How often a leg starts or stops hanging. */
  readonly stallEvery: number;
  /** How often a leg's device is truncated or restored to its size. If absent, never. */
  readonly truncateEvery?: number;
  readonly resyncRate: RateLimits;
  /** How often a scrub is started, stopped or resumed. */
  readonly scrubEvery: number;
  /** How disks report ranges that read as zeros. The default is `never`. */
  readonly zeroReporting?: ZeroReporting;
  /** The remote legs, or null if all legs are local. */
  readonly remote: RemoteConfig | null;
  /**
   * If present, requests arrive over simulated NBD connections. Otherwise they go directly to the
   * mapped device.
   */
  readonly clients?: FrontendConfig;
  /**
   * The percentage of scrubs that run in repair mode. No data is corrupted in these runs, so the
   * scrubs must find no mismatch.
   */
  readonly repairPercent: number;
}

/**
 * The fault modes from which a seed picks one. `anchor` is repeated, so that half of the seeds use
 * it.
 */
const ATLAS_MODES: readonly AtlasMode[] = [
  'calm',
  'anchor',
  'anchor',
  'anchor',
  'latent',
  'broken',
];

/** Features that are off in `genOptions`. Other functions below enable them. */
const DISABLED_FEATURES = {
  metaFaultEvery: 0,
  metaCrashPermille: 0,
  zeroed: false,
  legChangeEvery: 0,
  spares: 0,
  avoidsSlowLegs: false,
  remote: null,
} as const;

/** Returns the basic options for a seed. The other `gen...Options` functions build on these. */
export function genOptions(seed: number): SimOptions {
  // The bitmap options use a separate generator, so that they do not change the draws of older seeds.
  const logPrng = new Prng(seed + 2 ** 45);
  const prng = new Prng(seed);
  const atlas = prng.pick(ATLAS_MODES);
  const legs = prng.pick([2, 2, 2, 3, 3, 4]);
  const perLeg = <T>(generate: () => T): T[] => Array.from({ length: legs }, generate);
  const hasLargeBlocks = prng.ratio(1, 4);
  const blockSizes = perLeg(() => (hasLargeBlocks && prng.ratio(1, 2) ? 4096 : 512));
  const blockSectors = Math.max(...blockSizes) / 512;
  const regionSectors = Math.max(blockSectors, prng.pick([2, 4, 8, 16]));
  const regions = prng.between(2, 12);
  const lastRegionShortfall = prng.ratio(1, 3)
    ? blockSectors * prng.below(regionSectors / blockSectors)
    : 0;
  const anchor = prng.below(legs);
  const needsInitialSync = prng.ratio(1, 4);
  const stalls = genStallOptions(seed, atlas);
  const initialInSyncLegs = perLeg(() => 0)
    .map((_, i) => i)
    .filter((i) => i === anchor || !needsInitialSync || prng.ratio(1, 3));
  return {
    seed,
    atlas,
    legs,
    anchor,
    initialInSyncLegs,
    regionSectors,
    sectors: regions * regionSectors - lastRegionShortfall,
    blockSizes,
    maxSectors: perLeg(() => prng.pick([blockSectors, blockSectors * 2, blockSectors * 4, 65536])),
    maxSegments: prng.pick([8, 9, 64]),
    noZeroes: perLeg(() => prng.ratio(1, 6)),
    // The second value is drawn only so that the recorded seeds keep their scenarios.
    noDiscard: [prng.ratio(1, 4), prng.ratio(1, 4)][0] === true,
    latencyUs: perLeg(() => prng.pick([20, 100, 100, 1000])),
    readPolicy: genReadPolicy(skipUnusedDraws(prng), legs),
    queueDepth: prng.pick([1, 2, 4, 8, 16]),
    actions: prng.pick([100, 250, 600]),
    maxOpSectors: prng.pick([regionSectors, regionSectors * 2, regionSectors * 3]),
    hotPercent: prng.pick([0, 30, 80]),
    weights: {
      read: prng.pick([2, 4, 8]),
      write: prng.pick([2, 4, 8]),
      zeroes: prng.pick([0, 1, 2]),
      discard: prng.pick([0, 1]),
      flush: prng.pick([0, 1, 2]),
    },
    fuaPercent: prng.pick([0, 10, 50]),
    faultEvery: atlas === 'calm' ? 0 : prng.pick([20, 60, 200]),
    crashEvery: prng.pick([0, 0, 100, 300, 600]),
    operatorEvery: prng.pick([0, 100, 400]),
    // Draw this option from a separate generator, so that it does not change the other options of a
    // seed.
    suspendEvery: new Prng(seed + 2 ** 48).pick([0, 0, 40, 150]),
    drainEvery: prng.pick([0, 100, 300]),
    powerCutPercent: prng.pick([0, 50, 100]),
    absentPercent: prng.pick([0, 0, 20]),
    reAddPercent: prng.pick([0, 50, 90]),
    ...DISABLED_FEATURES,
    ...stalls,
    ...genBackgroundOptions(seed),
    // Run the periodic task that clears dirty bits at most once per leg timeout. Otherwise a leg
    // that hangs for half an hour could cause a million passes of that task.
    cleanAfterMs: Math.max(logPrng.pick([1, 10, 100, 5000]), stalls.legTimeoutMs),
    corruptionPercent: logPrng.pick([0, 0, 20, 50]),
    rollbackPercent: logPrng.pick([0, 0, 20]),
    // These mirrors have too few regions for the default of 16 misses to enlarge the areas.
    frequentMisses: logPrng.pick([1, 2, 16]),
    maxDirtyRegions: logPrng.pick([0, 0, 0, 5]),
  };
}

/**
 * Returns options for a mirror of four two-sector regions, with identical in-sync legs and the fault
 * mode `calm`. Options that are not overridden here still depend on the seed.
 */
export function smallMirrorOptions({ seed, legs }: Pick<SimOptions, 'seed' | 'legs'>): SimOptions {
  const perLeg = <T>(value: T): T[] => Array.from({ length: legs }, () => value);
  return {
    ...genOptions(seed),
    atlas: 'calm',
    legs,
    anchor: 0,
    initialInSyncLegs: Array.from({ length: legs }, (_, i) => i),
    regionSectors: 2,
    sectors: 8,
    blockSizes: perLeg(512),
    maxSectors: perLeg(65536),
    maxSegments: 64,
    noZeroes: perLeg(false),
    latencyUs: perLeg(50),
    readPolicy: { kind: 'round-robin' },
    cleanAfterMs: 1,
    frequentMisses: 16,
    maxDirtyRegions: 0,
    corruptionPercent: 0,
    rollbackPercent: 0,
  };
}

/**
 * Returns `options` with metadata faults enabled and, for a third of the seeds, with zeroed legs.
 */
export function withMetadataFaults(options: SimOptions): SimOptions {
  const prng = new Prng(options.seed + 2 ** 52);
  return {
    ...options,
    metaFaultEvery: prng.pick([5, 15, 50]),
    metaCrashPermille: prng.pick([0, 5, 20, 60]),
    zeroed: prng.ratio(1, 3),
  };
}

/**
 * Draws the leg timeout and the rate at which legs hang for minutes. Timeouts and hangs are enabled
 * only in the `anchor` and `broken` modes, and there for a quarter of the seeds.
 */
function genStallOptions(
  seed: number,
  atlas: AtlasMode,
): Pick<SimOptions, 'legTimeoutMs' | 'stallEvery'> {
  const prng = new Prng(seed + 2 ** 49);
  const mayStall = atlas === 'anchor' || atlas === 'broken';
  if (!mayStall || prng.ratio(3, 4)) return { legTimeoutMs: 0, stallEvery: 0 };
  return { legTimeoutMs: prng.pick([500, 2000, 5000]), stallEvery: prng.pick([20, 60, 150]) };
}

/**
 * Returns options in which one leg is permanently slow and legs hang repeatedly. The mirror avoids
 * slow legs for reads.
 */
export function genSlowLegOptions(seed: number): SimOptions {
  const prng = new Prng(seed + 2 ** 43);
  const base = genOptions(seed);
  // The slow leg is never the anchor, because the anchor must stay in sync.
  const slowIndex = (base.anchor + prng.between(1, base.legs - 1)) % base.legs;
  const latencyUs = base.latencyUs.map((us, i) =>
    i === slowIndex ? prng.pick([2000, 5000, 20_000]) : us,
  );
  const stalls = { legTimeoutMs: prng.pick([2000, 10_000]), stallEvery: prng.pick([20, 60]) };
  return { ...base, atlas: 'anchor', latencyUs, ...stalls, avoidsSlowLegs: true };
}

/** Draws the resync and scrub options. */
function genBackgroundOptions(
  seed: number,
): Pick<SimOptions, 'resyncRate' | 'scrubEvery' | 'repairPercent'> {
  const prng = new Prng(seed + 2 ** 45);
  const min = prng.pick([2 ** 18, DEFAULT_RESYNC_RATE.min, 2 ** 26]);
  return {
    resyncRate: { min, max: prng.pick([Infinity, Infinity, min, min * 4]) },
    scrubEvery: prng.pick([0, 0, 40, 150]),
    repairPercent: prng.pick([0, 50, 100]),
  };
}

/**
 * Returns the seed's options with spare disks and an operator that changes the legs. The `latent`
 * fault mode is replaced by `anchor`.
 */
export function genLegChangeOptions(seed: number): SimOptions {
  const base = genOptions(seed);
  const prng = new Prng(seed + 2 ** 46);
  const spares = prng.between(1, 3);
  const perSpare = <T>(generate: () => T): T[] => Array.from({ length: spares }, generate);
  const blockSectors = Math.max(...base.blockSizes) / 512;
  return {
    ...base,
    // Replace `latent` mode with `anchor` mode. In `latent` mode any leg may hold the only readable
    // copy of a sector, so no leg could be removed.
    atlas: base.atlas === 'latent' ? 'anchor' : base.atlas,
    spares,
    blockSizes: [...base.blockSizes, ...perSpare(() => 512 * prng.pick([1, blockSectors]))],
    maxSectors: [
      ...base.maxSectors,
      ...perSpare(() => prng.pick([blockSectors, blockSectors * 4, 65536])),
    ],
    noZeroes: [...base.noZeroes, ...perSpare(() => prng.ratio(1, 6))],
    latencyUs: [...base.latencyUs, ...perSpare(() => prng.pick([20, 100, 1000]))],
    legChangeEvery: prng.pick([10, 30, 60]),
  };
}

/**
 * Returns options with checksums. Half of the seeds also have leg changes, and half have metadata
 * faults.
 */
export function genChecksumOptions(seed: number): SimOptions {
  const prng = new Prng(seed + 2 ** 52 + 2 ** 25);
  const base = prng.ratio(1, 2) ? genOptions(seed) : genLegChangeOptions(seed);
  const options = withChecksums(prng.ratio(1, 2) ? base : withMetadataFaults(base), prng);
  return { ...options, hasPlainLegs: seed % 3 !== 0 };
}

/**
 * Returns `base` with checksums enabled. Even seeds also verify reads. Also enlarges regions and
 * requests to at least one 4 KiB checksum block, and draws a new `cleanAfterMs`.
 */
export function withChecksums(base: SimOptions, prng: Prng): SimOptions {
  return {
    ...base,
    keepsChecksums: true,
    verifiesReads: base.seed % 2 === 0,
    regionSectors: Math.max(8, base.regionSectors),
    // Allow requests of at least 4 KiB, so that they can write whole checksum blocks.
    maxOpSectors: Math.max(prng.pick([8, 16, 32]), base.maxOpSectors),
    cleanAfterMs: Math.max(prng.pick([1, 10, 100]), base.legTimeoutMs),
  };
}

/** Returns options for a mirror with a single leg, all kinds of faults, and only FUA writes. */
export function genSingleLegOptions(seed: number): SimOptions {
  return {
    ...genOptions(seed),
    atlas: 'broken',
    legs: 1,
    anchor: 0,
    initialInSyncLegs: [0],
    latencyUs: [100],
    readPolicy: { kind: 'least-pending' },
    faultEvery: 10,
    fuaPercent: 100,
    weights: { read: 4, write: 4, zeroes: 0, discard: 0, flush: 4 },
  };
}

/**
 * Returns the seed's options with at least one remote leg. `variant` enables `swapsContent` or
 * `renewsConnections`. The `latent` fault mode is replaced by `anchor`.
 */
export function genRemoteOptions(
  seed: number,
  variant: 'swaps' | 'renewals' | null = null,
): SimOptions {
  const base = genOptions(seed);
  const prng = new Prng(seed + 2 ** 52);
  // Replace `latent` mode with `anchor` mode, because a network fault removes a whole leg, and in
  // `latent` mode that leg may hold the only readable copy of a sector.
  const atlas = base.atlas === 'latent' ? 'anchor' : base.atlas;
  const legs = base.latencyUs.map((_, i) => prng.ratio(i === base.anchor ? 1 : 3, 4));
  if (!legs.includes(true)) legs[base.anchor === 0 ? 1 : 0] = true;
  const remote = {
    legs,
    links: prng.pick([1, 2, 2, 3]),
    timeoutMs: prng.pick([400, 2000, 10_000]),
    faultEvery: atlas === 'calm' ? 0 : prng.pick([10, 40, 120]),
    swapsContent: variant === 'swaps',
    renewsConnections: variant === 'renewals',
  };
  return { ...base, atlas, remote };
}

/** Returns options in which all legs are on dmiod servers, behind a hostile relay. */
export function genRelayOptions(seed: number): SimOptions {
  const base = genRemoteOptions(seed);
  const prng = new Prng(seed + 2 ** 52 + 2 ** 25);
  const remote = base.remote && {
    ...base.remote,
    legs: base.remote.legs.map(() => true),
    faultEvery: prng.pick([10, 40]),
    isDmiod: true,
    relay: prng.pick(['peer names', 'server IDs'] as const),
  };
  return { ...base, atlas: 'anchor', remote };
}

/**
 * Returns options with leg changes and with leg devices that are truncated and later restored to
 * their size.
 */
export function genTruncationOptions(seed: number): SimOptions {
  const base = genLegChangeOptions(seed);
  const prng = new Prng(seed + 2 ** 52 + 2 ** 24);
  return { ...base, atlas: 'anchor', truncateEvery: prng.pick([10, 30, 100]) };
}

/** Draws values that no option uses, so that the recorded seeds keep their scenarios. */
function skipUnusedDraws(prng: Prng): Prng {
  prng.below(4);
  if (prng.ratio(1, 6)) prng.below(3);
  return prng;
}

function genReadPolicy(prng: Prng, legs: number): ReadPolicy {
  const kind = prng.pick(['least-pending', 'round-robin', 'prefer'] as const);
  return kind === 'prefer' ? { kind, leg: prng.below(legs) } : { kind };
}

/** Returns options with which checksums and read verification are turned on and off under load. */
export function genLiveChangeOptions(seed: number): SimOptions {
  return { ...genChecksumOptions(seed), changeEvery: seed % 3 === 0 ? 20 : 80 };
}

/** Returns options for leg changes and scrubs on a mirror whose regions mostly stay unwritten. */
export function genThinOptions(seed: number): SimOptions {
  const options = genLegChangeOptions(seed);
  return {
    ...options,
    zeroed: true,
    sectors: 128 * options.regionSectors,
    maxOpSectors: Math.min(options.maxOpSectors, options.regionSectors),
    actions: 150,
    zeroReporting: (['never', 'at once', 'when asked'] as const)[seed % 3] ?? 'never',
  };
}

/**
 * Returns `base` for a mirror on used disks, with regions that have several parts, and usually with a rate
 * that makes the zeroing last for much of the run.
 */
export function withLazyZeroing(base: SimOptions): SimOptions {
  const prng = new Prng(base.seed + 2 ** 52 + 2 ** 28);
  const scale = prng.pick([1, 2, 4]);
  const rate = prng.pick([2 ** 15, 2 ** 17, Infinity]);
  return {
    ...base,
    zeroed: true,
    zeroesLazily: true,
    initialInSyncLegs: Array.from({ length: base.legs }, (_, i) => i),
    regionSectors: scale * base.regionSectors,
    sectors: scale * (base.sectors + 8 * base.regionSectors),
    resyncRate: rate === Infinity ? base.resyncRate : { min: rate, max: rate },
    // If no leg has a valid copy of a bitmap sector, the mirror prefers old content to a loss of data.
    corruptionPercent: 0,
  };
}
