// Derives zod schemas from the declarations of the device options (options.ts).
import * as z from 'zod';
import { OPTION_LIST, type GivenOptions, type Option } from './options.ts';

function toSchema({ type }: Option): z.ZodType {
  return z.unknown().transform((input, context) => {
    const value = type.parse(input);
    if (value === undefined) context.addIssue(`expected ${type.format}`);
    return value;
  });
}

const shape = Object.fromEntries(
  OPTION_LIST.map((option) => [option.key, toSchema(option).optional()]),
);

/** The options in a control request or a device record. */
export const optionsSchema = z.strictObject(shape) as z.ZodType<GivenOptions, GivenOptions>;
