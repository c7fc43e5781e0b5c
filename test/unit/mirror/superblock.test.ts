/*
 * Tests the encoding and decoding of a leg's superblock (core/mirror/format.md), including damaged
 * input, and the helpers for its checksum, text and time fields. The superblock is placed at byte
 * 512 of its buffer, so that the tests also cover a nonzero offset.
 */

import { crc32c } from '../../../core/base/crc32c.ts';
import { getText, formatIsoTime, putText } from '../../../core/mirror/format/bytes.ts';
import { SUPERBLOCK_BYTES } from '../../../core/mirror/format/layout.ts';
import {
  decodeSuperblock,
  encodeSuperblock,
  pickNewerCopy,
  type Superblock,
} from '../../../core/mirror/format/superblock.ts';
import { at } from '../../sim/util/at.ts';
import { makeLegEntry, makeUpdateId, makeSuperblock } from './superblock-builders.ts';

const STATES = ['in-sync', 'resyncing', 'failed', 'missing', 'stale'] as const;
/**
 * Returns a buffer that holds, from byte 512, the default superblock of leg 1 with `overrides`
 * applied. The default superblock describes a device of 2000 sectors.
 */
const encode = (overrides: Partial<Superblock> = {}): Uint8Array => {
  const bytes = new Uint8Array(SUPERBLOCK_BYTES + 512);
  encodeSuperblock(makeSuperblock(1, overrides), bytes, 512);
  return bytes;
};
/** Decodes the superblock at byte 512, as if it had been read from a device of `deviceSectors`. */
const decode = (bytes: Uint8Array, deviceSectors = 2000) =>
  decodeSuperblock(bytes, 512, deviceSectors);

describe('crc32c', () => {
  it('matches the standard test vectors, also when computed in two parts', () => {
    const digits = new TextEncoder().encode('123456789');
    expect(crc32c(digits)).toBe(0xe3069283);
    expect(crc32c(new Uint8Array(32))).toBe(0x8a9136aa);
    expect(crc32c(new Uint8Array(0))).toBe(0);
    expect(crc32c(digits, 4, 9, crc32c(digits, 0, 4))).toBe(0xe3069283);
  });
});

describe('a superblock', () => {
  it('survives a round trip with 64 legs and a full history', () => {
    const legs = Array.from({ length: 64 }, (_, slot) =>
      makeLegEntry(slot, at(STATES, slot % 5), {
        errors: { read: slot, write: 2, flush: 0xffffffff, resync: 4 },
        changedGeneration: 2 ** 51 + slot,
        clearedWhenLeft: 2 ** 33,
        writeMostly: slot % 2 === 1,
        last: makeUpdateId(77, 2 ** 40),
        name: `/dev/disk/by-id/ünï-${slot}`,
      }),
    );
    const history = Array.from({ length: 12 }, (_, i) => makeUpdateId(i + 2, 100 - i));
    const overrides = {
      legs,
      history,
      optionCodes: Array.from({ length: 16 }, (_, i) => i + 1),
      originSectors: 8,
      clean: true,
      lost: true,
      zeroed: true,
      mirrorName: 'größe',
      sequence: 2 ** 52 - 1,
    };
    expect(decode(encode(overrides))).toEqual({
      kind: 'valid',
      superblock: makeSuperblock(1, overrides),
    });
  });

  it.each<Partial<Superblock>>([
    { sequence: 2 ** 52 },
    { generation: 2 ** 53 - 1 },
    { clearedGeneration: 2 ** 52 },
    { history: [makeUpdateId(2, 2 ** 52)] },
    { legs: [makeLegEntry(1, 'in-sync', { last: makeUpdateId(2, 2 ** 52) })] },
  ])('is invalid if a counter is about to overflow (%#)', (overrides) => {
    const reason = expect.stringContaining('about to overflow') as string;
    expect(decode(encode(overrides))).toEqual({ kind: 'invalid', reason });
  });

  it('is invalid if the leg table lists a leg twice', () => {
    const legs = [makeLegEntry(1, 'in-sync'), makeLegEntry(1, 'failed')];
    const reason = expect.stringContaining('twice') as string;
    expect(decode(encode({ legs }))).toEqual({ kind: 'invalid', reason });
  });

  it('is decoded from a slice of a larger Buffer without modifying that Buffer', () => {
    const shared = Buffer.concat([Buffer.alloc(100), encode()]);
    const before = Buffer.from(shared);
    expect(decode(shared.subarray(100))).toEqual({ kind: 'valid', superblock: makeSuperblock(1) });
    expect(shared.equals(before)).toBe(true);
  });

  /** Returns the leg names after encoding and decoding, or false if decoding fails. */
  const roundTripNames = (names: readonly string[]): unknown => {
    const legs = names.map((name, slot) => makeLegEntry(slot, 'in-sync', { name }));
    const decoded = decode(encode({ legs }));
    return decoded.kind === 'valid' && decoded.superblock.legs.map(({ name }) => name);
  };

  it('preserves long leg names', () => {
    const names = [`/a/${'é'.repeat(1800)}`, '/short', 'x'.repeat(48), 'x'.repeat(49)];
    expect(roundTripNames(names)).toEqual(names);
  });

  it('truncates names that do not fit at a character boundary, and appends an ellipsis', () => {
    const long = `x${'é'.repeat(40)}`;
    const truncated = `x${'é'.repeat(23)}…`;
    expect(roundTripNames([long, 'y'.repeat(7400), long])).toEqual([
      long,
      `${'y'.repeat(48)}…`,
      long,
    ]);
    expect(roundTripNames(Array.from({ length: 64 }, () => long))).toEqual(
      Array.from({ length: 64 }, () => truncated),
    );
  });

  /**
   * Overwrites the field that holds the length of the first leg's full name, recomputes the
   * checksum, and returns the modified `bytes`. The field is at byte 38 of the leg table, which
   * starts at byte 512 of the superblock. The checksum is at byte 8.
   */
  const withLongNameLength = (bytes: Uint8Array, length: number): Uint8Array => {
    const view = new DataView(bytes.buffer);
    view.setUint16(512 + 512 + 38, length, true);
    view.setUint32(512 + 8, 0, true);
    view.setUint32(512 + 8, crc32c(bytes.subarray(512, 512 + SUPERBLOCK_BYTES)), true);
    return bytes;
  };

  it('is invalid if a leg name extends beyond its end', () => {
    expect(decode(withLongNameLength(encode(), 0xfffe))).toEqual({
      kind: 'invalid',
      reason: 'the leg table in the superblock has an invalid entry',
    });
  });

  it('is reported as absent in a zeroed buffer', () => {
    expect(decode(new Uint8Array(SUPERBLOCK_BYTES + 512))).toEqual({ kind: 'none' });
  });

  it.each(['none', 'checksums', 'majority', { fromSlot: 63 }] as const)(
    'stores a scrub checkpoint with repair mode %j, and drops one that is out of range',
    (repair) => {
      const counts = { mismatchedSectors: 2 ** 40, repairedSectors: 3, unreadableSectors: 4 };
      const progress = {
        holeSectors: 2 ** 41,
        doneAtMs: Date.UTC(2026, 11, 22),
        differedBefore: 6,
      };
      const scrub = {
        state: repair === 'none' ? ('done' as const) : ('running' as const),
        repair,
        region: 77,
        ...counts,
        ...progress,
        ranges: 5,
      };
      const decoded = decode(encode({ scrub }));
      expect(decoded.kind === 'valid' ? decoded.superblock.scrub : null).toEqual(scrub);
      // A checkpoint beyond the last region is ignored, but the superblock stays valid.
      const outOfRange = decode(encode({ scrub: { ...scrub, region: 9999 } }));
      expect(outOfRange.kind === 'valid' ? outOfRange.superblock.scrub : 'invalid').toBeNull();
    },
  );

  it('is invalid after a flip of any of a sample of bits, and after a torn write', () => {
    const good = encode();
    for (let bit = 8 * 8; bit < SUPERBLOCK_BYTES * 8; bit += 97) {
      const bytes = good.slice();
      bytes[512 + (bit >> 3)] = at(bytes, 512 + (bit >> 3)) ^ (1 << (bit & 7));
      expect(decode(bytes).kind).toBe('invalid');
    }
    // In a torn write, the later sectors still hold the previous superblock.
    const before = encode({ sequence: 8, generation: 4, legs: [makeLegEntry(0, 'failed')] });
    const torn = good.slice();
    torn.set(before.subarray(1024), 1024);
    expect(JSON.stringify(decode(torn))).toMatch(
      /"invalid","reason":"superblock checksum mismatch \(stored 0x/,
    );
  });

  it('is invalid, with a reason, for a wrong device size or an impossible geometry', () => {
    const getReason = (bytes: Uint8Array, device?: number) => {
      const decoded = decode(bytes, device);
      return decoded.kind === 'invalid' ? decoded.reason : decoded.kind;
    };
    expect(getReason(encode(), 4000)).toBe(
      'the superblock was written for a device of 2000 sectors, but this device has 4000',
    );
    expect(getReason(encode({ originSectors: 1999 }))).toMatch(/snapshot store does not begin/);
    expect(getReason(encode({ regionSectors: 12 }))).toMatch(/power of two/);
    expect(getReason(encode({ dataSectors: 1999 }))).toMatch(/invalid location/);
  });

  it('is taken from the copy with the higher sequence number, or from the only valid copy', () => {
    const [a, b] = [decode(encode({ sequence: 3 })), decode(encode({ sequence: 4 }))];
    const bad = { kind: 'invalid', reason: 'x' } as const;
    expect(pickNewerCopy(a, b)).toBe(b);
    expect(pickNewerCopy(b, a)).toBe(b);
    expect(pickNewerCopy(a, bad)).toBe(a);
    expect(pickNewerCopy(bad, a)).toBe(a);
    expect(pickNewerCopy({ kind: 'none' }, bad)).toBe(bad);
  });

  it.each([
    ['x€€', 'x€'],
    ['größe', 'größ'],
    ['a\nb', 'a?b'],
    ['a\ud800', 'a\ufffd'],
  ])('stores the text %j in a 6-byte field as %j', (text, expected) => {
    const bytes = new Uint8Array(8).fill(0xff);
    putText(bytes, 1, 6, text);
    expect(getText(bytes, 1, 6)).toBe(expected);
    expect(bytes[0]).toEqual(0xff);
    expect(bytes[7]).toEqual(0xff);
  });

  it('has a timestamp that can be formatted even if it is out of range', () => {
    expect(formatIsoTime(1_709_164_799_000)).toBe('2024-02-28T23:59:59Z');
    expect(formatIsoTime(2 ** 53 - 1)).toBe('+275760-09-13T00:00:00Z');
  });
});
