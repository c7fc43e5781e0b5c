/*
 * Derives the texts, form fields and `dmio` flags of the device options from their declarations in
 * core/control/options.ts, so that a new option appears on the Cockpit page without a change here.
 */
import { formatBytes } from '../../core/base/units.ts';
import { isLegUri } from '../../core/control/leg-name.ts';
import { parseLegSetting } from '../../core/control/leg-settings.ts';
import { VISIBLE_OPTIONS, type DeviceOptions, type Option } from '../../core/control/options.ts';
import { reflow } from '../../core/control/reflow.ts';
import type { DeviceStatus } from '../../core/control/status.ts';
import { splitList, type Field, type ReadField } from './fields.tsx';
import { capitalize } from './parts.tsx';

export function listDeviceOptions({ legs }: DeviceStatus): readonly Option[] {
  return VISIBLE_OPTIONS.filter(
    ({ needs }) => needs === 'any-device' || needs === 'writable-device' || legs.length > 0,
  );
}

/** Returns "Verify reads" for the option `verify-reads`. */
export function getOptionLabel({ name }: Option): string {
  return capitalize(name.replaceAll('-', ' '));
}

/** Returns an option's value for display. */
export function formatOptionValue(option: Option, values: DeviceOptions): string {
  const value = values[option.key];
  if (typeof value === 'boolean') return value ? 'on' : 'off';
  const text = toFieldValue(option, values);
  return text === '' ? 'default' : text.replaceAll('\n', ', ');
}

function toFieldValue({ key, type }: Option, values: DeviceOptions): string {
  const value = values[key];
  if (typeof value === 'object') return value.join('\n');
  const size =
    typeof value === 'number' && value >= 1024 ? formatBytes(value).replace(' ', '') : '';
  return size !== '' && type.parse(size) === value ? size : String(value);
}

/** Refuses a relative path, because the page has no working directory that the user could know. */
export function validateLeg(leg: string): string | undefined {
  if (leg.startsWith('/') || isLegUri(leg)) return undefined;
  return 'Enter an absolute path, such as /dev/sdc or /srv/a.img, or a URI, such as nbd://HOST/NAME.';
}

function validateOptionText({ type }: Option, text: string): string | undefined {
  const { legSetting } = type;
  if (type.parse(legSetting === undefined ? text : splitList(text)) === undefined)
    return `Expected ${type.format}.`;
  if (legSetting === undefined) return undefined;
  const legs = splitList(text).flatMap((entry) => parseLegSetting(legSetting, entry)?.leg ?? []);
  const invalid = legs.find((leg) => validateLeg(leg) !== undefined);
  if (invalid === undefined) return undefined;
  return `Instead of "${invalid}", enter the absolute path or the URI of the leg.`;
}

/** Returns the form field for an option, filled in from `values`. */
export function toOptionField(option: Option, values: DeviceOptions): Field {
  const { key, type, defaultHelp } = option;
  const label = getOptionLabel(option);
  const notes = [
    capitalize(reflow(option.help)),
    ...(type.legSetting === undefined || defaultHelp === undefined
      ? []
      : [`Default: ${defaultHelp}`]),
  ];
  const field = {
    id: key,
    label,
    help: `${notes.join('. ')}.`,
    initial: toFieldValue(option, values),
  };
  if (type.placeholder === null) return { ...field, kind: 'checkbox' };
  if (type.choices !== undefined)
    return { ...field, kind: 'select', choices: type.choices.map(String) };
  const validate = (text: string) => validateOptionText(option, text);
  return type.legSetting !== undefined
    ? { ...field, kind: 'list', itemLabel: `${label} entry`, validate }
    : { ...field, kind: 'text', validate };
}

/** Returns the `dmio` flags for those `options` whose fields differ from the values in `before`. */
export function toOptionFlags(
  options: readonly Option[],
  before: DeviceOptions,
  read: ReadField,
): string[] {
  return options.flatMap((option) => {
    const { key, name, type } = option;
    const text = read(key);
    if (text === toFieldValue(option, before)) return [];
    if (type.placeholder === null) return [text === 'true' ? `--${name}` : `--no-${name}`];
    if (type.legSetting === undefined) return [`--${name}=${text}`];
    return (text === '' ? ['default'] : splitList(text)).map((entry) => `--${name}=${entry}`);
  });
}
