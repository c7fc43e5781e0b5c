/*
 * Declares the options of a device, each exactly once. Everything else derives from `OPTIONS`: the
 * flags of `dmio create`, `assemble` and `set`, the control protocol, the device record,
 * the superblock bytes and `options` in the status. The key `verifyReads` becomes `--verify-reads`.
 * daemon/README.md describes how to add an option.
 *
 * An option says how a device is run. The legs, size and region size say what the device
 * is, and are part of its spec instead.
 *
 * When a device starts, each option comes from the first of these sources that has a value:
 *
 * 1. The command that starts the device.
 * 2. The superblock. Only safety options are stored there. The superblock wins over the record
 *    because another host may have changed the option since this host last ran the mirror.
 * 3. The device record.
 * 4. The default. A new device stores `NEW_DEVICE_OPTIONS`, so a change there leaves existing devices as they are.
 *
 * The result, like each later `dmio set`, is written to the record and the superblocks.
 *
 * The I/O threads load this module, so it must not import zod.
 */
import { CACHE_SETTING } from './cache.ts';
import { ControlError, type ErrorCode } from './error.ts';
import { mapLegSettingName, validateLegSettings } from './leg-settings.ts';
import { LEG_TIMEOUT_SETTING } from './leg-timeout.ts';
import { ON_PEER_LOSS } from './on-peer-loss.ts';
import {
  choiceType,
  FLAG_TYPE,
  integerType,
  perLegType,
  sizeType,
  textType,
  parseReadPolicy,
  READ_POLICY_FORMAT,
} from './option-types.ts';
import type { OptionType } from './option-types.ts';

interface OptionDeclaration<T> {
  readonly type: OptionType<T>;
  readonly default: NoInfer<T>;
  /** The help text without the default. Line breaks and indentation are ignored. */
  readonly help: string;
  /** Describes the default in the help text, if the value alone would mislead. */
  readonly defaultHelp?: string;
  /** Set for an option with only one value, which exists for scripts and is not offered to people. */
  readonly isHidden?: true;
  /**
   * What the device must be for the option to have any value but the default.
   */
  readonly needs: 'any-device' | 'writable-device' | 'mirror' | 'writable-mirror' | 'checksums';
  /** Whether `dmio set` can apply the option, or the option is read only when the device starts. */
  readonly change: 'live' | 'never';
  /**
   * Makes this a safety option, which travels with the legs. The value is the index (0 to 15) of
   * the option's byte in the superblock (core/mirror/format.md). This requires a type with
   * `choices`.
   */
  readonly superblockByte?: number;
  /** Returns why the value does not suit the device or its other options, if it does not. */
  check?(value: NoInfer<T>, target: OptionTarget, others: UntypedOptions): string | undefined;
}

/** The properties of a device that decide which option values are valid. */
export interface OptionTarget {
  readonly isMirror: boolean;
  readonly isWritable: boolean;
  /** True if the legs are known to have checksums, which even a read-only mirror can verify. */
  readonly hasChecksums?: boolean;
  /** The paths of all backing devices. */
  readonly legs: readonly string[];
  /** The numbers of the legs, if they may differ from the positions in `legs`. */
  readonly slots?: readonly number[];
  readonly regionBytes?: number | undefined;
}

type UntypedOptions = Readonly<Record<string, unknown>>;

/** Infers the value type of one declaration. */
const declare = <T>(declaration: OptionDeclaration<T>): OptionDeclaration<T> => declaration;

const OPTIONS = {
  readPolicy: declare({
    type: textType('POLICY', READ_POLICY_FORMAT, (text) => parseReadPolicy(text) !== undefined),
    default: 'least-pending',
    help: `how to choose the leg for a read: "least-pending" (the least busy leg, on this host if possible),
      "round-robin" or "prefer=N" (leg N, counted from 0)`,
    needs: 'mirror',
    change: 'live',
    check: (text, { legs, slots = [...legs.keys()] }) => {
      const policy = parseReadPolicy(text);
      if (policy?.kind !== 'prefer' || slots.includes(policy.leg)) return undefined;
      return `the leg number must be one of ${slots.join(', ')}`;
    },
  }),
  cache: declare({
    type: perLegType('MODE', CACHE_SETTING),
    default: [],
    help: `how legs are accessed: "none" (O_DIRECT) or "writeback" (through the page cache). Use
      LEG=MODE for a single leg. May be repeated`,
    defaultHelp: 'none for block devices, writeback for files',
    needs: 'any-device',
    change: 'never',
  }),
  legTimeout: declare({
    type: perLegType('SECONDS', LEG_TIMEOUT_SETTING),
    default: [],
    help: `fail a leg that does not respond within SECONDS, or for a local leg within ten times as long
      if no client waits; 0 disables the timeout, and "default"
      restores the defaults. Use LEG=SECONDS for a single leg. May be repeated`,
    defaultHelp: '30; 10 for NBD legs',
    needs: 'mirror',
    change: 'live',
  }),
  slowLeg: declare({
    type: textType(
      'RULE',
      'report, because a slow leg always stays in the mirror. To limit how long a write waits for a leg, use --leg-timeout',
      (text) => text === 'report',
    ),
    default: 'report',
    help: 'a slow leg is reported, and stays in the mirror',
    isHidden: true,
    needs: 'mirror',
    change: 'live',
  }),
  maxReadErrors: declare({
    type: integerType('COUNT', 0, 10_000),
    default: 20,
    help: `fail a leg that has more than COUNT new read errors within an hour, instead of repairing
      the leg from the other legs`,
    needs: 'mirror',
    change: 'live',
  }),
  resyncMinRate: declare({
    type: sizeType('RATE'),
    default: 4 * 2 ** 20,
    help: 'bytes per second that a resync or scrub maintains even when clients are busy',
    defaultHelp: '4MiB',
    needs: 'mirror',
    change: 'live',
    check: (rate) =>
      rate > 0 ? undefined : 'the rate must be greater than 0, or a resync might never finish',
  }),
  resyncMaxRate: declare({
    type: sizeType('RATE'),
    default: 0,
    help: 'limit for a resync or scrub in bytes per second; 0 means unlimited',
    needs: 'mirror',
    change: 'live',
  }),
  maxDirty: declare({
    type: sizeType('SIZE'),
    default: 0,
    help: `limit for the data that the write-intent bitmap marks in anticipation of writes, and that
      a crash would have to resync; 0 means unlimited. A low limit slows down random writes. Regions
      that were written in the last 5 seconds are dirty in any case`,
    needs: 'mirror',
    change: 'live',
  }),
  preallocate: declare({
    type: FLAG_TYPE,
    default: false,
    help: `allocate all space of the leg files when the mirror is created or resized and when a leg is
      added, instead of leaving the files sparse`,
    defaultHelp: 'off',
    needs: 'mirror',
    change: 'never',
  }),
  checksums: declare({
    type: choiceType('MODE', ['off', 'on']),
    default: 'off',
    help: `"on" stores data checksums on the legs, which identify the corrupt copy of a block. Also
      turns --verify-reads on or off`,
    defaultHelp: 'on for a new mirror',
    needs: 'writable-mirror',
    change: 'live',
    superblockByte: 0,
    check: (mode, target) => (mode === 'on' ? checkChecksumRegionSize(target) : undefined),
  }),
  verifyReads: declare({
    type: FLAG_TYPE,
    default: false,
    help: `verify every client read against its checksum; corrupt data is repaired from another leg
      and is not returned to the client. Turns on --checksums`,
    defaultHelp: 'on for a mirror with checksums',
    needs: 'checksums',
    change: 'live',
    superblockByte: 1,
    check: (_, target, others) =>
      others['checksums'] === 'off'
        ? 'requires checksums, but checksums are off. Omit one of the two options'
        : checkChecksumRegionSize(target),
  }),
  onPeerLoss: declare({
    type: choiceType('POLICY', ON_PEER_LOSS),
    default: 'continue',
    help: `what to do when a remote leg (an NBD export) is lost. The risk is that another
      host starts the mirror from that leg. "continue" keeps serving I/O from the remaining legs.
      "wait-for-fence" prevents split brain by suspending I/O until the leg returns, or until you
      power off its host and run the command that "dmio status" shows`,
    needs: 'writable-mirror',
    change: 'live',
    superblockByte: 2,
  }),
  exclusive: declare({
    type: FLAG_TYPE,
    default: false,
    help: `admit one writer at a time. The device is read-only for a new client while another client
      has it open for writing, so that a virtual machine cannot be started twice. A cluster filesystem
      needs --no-exclusive. See "dmio clients"`,
    defaultHelp: 'on for a new device',
    needs: 'writable-device',
    change: 'live',
    superblockByte: 3,
  }),
};

export type OptionKey = keyof typeof OPTIONS;

export type DeviceOptions = { readonly [K in OptionKey]: (typeof OPTIONS)[K]['default'] };

/** The options that one source specifies. A key is never present with the value undefined. */
export type GivenOptions = Partial<DeviceOptions>;

/** The options in which a new writable device differs from the declared defaults. */
export const NEW_DEVICE_OPTIONS = {
  linear: { exclusive: true },
  mirror: { checksums: 'on', verifyReads: true, exclusive: true },
} as const satisfies Record<string, GivenOptions>;

export interface Option extends OptionDeclaration<unknown> {
  readonly key: OptionKey;
  readonly name: string;
}

export const OPTION_LIST: readonly Option[] = Object.entries(OPTIONS).map(([key, declaration]) => ({
  ...declaration,
  key: key as OptionKey,
  name: key.replace(/[A-Z]/g, (letter) => `-${letter.toLowerCase()}`),
}));

/** The options that the Cockpit page offers. */
export const VISIBLE_OPTIONS = OPTION_LIST.filter(({ isHidden }) => isHidden !== true);

/** Returns the options for which `getValue` returns a value. That value must be in canonical form. */
export function buildOptions(getValue: (option: Option) => unknown): GivenOptions {
  const entries = OPTION_LIST.map((option) => [option.key, getValue(option)] as const);
  return Object.fromEntries(entries.filter(([, value]) => value !== undefined));
}

export function listGivenOptions(options: GivenOptions): readonly Option[] {
  return OPTION_LIST.filter(({ key }) => key in options);
}

/** Returns those of `options` that are safety options, which travel with the data. */
export function pickSafetyOptions(options: GivenOptions): GivenOptions {
  return buildOptions(({ key, superblockByte }) =>
    superblockByte === undefined ? undefined : options[key],
  );
}

export function withDefaults(options: GivenOptions): DeviceOptions {
  return buildOptions((option) => options[option.key] ?? option.default) as DeviceOptions;
}

/**
 * Picks the options out of `input` and converts them to canonical form. Other keys are ignored.
 * @param resolveLeg converts the LEG of each `LEG=VALUE` entry, for example to an absolute path
 * @throws ControlError with code `bad-argument` if a value is invalid
 */
export function parseOptions(input: object, resolveLeg = (leg: string) => leg): GivenOptions {
  return buildOptions(({ key, name, type }) => {
    const raw = (input as UntypedOptions)[key];
    if (raw === undefined) return undefined;
    const value = type.parse(raw);
    if (value === undefined) {
      const text = JSON.stringify([raw].flat().find((item) => type.parse(item) === undefined));
      throw new ControlError('bad-argument', `${name} ${text}: expected ${type.format}`);
    }
    if (type.legSetting === undefined) return value;
    return (value as string[]).map((entry) => mapLegSettingName(entry, resolveLeg));
  });
}

/**
 * Combines several sources, of which a later one wins. Read verification follows the checksums,
 * unless the same source specifies it. A source that turns verification on also turns checksums on.
 */
export function mergeOptions(...sources: readonly (GivenOptions | undefined)[]): GivenOptions {
  let merged: GivenOptions = {};
  for (const source of sources) {
    if (source?.verifyReads === true) merged = { ...merged, checksums: 'on' };
    if (source?.checksums !== undefined)
      merged = { ...merged, verifyReads: source.checksums === 'on' };
    merged = { ...merged, ...source };
  }
  return merged;
}

/** Returns why the option's value in `options` does not suit `target`, or undefined if it does. */
export function validateOption(
  option: Option,
  options: GivenOptions,
  target: OptionTarget,
): string | undefined {
  const { key, needs, type } = option;
  const value = options[key];
  if (isDefault(option, value)) return undefined;
  if (needs === 'mirror' && !target.isMirror) return 'only valid for a mirror';
  const isWritableMirror = target.isMirror && target.isWritable;
  if (needs === 'writable-device' && !target.isWritable) return 'requires a writable device';
  if (needs === 'writable-mirror' && !isWritableMirror) return 'requires a writable mirror';
  if (needs === 'checksums' && !isWritableMirror && target.hasChecksums !== true)
    return 'requires a writable mirror, or a read-only one with checksums';
  const byLeg = type.legSetting && validateLegSettings(type.legSetting, value as [], target.legs);
  return byLeg ?? option.check?.(value, target, options);
}

/**
 * Checks that `options` suit a device.
 * @param current the options that the device already has
 * @throws ControlError with `code`
 */
export function checkOptions(
  options: GivenOptions,
  target: OptionTarget,
  current: GivenOptions = {},
  code: ErrorCode = 'bad-argument',
): void {
  for (const option of listGivenOptions(options)) {
    const errorText = validateOption(option, options, target);
    if (errorText !== undefined) throw new ControlError(code, `${option.name}: ${errorText}`);
  }
  const { resyncMinRate: min, resyncMaxRate: max } = withDefaults({ ...current, ...options });
  if (max === 0 || max >= min) return;
  throw new ControlError(
    'bad-argument',
    `the maximum resync rate (${max} bytes/s) must not be below the minimum (${min} bytes/s). Change both rates in one command`,
  );
}

function checkChecksumRegionSize({ regionBytes = Infinity }: OptionTarget): string | undefined {
  return regionBytes < 4096 ? 'requires a region size of at least 4KiB' : undefined;
}

function isDefault(option: Option, value: unknown): boolean {
  return JSON.stringify(value) === JSON.stringify(option.default);
}

/**
 * Returns the command-line arguments that select those `options` that differ from the default. A flag that
 * a new device of this kind would have anyway appears only if it is off.
 */
export function formatOptionArgs(options: GivenOptions, isWritable: boolean): readonly string[] {
  return listGivenOptions(options).flatMap((option) => {
    const { key, name, type } = option;
    const value = options[key];
    const isOptOut =
      (key === 'verifyReads' && options.checksums === 'on') || (key === 'exclusive' && isWritable);
    if (isOptOut ? value === true : isDefault(option, value)) return [];
    if (type.placeholder === null) return [value === true ? `--${name}` : `--no-${name}`];
    return [value].flat().flatMap((item) => [`--${name}`, String(item)]);
  });
}

/**
 * Returns the option bytes of a superblock, updated with the safety options in `options`. A byte is
 * 0 if the option is not stored, and otherwise the position of the value in `choices` plus 1. Bytes
 * that this version does not know are preserved.
 */
export function encodeSafetyOptions(
  options: GivenOptions,
  previous: readonly number[],
): readonly number[] {
  return previous.map((code, byte) => {
    const option = listGivenOptions(options).find(({ superblockByte }) => superblockByte === byte);
    return option === undefined
      ? code
      : (option.type.choices ?? []).indexOf(options[option.key]) + 1;
  });
}

/** Returns the option bytes of a superblock without those that concern only a mirror that writes. */
export function pickReadOnlyOptionCodes(codes: readonly number[]): readonly number[] {
  const kept = OPTION_LIST.filter(({ key }) => key === 'checksums' || key === 'verifyReads');
  return codes.map((code, byte) =>
    kept.some((option) => option.superblockByte === byte) ? code : 0,
  );
}

/**
 * Returns the options with which a device starts, by the precedence in the header comment.
 * @param codes the option bytes of the authoritative superblock, or none if the legs have no
 *   superblocks
 * @throws ControlError with code `unsupported` if a later version has stored an unknown value and
 *   `overrides` does not replace it, because the default could be less safe
 */
export function resolveOptions(
  recorded: GivenOptions,
  codes: readonly number[],
  overrides: GivenOptions = {},
): GivenOptions {
  const stored = buildOptions(({ key, name, type, superblockByte = -1 }) => {
    const code = codes[superblockByte] ?? 0;
    const value = type.choices?.[code - 1];
    if (code === 0 || value !== undefined || key in overrides) return value;
    throw new ControlError(
      'unsupported',
      `the superblock has an unknown value for ${name}. Upgrade dmiod, or run: dmio assemble LEG... --${name} VALUE`,
    );
  });
  return mergeOptions(recorded, stored, overrides);
}
