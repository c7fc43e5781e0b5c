// Derives zod schemas from the declarations of the device options (options.ts).
import * as z from 'zod';
import { OPTION_LIST, type GivenOptions, type Option } from './options.ts';

/** Returns one optional schema for each option, under the option's `key` or its `name`. */
export function buildOptionShape(by: 'key' | 'name'): Record<string, z.ZodType> {
  const toSchema = ({ type }: Option): z.ZodType =>
    z.unknown().transform((input, context) => {
      const value = type.parse(input);
      if (value === undefined) context.addIssue(`expected ${type.format}`);
      return value;
    });
  return Object.fromEntries(OPTION_LIST.map((option) => [option[by], toSchema(option).optional()]));
}

/** The options in a control request or a device record. */
export const optionsSchema = z.strictObject(buildOptionShape('key')) as z.ZodType<GivenOptions>;
