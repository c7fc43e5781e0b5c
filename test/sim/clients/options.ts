/*
 * Derives the options of simulator runs in which requests arrive over NBD connections. The "arena"
 * is the server's pool of request buffers. The order and number of random draws must not change,
 * because recorded seeds are regression tests.
 */

import { Prng } from '../../support/util/prng.ts';
import { REPLY_STYLE } from '../../../core/nbd/chunk.ts';
import { CONTEXT } from '../../../core/nbd/proto.ts';
import { genOptions, type SimOptions } from '../harness/options.ts';
import type { ClientConfig } from './client.ts';
import type { FrontendConfig } from './frontend.ts';

const CONTEXTS = [CONTEXT.ALLOCATION, CONTEXT.MIRROR];
const { SIMPLE, STRUCTURED, EXTENDED } = REPLY_STYLE;
/** The extra arena space for the partial blocks at both ends of an unaligned request. */
const EDGES_BYTES = 2 * 4096;
/** More than a BLOCK_STATUS reply needs. Recorded seeds depend on this value. */
const STATUS_BYTES = 2 ** 15;
/**
 * The minimum arena size that `genFrontendConfig` chooses if legs can hang. The buffer of a
 * timed-out request stays reserved while the leg may still access it (invariant D5), so a smaller
 * arena would block all clients.
 */
const STALL_ARENA_BYTES = 2 ** 18;

/**
 * Returns the general simulator options for the seed, with NBD clients added and with the device
 * size and request mix adjusted for them.
 */
export function genClientOptions(seed: number): SimOptions {
  const prng = new Prng(seed + 2 ** 52 + 2 ** 21);
  // This value is drawn only so that the recorded seeds keep their scenarios.
  prng.ratio(1, 3);
  const base = genOptions(seed);
  // Some seeds use a larger device, so that READs are long enough to contain holes.
  const isLarge = prng.ratio(1, 4);
  const scale = isLarge ? prng.pick([2, 4]) : 1;
  const regionSectors = base.regionSectors * scale;
  const sectors = base.sectors * scale;
  const hasLargeBlocks = base.blockSizes.includes(4096);
  const isUnaligned = hasLargeBlocks && prng.ratio(2, 3);
  // Unaligned runs omit TRIM. The server executes an unaligned write as a read-modify-write of
  // whole blocks, and the simulator cannot predict the sector contents if a TRIM is next to such a
  // write.
  const { discard, zeroes, ...others } = base.weights;
  const weights = {
    ...others,
    discard: isUnaligned ? 0 : discard,
    zeroes: Math.max(1, zeroes),
  };
  return {
    ...base,
    regionSectors,
    sectors,
    weights,
    maxOpSectors: isLarge && prng.ratio(1, 2) ? sectors : base.maxOpSectors,
    zeroReporting: prng.pick(['never', 'at once', 'at once'] as const),
    clients: genFrontendConfig(prng, { ...base, sectors }, isUnaligned),
  };
}

/**
 * Returns client options with one fault-free leg, other legs that hang repeatedly, and the smallest
 * possible arena. Memory that a stuck leg holds then affects other requests at once. In these runs
 * the daemon never crashes, I/O is never suspended, and the file that stores the leg states never
 * fails.
 */
export function genStalledClientOptions(seed: number): SimOptions {
  const base = genClientOptions(seed);
  const { clients } = base;
  if (clients === undefined) throw new Error('the options have no client configuration');
  return {
    ...base,
    atlas: 'anchor',
    legTimeoutMs: 500,
    stallEvery: 20,
    suspendEvery: 0,
    crashEvery: 0,
    actions: 250,
    clients: { ...clients, faultEvery: 8, arenaBytes: computeMinArenaBytes(base.sectors) },
  };
}

/**
 * Returns the smallest power of two that holds a request for the whole device or a BLOCK_STATUS
 * reply.
 */
function computeMinArenaBytes(sectors: number): number {
  return 2 ** Math.ceil(Math.log2(Math.max(STATUS_BYTES, sectors * 512 + EDGES_BYTES)));
}

/**
 * Draws one to three clients, the arena size, whether READs may be byte-aligned, and the rate of
 * connection faults.
 */
function genFrontendConfig(
  prng: Prng,
  { sectors, stallEvery }: SimOptions,
  isUnaligned: boolean,
): FrontendConfig {
  const mayStall = stallEvery > 0;
  const minBytes = computeMinArenaBytes(sectors);
  return {
    clients: Array.from({ length: prng.pick([1, 1, 2, 3]) }, () => genClientConfig(prng)),
    arenaBytes: Math.max(minBytes * prng.pick([1, 1, 2, 8]), mayStall ? STALL_ARENA_BYTES : 0),
    isUnaligned,
    hasByteReads: prng.ratio(1, 2),
    faultEvery: prng.pick([0, 8, 8, 25]),
  };
}

function genClientConfig(prng: Prng): ClientConfig {
  const style = prng.pick([SIMPLE, STRUCTURED, STRUCTURED, EXTENDED]);
  const contexts = style === SIMPLE ? [] : CONTEXTS.slice(0, prng.below(3));
  return {
    style,
    contexts,
    usesExportName: style === SIMPLE && prng.ratio(1, 3),
    sendsUnknownOption: prng.ratio(1, 4),
    connections: prng.pick([1, 2, 4]),
    queueDepth: prng.pick([1, 4, 32]),
  };
}
