/*
 * UTF-8 encoding and decoding for strings in the NBD protocol.
 *
 * core/ uses only standard ECMAScript, which has no TextDecoder or TextEncoder. The URI functions
 * serve as a strict codec instead: they reject overlong encodings, surrogates and truncated
 * sequences. They are too slow for the I/O path.
 */

/**
 * Decodes the bytes in [start, end). Returns undefined if they are not valid UTF-8 or contain a
 * NUL, which the NBD specification forbids in strings (proto.md, "Conventions").
 */
export function decodeUtf8(bytes: Uint8Array, start: number, end: number): string | undefined {
  let escaped = '';
  for (let at = start; at < end; at += 1) {
    const byte = bytes[at] ?? 0;
    if (byte === 0) return undefined;
    escaped += `%${byte.toString(16).padStart(2, '0')}`;
  }
  return percentDecode(escaped);
}

/** Like `decodeURIComponent`, but returns undefined for malformed text. */
export function percentDecode(text: string): string | undefined {
  try {
    return decodeURIComponent(text);
  } catch (error) {
    if (!(error instanceof URIError)) throw error;
    return undefined;
  }
}

/**
 * Encodes `text`. Returns undefined if the text contains an unpaired surrogate, which UTF-8 cannot
 * represent.
 */
export function encodeUtf8(text: string): Uint8Array | undefined {
  let escaped: string;
  try {
    escaped = encodeURIComponent(text);
  } catch (error) {
    if (!(error instanceof URIError)) throw error;
    return undefined;
  }
  const bytes: number[] = [];
  for (let at = 0; at < escaped.length; at += 1) {
    if (escaped[at] === '%') {
      bytes.push(Number.parseInt(escaped.slice(at + 1, at + 3), 16));
      at += 2;
    } else {
      bytes.push(escaped.charCodeAt(at));
    }
  }
  return Uint8Array.from(bytes);
}
