/**
 * Defines leg keys as a device record stores them. A key is a persistent identifier, such as a
 * serial number, of the file or disk that holds one leg of a mirror. See legs/identity.ts.
 */
import * as z from 'zod';

/**
 * Stored in place of a key when no operator has confirmed that the leg's path belongs to this
 * mirror. The path is known only from the superblock of another leg, which may be untrusted. The
 * daemon does not connect to, open or write such a leg until an operator re-adds it.
 */
export const UNCONFIRMED_KEY = Object.freeze({ unconfirmed: true } as const);

/**
 * The identifier that distinguishes a file or disk from others at the same path, the empty string
 * if no identifier is available, or UNCONFIRMED_KEY.
 */
export type LegKey = string | typeof UNCONFIRMED_KEY;

/** Parses a stored key. There is one `UNCONFIRMED_KEY` object, so that `===` compares keys. */
export const legKeySchema = z
  .union([z.string(), z.strictObject({ unconfirmed: z.literal(true) })])
  .transform((key): LegKey => (typeof key === 'string' ? key : UNCONFIRMED_KEY));

export function isUnconfirmedKey(key: LegKey | undefined): key is typeof UNCONFIRMED_KEY {
  return typeof key === 'object';
}
