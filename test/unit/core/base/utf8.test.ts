/*
 * Compares the UTF-8 codec in core/base with the platform's TextDecoder and TextEncoder on random
 * input. Unlike TextDecoder, `decodeUtf8` also rejects NUL bytes. Both functions return undefined
 * for invalid input.
 */

import * as fc from 'fast-check';

import { decodeUtf8, encodeUtf8 } from '../../../../core/base/utf8.ts';
import { SEED } from '../../../support/long-run.ts';

fc.configureGlobal({ seed: SEED });

describe('UTF-8', () => {
  const strict = new TextDecoder('utf-8', { fatal: true, ignoreBOM: true });

  it('decodes like a strict TextDecoder, except that NUL is rejected', async () => {
    await fc.assert(
      fc.property(fc.uint8Array({ maxLength: 12 }), (bytes) => {
        let expected: string | undefined;
        try {
          expected = bytes.includes(0) ? undefined : strict.decode(bytes);
        } catch {
          expected = undefined;
        }
        expect(decodeUtf8(bytes, 0, bytes.length)).toBe(expected);
      }),
      { numRuns: 2000 },
    );
  });

  it('encodes like TextEncoder, except that a lone surrogate is rejected', async () => {
    await fc.assert(
      fc.property(fc.string({ unit: 'binary' }), (text) => {
        expect(encodeUtf8(text)).toEqual(new TextEncoder().encode(text));
      }),
    );
    expect(encodeUtf8('\ud800')).toBeUndefined();
  });

  it('decodes only the given range, and an empty range as an empty string', () => {
    expect(decodeUtf8(new TextEncoder().encode('abcdef'), 2, 4)).toBe('cd');
    expect(decodeUtf8(new Uint8Array(0), 0, 0)).toBe('');
  });
});
