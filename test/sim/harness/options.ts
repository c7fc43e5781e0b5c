import { Prng } from '../../../core/base/prng.ts';
import type { ReadPolicy, SlowLegRule } from '../../../core/mirror/options.ts';
import { DEFAULT_RESYNC_RATE, type RateLimits } from '../../../core/mirror/resync/throttle.ts';
import type { FrontendConfig } from '../clients/frontend.ts';
import type { ZeroReporting } from '../devices/disk.ts';
import type { GrowConfig } from './grow.ts';

/**
 * What the fault atlas allows.
 * calm: no faults. anchor: one member never has any, the others have all kinds. latent: reads may
 * fail anywhere, but each sector can be read from some member. broken: anything, anywhere.
 */
type AtlasMode = 'calm' | 'anchor' | 'latent' | 'broken';

/** Which legs are remote, and how often a network or a server fails: one action in so many; 0: never. */
export interface RemoteConfig {
  readonly legs: readonly boolean[];
  readonly links: number;
  readonly timeoutMs: number;
  readonly faultEvery: number;
  /** Servers come back with another content than they had. */
  readonly swapsContent: boolean;
  /** Connections give way to new ones now and then, to hear how long their export is. */
  readonly renewsConnections: boolean;
}

/** The mix of one seed. */
export interface SimOptions {
  readonly seed: number;
  readonly atlas: AtlasMode;
  readonly legs: number;
  readonly anchor: number;
  /** Legs that are in sync at the beginning; the others have to be filled. */
  readonly initialInSyncLegs: readonly number[];
  readonly regionSectors: number;
  /** Grows with the set: a story has options of its own. */
  sectors: number;
  readonly blockSizes: readonly number[];
  readonly maxSectors: readonly number[];
  readonly maxSegments: number;
  readonly noZeroes: readonly boolean[];
  readonly noDiscard: boolean;
  readonly dataOffset: number;
  readonly latencyUs: readonly number[];
  readonly storeLatencyUs: number;
  readonly storeFailureEvery: number;
  readonly readPolicy: ReadPolicy;
  readonly queueDepth: number;
  readonly actions: number;
  readonly maxOpSectors: number;
  /** Percent of requests that aim at one hot place. */
  readonly hotPercent: number;
  readonly weights: {
    readonly read: number;
    readonly write: number;
    readonly zeroes: number;
    readonly discard: number;
    readonly flush: number;
  };
  readonly fuaPercent: number;
  /** One action in so many; 0: never. */
  readonly faultEvery: number;
  readonly crashEvery: number;
  readonly operatorEvery: number;
  readonly suspendEvery: number;
  readonly drainEvery: number;
  readonly powerCutPercent: number;
  readonly absentPercent: number;
  readonly reAddPercent: number;
  /** Where the set keeps its record and its dirty regions. */
  readonly log: LogType;
  /** native, disk: how long a region is left dirty. */
  readonly cleanAfterMs: number;
  /** native: chances that metadata rots, or a leg is put back to an earlier day, while all is down. */
  readonly corruptionPercent: number;
  readonly rollbackPercent: number;
  /** native: one action in so many breaks something in the metadata of a leg; 0: never. */
  readonly metaFaultEvery: number;
  /** native: of a thousand metadata writes so many are followed by a crash. */
  readonly metaCrashPermille: number;
  /** native: every leg reads zeros at first, and the set knows. */
  readonly zeroed: boolean;
  /** Legs come and go while the set serves: one action in so many; 0: never. */
  readonly legChangeEvery: number;
  /** Disks that are no legs at first. */
  readonly spares: number;
  /** The set and its legs become longer; absent: they do not. */
  readonly grow?: GrowConfig;
  /** native: checksums are kept; absent: they are not. */
  readonly keepsChecksums?: boolean;
  /** And clients' reads are checked by them. */
  readonly verifiesReads?: boolean;
  /** Of every leg; 0: none. */
  readonly legTimeoutMs: number;
  /** As `MirrorOptions` has it: looks now and then, which other stories were drawn without. */
  readonly avoidsSlowLegs: boolean;
  /** As `MirrorOptions` has it. */
  readonly slowLeg?: SlowLegRule | undefined;
  /** One action in so many makes a leg stuck for a while, or lets it go; 0: never. */
  readonly stallEvery: number;
  /** One action in so many makes a leg's device shorter, or as long again; absent: never. */
  readonly truncateEvery?: number;
  readonly resyncRate: RateLimits;
  /** One action in so many begins, stops or resumes a scrub; 0: never. */
  readonly scrubEvery: number;
  /** Whether disks say what reads as zeros; never: as if it were not there. */
  readonly zeroReporting?: ZeroReporting;
  /** Legs that other servers serve; null: none. */
  readonly remote: RemoteConfig | null;
  /** Clients on connections; absent: requests enter at the mapped device. */
  readonly clients?: FrontendConfig;
  /** Percent of scrubs that repair. Nobody damages legs here, so they find nothing to repair. */
  readonly repairPercent: number;
}

export const LOG_TYPES = ['core', 'native', 'disk', 'folder'] as const;
export type LogType = (typeof LOG_TYPES)[number];

const ATLAS_MODES: readonly AtlasMode[] = [
  'calm',
  'anchor',
  'anchor',
  'anchor',
  'latent',
  'broken',
];

/** What only other kinds of stories have. */
const DISABLED_FEATURES = {
  metaFaultEvery: 0,
  metaCrashPermille: 0,
  zeroed: false,
  legChangeEvery: 0,
  spares: 0,
  avoidsSlowLegs: false,
  remote: null,
} as const;

export function genOptions(seed: number, log: LogType = 'core'): SimOptions {
  // Draws of its own: what the core log's seeds mean stays what it was.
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
    noDiscard: prng.ratio(1, 4),
    dataOffset: prng.ratio(1, 4) ? blockSectors * 8 : 0,
    latencyUs: perLeg(() => prng.pick([20, 100, 100, 1000])),
    storeLatencyUs: prng.pick([1, 50, 500, 5000]),
    storeFailureEvery: prng.ratio(1, 6) ? prng.pick([2, 5, 10]) : 0,
    readPolicy: genReadPolicy(prng, legs),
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
    // Of its own generator: what else a seed means stays as it was.
    suspendEvery: new Prng(seed + 2 ** 48).pick([0, 0, 40, 150]),
    drainEvery: prng.pick([0, 100, 300]),
    powerCutPercent: prng.pick([0, 50, 100]),
    absentPercent: prng.pick([0, 0, 20]),
    reAddPercent: prng.pick([0, 50, 90]),
    ...DISABLED_FEATURES,
    ...stalls,
    ...genBackgroundOptions(seed),
    log,
    // A leg may be stuck for half an hour: not a million turns of the cleaner.
    cleanAfterMs: Math.max(logPrng.pick([1, 10, 100, 5000]), stalls.legTimeoutMs),
    corruptionPercent: logPrng.pick([0, 0, 20, 50]),
    rollbackPercent: logPrng.pick([0, 0, 20]),
    // The legs carry the record.
    ...(log === 'native' && { dataOffset: 0, storeFailureEvery: 0 }),
  };
}

/** A set of four regions, all legs alike and without faults. */
export function smallMirrorOptions(
  { seed, legs }: Pick<SimOptions, 'seed' | 'legs'>,
  log: LogType = 'native',
): SimOptions {
  const perLeg = <T>(value: T): T[] => Array.from({ length: legs }, () => value);
  return {
    ...genOptions(seed, log),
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
    corruptionPercent: 0,
    rollbackPercent: 0,
  };
}

/** The same seed with faults in the metadata of its native legs, or with legs of zeros; draws of its own. */
export function withMetadataFaults(options: SimOptions): SimOptions {
  const prng = new Prng(options.seed + 2 ** 52);
  return {
    ...options,
    metaFaultEvery: prng.pick([5, 15, 50]),
    metaCrashPermille: prng.pick([0, 5, 20, 60]),
    zeroed: prng.ratio(1, 3),
  };
}

/** Legs that do not answer for minutes: of their own generator, as all that came later. */
function genStallOptions(
  seed: number,
  atlas: AtlasMode,
): Pick<SimOptions, 'legTimeoutMs' | 'stallEvery'> {
  const prng = new Prng(seed + 2 ** 49);
  const mayStall = atlas === 'anchor' || atlas === 'broken';
  if (!mayStall || prng.ratio(3, 4)) return { legTimeoutMs: 0, stallEvery: 0 };
  return { legTimeoutMs: prng.pick([500, 2000, 5000]), stallEvery: prng.pick([20, 60, 150]) };
}

/** The same seed with a leg that is slow, and one that does not answer for seconds, again and again. */
export function genSlowLegOptions(seed: number): SimOptions {
  const prng = new Prng(seed + 2 ** 43);
  const base = genOptions(seed, prng.pick(LOG_TYPES));
  // The one without faults is never out.
  const slowIndex = (base.anchor + prng.between(1, base.legs - 1)) % base.legs;
  const latencyUs = base.latencyUs.map((us, i) =>
    i === slowIndex ? prng.pick([2000, 5000, 20_000]) : us,
  );
  const stalls = { legTimeoutMs: prng.pick([2000, 10_000]), stallEvery: prng.pick([20, 60]) };
  const slowLeg = prng.pick([undefined, { times: 4, ms: 100 }, { times: 10, ms: 1000 }]);
  // The one without faults is not put out.
  if (slowLeg !== undefined) latencyUs[base.anchor] = 20;
  return { ...base, atlas: 'anchor', latencyUs, ...stalls, avoidsSlowLegs: true, slowLeg };
}

/** Drawn apart, so that seeds keep the rest of their story. */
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
 * The same seed with spare disks and an operator at work on the legs. The draws of `genOptions` stay
 * what they are: its seeds are regressions.
 */
export function genLegChangeOptions(seed: number, log: LogType = 'core'): SimOptions {
  const base = genOptions(seed, log);
  const prng = new Prng(seed + 2 ** 46);
  const spares = prng.between(1, 3);
  const perSpare = <T>(generate: () => T): T[] => Array.from({ length: spares }, generate);
  const blockSectors = Math.max(...base.blockSizes) / 512;
  return {
    ...base,
    // Where reads fail anywhere but each sector is left on some member, no leg can be spared.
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

/** The same seed with checksums; in half of them an operator works on the legs, in half metadata has faults. */
export function genChecksumOptions(seed: number): SimOptions {
  const prng = new Prng(seed + 2 ** 52 + 2 ** 25);
  const base = prng.ratio(1, 2) ? genOptions(seed, 'native') : genLegChangeOptions(seed, 'native');
  return withChecksums(prng.ratio(1, 2) ? base : withMetadataFaults(base), prng);
}

export function withChecksums(base: SimOptions, prng: Prng): SimOptions {
  return {
    ...base,
    keepsChecksums: true,
    verifiesReads: base.seed % 2 === 0,
    regionSectors: Math.max(8, base.regionSectors),
    // Sums are of 4 KiB: long requests write whole blocks.
    maxOpSectors: Math.max(prng.pick([8, 16, 32]), base.maxOpSectors),
    cleanAfterMs: Math.max(prng.pick([1, 10, 100]), base.legTimeoutMs),
  };
}

/** One leg is all there is, with faults of all kinds, and every write of its clients is with FUA. */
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

/** The same seed with legs that are served by others, behind a network. */
export function genRemoteOptions(
  seed: number,
  variant: 'swaps' | 'renewals' | null = null,
): SimOptions {
  const base = genOptions(seed);
  const prng = new Prng(seed + 2 ** 52);
  // A network takes a whole leg away, so none can be spared where each has something only it can read.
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

/** The same seed with an operator at work on the legs, and legs whose devices become shorter, and longer again. */
export function genTruncationOptions(seed: number): SimOptions {
  const base = genLegChangeOptions(seed);
  const prng = new Prng(seed + 2 ** 52 + 2 ** 24);
  return { ...base, atlas: 'anchor', truncateEvery: prng.pick([10, 30, 100]) };
}

function genReadPolicy(prng: Prng, legs: number): ReadPolicy {
  const kind = prng.pick(['least-pending', 'round-robin', 'prefer'] as const);
  return kind === 'prefer' ? { kind, leg: prng.below(legs) } : { kind };
}
