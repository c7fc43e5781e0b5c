/*
 * The manifest of a backup image. A backup directory is untrusted input, so every field is limited
 * to values that are safe to print and to compute with.
 */

import * as z from 'zod';
import { validateDeviceName } from '../../../core/control/name.ts';
import { optionsSchema } from '../../../core/control/option-schema.ts';
import { pickSafetyOptions } from '../../../core/control/options.ts';
import { BLOCK_SIZES } from '../../../core/control/transfers.ts';
import { checkIdentity } from '../../../core/snapshot/checkpoints.ts';
import { parseStateJson } from '../../../daemon/host/os/state-reader.ts';
import { MAX_UNREADABLE_RANGES } from './plan.ts';
import { getEnd } from './ranges.ts';

export const MAX_SEQUENCE = 2 ** 52;
const count = z.int().nonnegative();

/** Identifies the device whose backups a directory holds. */
export const ownerSchema = z.object({
  device: z.string().refine((name) => validateDeviceName(name) === undefined),
  mirrorUuid: z.guid().nullable(),
});

const manifestSchema = z
  .object({
    format: z.literal(1),
    ...ownerSchema.shape,
    checkpoint: z
      .object({ id: z.string(), name: z.string(), label: z.string(), timeMs: count })
      .refine((checkpoint) => checkIdentity(checkpoint) === null),
    sizeBytes: z.int().positive(),
    /** The logical block size, in which partition tables count. */
    blockBytes: z.literal(BLOCK_SIZES),
    /** The device's safety options. Other options could name paths, and are ignored. */
    options: optionsSchema.transform(pickSafetyOptions),
    /** Orders the backups in a directory, even if the clock has been set back. */
    sequence: count.max(MAX_SEQUENCE),
    /** Images with a lower `sequence` may be wrong, so no later backup is based on them. */
    trustedSequence: count,
    /** When the whole device was last read for this directory. */
    comparedTimeMs: count,
    /** The modification time of the finished image, which reveals later writes. */
    mtimeMs: z.number(),
    /** Reveals a range that was zeroed in both files, because zeros are the checksums of zeros. */
    checksumsDigest: z.string().regex(/^[0-9a-f]{64}$/),
    /** The ranges that `--accept-data-loss` has skipped, in ascending order. They make the image incomplete. */
    missing: z
      .array(z.object({ offsetBytes: count, lengthBytes: z.int().positive() }))
      .max(MAX_UNREADABLE_RANGES)
      .readonly()
      .default([]),
  })
  .refine(({ sequence, trustedSequence }) => trustedSequence <= sequence)
  .refine(({ missing, sizeBytes }) =>
    missing.every((range, i) => getEnd(range) <= (missing[i + 1]?.offsetBytes ?? sizeBytes)),
  )
  .refine(({ sizeBytes, blockBytes }) => sizeBytes % blockBytes === 0);

/** The content of IMAGE.json. */
export type Manifest = Readonly<z.infer<typeof manifestSchema>>;
export type Owner = Readonly<z.infer<typeof ownerSchema>>;

/** Returns the validated manifest. @throws as `parseStateJson` */
export function parseManifest(text: string): Manifest {
  return parseStateJson(text, manifestSchema);
}
