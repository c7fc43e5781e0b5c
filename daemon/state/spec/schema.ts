// Validates a stored `DeviceSpec`. This is not in spec.ts, because I/O threads must not load zod.
import * as z from 'zod';
import { MAX_REGIONS } from '../../../core/base/error-bits.ts';
import { MAX_SECTORS } from '../../../core/base/units.ts';
import { isValidRegionSize } from './geometry.ts';

const specSectors = z.int().positive().max(MAX_SECTORS);
const legName = z.string().min(1);

/** Drops `originSectors`. For the key `metadata`, see `serialize` in state/device-record.ts. */
export const deviceSpecSchema = z.discriminatedUnion('kind', [
  z.object({
    kind: z.literal('mirror'),
    sectors: specSectors,
    regionSectors: z.int().refine(isValidRegionSize),
    metadata: z.strictObject({ mode: z.enum(['native', 'core']) }),
    legs: z.array(legName).min(1).max(MAX_REGIONS),
  }),
  z.object({
    kind: z.literal('linear'),
    sectors: specSectors,
    metadata: z.null(),
    legs: z.tuple([legName]),
  }),
  z.object({
    kind: z.literal('forward'),
    sectors: specSectors,
    metadata: z.null(),
    legs: z.tuple([]),
  }),
]);
