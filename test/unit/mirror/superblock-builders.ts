/*
 * Builds superblocks and their parts for tests, with predictable IDs and defaults that a test can
 * override. core/mirror/format.md describes the fields. An incarnation is one activation of a
 * mirror, and a superblock stores its ID in `run`.
 *
 * An update is one version of the superblock, numbered by `sequence`. The generation is a counter
 * that increases at each activation and each change of a leg's state. A region is the range that
 * one bitmap entry covers.
 */

import type { LegState } from '../../../core/mirror/legs/leg.ts';
import type { LegEntry, UpdateId, Superblock } from '../../../core/mirror/format/superblock.ts';
import { NO_OPTION_CODES } from '../../../core/mirror/format/superblock.ts';

const NO_ERRORS = { read: 0, write: 0, flush: 0, resync: 0 };

/** Returns a valid UUID that ends with `n` in hexadecimal. */
export const makeUuid = (n: number): string =>
  `00000000-0000-4000-8000-${n.toString(16).padStart(12, '0')}`;
/** Returns `n` as an incarnation ID of 16 hexadecimal digits. */
export const makeIncarnationId = (n: number): string => n.toString(16).padStart(16, '0');

/**
 * Returns the entry for leg number `slot` in a superblock's list of legs. The entry has no errors
 * or flags, and its UUID and name derive from `slot`. `overrides` replaces any field.
 */
export function makeLegEntry(
  slot: number,
  state: LegState,
  overrides: Partial<LegEntry> = {},
): LegEntry {
  return {
    uuid: makeUuid(slot),
    slot,
    state,
    writeMostly: false,
    failedByHand: false,
    hasVote: false,
    replaces: null,
    errors: NO_ERRORS,
    changedGeneration: 1,
    clearedWhenLeft: 0,
    last: { run: makeIncarnationId(0), sequence: 0 },
    name: `leg${slot}`,
    ...overrides,
  };
}

/**
 * Returns the superblock of leg number `slot` in a running mirror with two in-sync legs, 1000 data
 * sectors and 8 sectors per region. The superblock is update 10 (`sequence`) of incarnation 1, at
 * generation 5. `overrides` replaces any field.
 */
export function makeSuperblock(slot: number, overrides: Partial<Superblock> = {}): Superblock {
  return {
    mirrorUuid: makeUuid(0xfff),
    mirrorName: 'data',
    legUuid: makeUuid(slot),
    slot,
    sequence: 10,
    generation: 5,
    clearedGeneration: 3,
    run: makeIncarnationId(1),
    firstSequence: 8,
    startGeneration: 4,
    history: [],
    clean: false,
    lost: false,
    zeroed: false,
    writtenAtMs: Date.UTC(2026, 1, 28, 23, 59, 58),
    dataSectors: 1000,
    deviceSectors: 2000,
    regionSectors: 8,
    scrub: null,
    oldMetadata: null,
    originSectors: 0,
    optionCodes: NO_OPTION_CODES,
    hasChecksums: false,
    legs: [makeLegEntry(0, 'in-sync'), makeLegEntry(1, 'in-sync')],
    ...overrides,
  };
}

/** Returns the ID of superblock update number `sequence` in the given incarnation. */
export const makeUpdateId = (incarnation: number, sequence: number): UpdateId => ({
  run: makeIncarnationId(incarnation),
  sequence,
});
