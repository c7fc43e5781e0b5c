import { Prng } from '../../../core/base/prng.ts';
import { REPLY_STYLE } from '../../../core/nbd/chunk.ts';
import { CONTEXT } from '../../../core/nbd/proto.ts';
import { genOptions, type SimOptions } from '../harness/options.ts';
import type { ClientConfig } from './client.ts';
import type { FrontendConfig } from './frontend.ts';

const CONTEXTS = [CONTEXT.ALLOCATION, CONTEXT.MIRROR];
const { SIMPLE, STRUCTURED, EXTENDED } = REPLY_STYLE;
/** What an arena has beside room for the whole device, with the edges of a range. */
const EDGES_BYTES = 2 * 4096;
/** More than a reply to BLOCK_STATUS takes; recorded seeds were drawn with it. */
const STATUS_BYTES = 2 ** 15;
/** What stuck legs may still use is nobody else's (D5): with less everybody would wait for them. */
const STALL_ARENA_BYTES = 2 ** 18;

/**
 * The same seed as of the core log, or for a third of them of the native log, with its clients on connections.
 * Draws of their own: what other kinds mean stays what it was.
 */
export function genClientOptions(seed: number): SimOptions {
  const prng = new Prng(seed + 2 ** 52 + 2 ** 21);
  const base = genOptions(seed, prng.ratio(1, 3) ? 'native' : 'core');
  // READs long enough to have holes, on devices long enough for them.
  const isLarge = prng.ratio(1, 4);
  const scale = isLarge ? prng.pick([2, 4]) : 1;
  const regionSectors = base.regionSectors * scale;
  const sectors = base.sectors * scale;
  const hasLargeBlocks = base.blockSizes.includes(4096);
  const isUnaligned = hasLargeBlocks && prng.ratio(2, 3);
  // A TRIM beside a read-modify-write leaves any of what was there: which, no model says (core/export).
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
 * The same with a leg that is stuck again and again, a good one beside it, and an arena that one request
 * of the whole device may need all of: memory that a stuck leg has is missed at once.
 */
export function genStalledClientOptions(seed: number): SimOptions {
  const base = genClientOptions(seed);
  const { clients } = base;
  if (clients === undefined) throw new Error('clients without connections');
  return {
    ...base,
    atlas: 'anchor',
    storeFailureEvery: 0,
    legTimeoutMs: 500,
    stallEvery: 20,
    suspendEvery: 0,
    crashEvery: 0,
    actions: 250,
    clients: { ...clients, faultEvery: 8, arenaBytes: computeMinArenaBytes(base.sectors) },
  };
}

function computeMinArenaBytes(sectors: number): number {
  return 2 ** Math.ceil(Math.log2(Math.max(STATUS_BYTES, sectors * 512 + EDGES_BYTES)));
}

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
