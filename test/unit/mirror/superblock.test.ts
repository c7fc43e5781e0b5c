import { crc32c } from '../../../core/base/crc32c.ts';
import { getText, isoTime, putText } from '../../../core/mirror/format/bytes.ts';
import { SUPERBLOCK_BYTES } from '../../../core/mirror/format/layout.ts';
import {
  decodeSuperblock,
  encodeSuperblock,
  newerCopy,
} from '../../../core/mirror/format/superblock.ts';
import { at } from '../../sim/util/at.ts';
import { entry, mark, superblock } from './superblock-builders.ts';

const STATES = ['in-sync', 'resyncing', 'failed', 'missing', 'stale'] as const;
const bytesOf = (more = {}): Uint8Array => {
  const bytes = new Uint8Array(SUPERBLOCK_BYTES + 512);
  encodeSuperblock(superblock(1, more), bytes, 512);
  return bytes;
};
const decode = (bytes: Uint8Array, deviceSectors = 2000) =>
  decodeSuperblock(bytes, 512, deviceSectors);

describe('crc32c', () => {
  it('gives the sums of the standard', () => {
    const digits = new TextEncoder().encode('123456789');
    expect(crc32c(digits)).toBe(0xe3069283);
    expect(crc32c(new Uint8Array(32))).toBe(0x8a9136aa);
    expect(crc32c(new Uint8Array(0))).toBe(0);
    expect(crc32c(digits, 4, 9, crc32c(digits, 0, 4))).toBe(0xe3069283);
  });
});

describe('a superblock', () => {
  it('is read as it was written, with 64 legs and every field', () => {
    const legs = Array.from({ length: 64 }, (_, slot) =>
      entry(slot, at(STATES, slot % 5), {
        errors: { read: slot, write: 2, flush: 0xffffffff, resync: 4 },
        changedGeneration: 2 ** 52 + slot,
        clearedWhenLeft: 2 ** 33,
        writeMostly: slot % 2 === 1,
        last: mark(77, 2 ** 40),
        name: `/dev/disk/by-id/ünï-${slot}`,
      }),
    );
    const history = Array.from({ length: 14 }, (_, i) => mark(i + 2, 100 - i));
    const more = {
      legs,
      history,
      clean: true,
      lost: true,
      zeroed: true,
      setName: 'größe',
      sequence: 2 ** 53 - 1,
    };
    expect(decode(bytesOf(more))).toEqual({ kind: 'valid', superblock: superblock(1, more) });
  });

  it('is read of a Buffer that shares its memory with others, and changes nothing there', () => {
    const shared = Buffer.concat([Buffer.alloc(100), bytesOf()]);
    const before = Buffer.from(shared);
    expect(decode(shared.subarray(100))).toEqual({ kind: 'valid', superblock: superblock(1) });
    expect(shared.equals(before)).toBe(true);
  });

  const namesIn = (names: readonly string[]): unknown => {
    const legs = names.map((name, slot) => entry(slot, 'in-sync', { name }));
    const read = decode(bytesOf({ legs }));
    return read.kind === 'valid' && read.superblock.legs.map(({ name }) => name);
  };

  it('has long names whole', () => {
    const names = [`/a/${'é'.repeat(1800)}`, '/short', 'x'.repeat(48), 'x'.repeat(49)];
    expect(namesIn(names)).toEqual(names);
  });

  it('cuts those that find no room, between two characters, and says so', () => {
    const long = `x${'é'.repeat(40)}`;
    const cut = `x${'é'.repeat(23)}…`;
    expect(namesIn([long, 'y'.repeat(7400), long])).toEqual([long, `${'y'.repeat(48)}…`, long]);
    expect(namesIn(Array.from({ length: 64 }, () => long))).toEqual(
      Array.from({ length: 64 }, () => cut),
    );
  });

  /** The length of the first leg's long name, and the sum made right again. */
  const withNameOf = (bytes: Uint8Array, length: number): Uint8Array => {
    const view = new DataView(bytes.buffer);
    view.setUint16(512 + 512 + 38, length, true);
    view.setUint32(512 + 8, 0, true);
    view.setUint32(512 + 8, crc32c(bytes.subarray(512, 512 + SUPERBLOCK_BYTES)), true);
    return bytes;
  };

  it('has a name that an older program may have cut', () => {
    const nameFrom = (name: string): string | undefined => {
      const legs = [entry(0, 'in-sync', { name }), entry(1, 'in-sync')];
      const read = decode(withNameOf(bytesOf({ legs }), 0));
      return read.kind === 'valid' ? read.superblock.legs[0]?.name : read.kind;
    };
    expect(nameFrom('x'.repeat(44))).toBe('x'.repeat(44));
    expect(nameFrom('x'.repeat(45))).toBe(`${'x'.repeat(45)}…`);
    expect(nameFrom('x'.repeat(70))).toBe(`${'x'.repeat(48)}…`);
  });

  it('is refused when a name ends beyond it', () => {
    expect(decode(withNameOf(bytesOf(), 0xfffe))).toEqual({
      kind: 'invalid',
      reason: 'the leg table in the superblock has an invalid entry',
    });
  });

  it('is none where nothing of ours is', () => {
    expect(decode(new Uint8Array(SUPERBLOCK_BYTES + 512))).toEqual({ kind: 'none' });
  });

  it.each(['none', 'majority', { fromSlot: 63 }] as const)(
    'has the place of a scrub: %j',
    (repair) => {
      const counts = { mismatchedSectors: 2 ** 40, repairedSectors: 3, unreadableSectors: 4 };
      const known = { holeSectors: 2 ** 41, doneAtMs: Date.UTC(2026, 11, 22), differedBefore: 6 };
      const scrub = {
        isDone: repair === 'none',
        repair,
        region: 77,
        ...counts,
        ...known,
        ranges: 5,
      };
      const read = decode(bytesOf({ scrub }));
      expect(read.kind === 'valid' ? read.superblock.scrub : null).toEqual(scrub);
      // Behind the last region: nonsense, and no scrub.
      const wrong = decode(bytesOf({ scrub: { ...scrub, region: 9999 } }));
      expect(wrong.kind === 'valid' ? wrong.superblock.scrub : 'invalid').toBeNull();
    },
  );

  it('is refused for any bit that has changed, and for any cut', () => {
    const good = bytesOf();
    for (let bit = 8 * 8; bit < SUPERBLOCK_BYTES * 8; bit += 97) {
      const bytes = good.slice();
      bytes[512 + (bit >> 3)] = at(bytes, 512 + (bit >> 3)) ^ (1 << (bit & 7));
      expect(decode(bytes).kind).toBe('invalid');
    }
    // The sectors behind the cut are those of the copy that was there before.
    const before = bytesOf({ sequence: 8, generation: 4, legs: [entry(0, 'failed')] });
    const torn = good.slice();
    torn.set(before.subarray(1024), 1024);
    expect(JSON.stringify(decode(torn))).toMatch(
      /"invalid","reason":"superblock checksum mismatch \(stored 0x/,
    );
  });

  it('is refused with a reason by a device of another size, and by an old program', () => {
    const reason = (bytes: Uint8Array, device?: number) => {
      const read = decode(bytes, device);
      return read.kind === 'invalid' ? read.reason : read.kind;
    };
    expect(reason(bytesOf(), 4000)).toBe(
      'the superblock was written for a device of 2000 sectors, but this device has 4000',
    );
    const later = bytesOf();
    later[512 + 12] = 2;
    expect(reason(later)).toBe('unsupported superblock version 2 (supported: 1)');
    expect(reason(bytesOf({ regionSectors: 12 }))).toMatch(/power of two/);
    expect(reason(bytesOf({ dataSectors: 1999 }))).toMatch(/invalid location/);
  });

  it('has a newer copy: the later sequence, or the one that is valid', () => {
    const [a, b] = [decode(bytesOf({ sequence: 3 })), decode(bytesOf({ sequence: 4 }))];
    const bad = { kind: 'invalid', reason: 'x' } as const;
    expect(newerCopy(a, b)).toBe(b);
    expect(newerCopy(b, a)).toBe(b);
    expect(newerCopy(a, bad)).toBe(a);
    expect(newerCopy(bad, a)).toBe(a);
    expect(newerCopy({ kind: 'none' }, bad)).toBe(bad);
  });

  it.each([
    ['x€€', 'x€'],
    ['größe', 'größ'],
    ['a\nb', 'a?b'],
    ['a\ud800', 'a\ufffd'],
  ])('has of the text %j in 6 bytes %j', (text, shown) => {
    const bytes = new Uint8Array(8).fill(0xff);
    putText(bytes, 1, 6, text);
    expect(getText(bytes, 1, 6)).toBe(shown);
    expect([bytes[0], bytes[7]]).toEqual([0xff, 0xff]);
  });

  it('says when it was written, whatever a leg claims', () => {
    expect(isoTime(1_709_164_799_000)).toBe('2024-02-28T23:59:59Z');
    expect(isoTime(2 ** 53 - 1)).toBe('+275760-09-13T00:00:00Z');
  });
});
