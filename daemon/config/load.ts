import { readFileSync } from 'node:fs';
import { dirname, resolve } from 'node:path';
import type * as z from 'zod';
import { ControlError } from '../../core/control/error.ts';
import { isLegUri, validateLegNames } from '../../core/control/leg-name.ts';
import { mapLegSettingName } from '../../core/control/leg-settings.ts';
import { getErrorCode, describeError } from '../os/system-error.ts';
import { mapLogPath, mapMetadataPath, type DeviceRequest } from '../devices/create/spec.ts';
import { validatePlainTcp, validateTlsFiles, type TlsFileCheck } from './network.ts';
import { configSchema } from './schema.ts';
import type { Config, DeviceConfig } from './schema.ts';
import { parseTomlText, TomlError } from './toml.ts';
import type { TomlDocument } from './toml.ts';
import { tryListTablePaths, withAbsolutePaths } from '../table/table.ts';

export const DEFAULT_CONFIG_FILE = '/etc/dmiod/dmiod.toml';

export const NO_CONFIG: Config = { device: withoutPrototype({}) };

/**
 * Reads the config file. The default file may be absent; a named one may not. `allowPlainTcp`: said
 * on the command line. `tlsFiles`: whether what [tls] names is looked at, too.
 * @throws ControlError bad-config, `FILE:LINE: key "x": what is wrong`
 */
export function loadConfig(
  explicitPath: string | undefined,
  allowPlainTcp = false,
  tlsFiles: TlsFileCheck = 'none',
): Config {
  const file = explicitPath ?? DEFAULT_CONFIG_FILE;
  let text: string;
  try {
    text = readFileSync(file, 'utf8');
  } catch (error) {
    if (explicitPath === undefined && isEnoent(error)) return NO_CONFIG;
    throw new ControlError('bad-config', `${file}: ${describeError(error)}`);
  }
  return parseConfig(file, text, allowPlainTcp, tlsFiles);
}

/** Relative paths in the file are relative to the file's folder, wherever the daemon was started. */
export function parseConfig(
  file: string,
  text: string,
  allowPlainTcp = false,
  tlsFiles: TlsFileCheck = 'none',
): Config {
  let document: TomlDocument;
  try {
    document = parseTomlText(text);
  } catch (error) {
    if (!(error instanceof TomlError)) throw error;
    const valueError =
      error.quotedText === undefined ? null : findError(file, error.quotedText, allowPlainTcp);
    if (valueError?.refusal?.code === 'config-line' && valueError.refusal.line === error.line)
      throw valueError;
    throw errorAt(file, error.line, error.message);
  }
  const parsed = configSchema.safeParse(document.value);
  if (!parsed.success) throw formatFirstIssue(file, document, parsed.error);
  for (const [i, address] of (parsed.data.listen ?? []).entries()) {
    const errorText = allowPlainTcp ? undefined : validatePlainTcp(parsed.data, address);
    if (errorText === undefined) continue;
    const line = document.findLine(['listen', i]);
    throw errorAt(file, line, `key "listen.${i}": ${errorText}`);
  }
  const config = resolveConfigPaths(dirname(resolve(file)), parsed.data);
  const tlsError = validateTlsFiles(config.tls, tlsFiles);
  if (tlsError !== undefined) {
    throw errorAt(
      file,
      document.findLine(['tls', tlsError.key]),
      `key "tls.${tlsError.key}": ${tlsError.message}`,
    );
  }
  return config;
}

function errorAt(file: string, line: number, message: string): ControlError {
  return new ControlError('bad-config', `${file}:${line}: ${message}`, {
    code: 'config-line',
    line,
  });
}

/** With quotes it may be a wrong value all the same: then what is allowed is said. */
function findError(file: string, text: string, allowPlainTcp: boolean): ControlError | null {
  try {
    parseConfig(file, text, allowPlainTcp);
    return null;
  } catch (error) {
    return error instanceof ControlError ? error : null;
  }
}

function isEnoent(error: unknown): boolean {
  return getErrorCode(error) === 'ENOENT';
}

interface ConfigIssue {
  readonly path: readonly PropertyKey[];
  readonly message: string;
  readonly isUnknownKey?: boolean;
}

/**
 * The problem that stands first in the file. Unknown keys come before all others: a misspelt key is also
 * missed where it belongs, and that is no help to who wrote it.
 */
function formatFirstIssue(file: string, document: TomlDocument, error: z.ZodError): ControlError {
  const issues = error.issues.flatMap(toConfigIssues);
  const located = issues.map((issue) => ({ ...issue, line: document.findLine(issue.path) }));
  const getRank = ({ isUnknownKey = false }: ConfigIssue): number => (isUnknownKey ? 0 : 1);
  located.sort((a, b) => getRank(a) - getRank(b) || a.line - b.line);
  const [first] = located;
  if (first === undefined) return new ControlError('bad-config', `${file}: invalid`);
  return errorAt(file, first.line, `key "${first.path.map(String).join('.')}": ${first.message}`);
}

function toConfigIssues(issue: z.core.$ZodIssue): readonly ConfigIssue[] {
  if (issue.code === 'unrecognized_keys') {
    const message = `unknown key (allowed: ${formatAllowedKeys(issue.path)})`;
    return issue.keys.map((key) => ({ path: [...issue.path, key], message, isUnknownKey: true }));
  }
  // A device name that cannot be: the sentence is in the inner issue.
  if (issue.code === 'invalid_key') {
    return issue.issues.map(({ message }) => ({ path: issue.path, message }));
  }
  return [{ path: issue.path, message: issue.message }];
}

/** The keys of the object at `path`: the whole file, the hooks, or a device. */
function formatAllowedKeys(path: readonly PropertyKey[]): string {
  return Object.keys(getSchemaShape(path))
    .map((key) => (path.length === 0 ? (TOML_TABLE_HEADERS[key] ?? key) : key))
    .join(', ');
}

/** Keys that are written as tables. */
const TOML_TABLE_HEADERS: Readonly<Record<string, string>> = {
  device: '[device.NAME]',
  hooks: '[hooks]',
  tls: '[tls]',
  limits: '[limits]',
};

function getSchemaShape([first]: readonly PropertyKey[]): object {
  const { shape } = configSchema;
  switch (first) {
    case undefined:
      return shape;
    case 'tls':
      return shape.tls.unwrap().shape;
    case 'limits':
      return shape.limits.unwrap().shape;
    case 'hooks':
      return shape.hooks.unwrap().shape;
    default:
      return shape.device.unwrap().valueType.shape;
  }
}

function resolveConfigPaths(dir: string, config: Config): Config {
  const absolute = (path: string): string => resolve(dir, path);
  const { control, listen, tls } = config;
  const stateDir = config['state-dir'];
  return {
    ...config,
    ...(control !== undefined && { control: absolute(control) }),
    ...(stateDir !== undefined && { 'state-dir': absolute(stateDir) }),
    ...(listen !== undefined && {
      listen: listen.map((address) =>
        address.kind === 'unix' ? { ...address, path: absolute(address.path) } : address,
      ),
    }),
    ...(tls !== undefined && {
      tls: {
        ...tls,
        ...(tls.certificates !== undefined && { certificates: absolute(tls.certificates) }),
        ...(tls['psk-file'] !== undefined && { 'psk-file': absolute(tls['psk-file']) }),
      },
    }),
    device: withoutPrototype(
      Object.fromEntries(
        Object.entries(config.device).map(([name, device]) => [
          name,
          resolveDevicePaths(device, dir),
        ]),
      ),
    ),
  };
}

/** A device may be called `constructor`: what every object inherits is no section of the file. */
function withoutPrototype<T>(devices: Record<string, T>): Record<string, T> {
  return Object.assign(Object.create(null) as Record<string, T>, devices);
}

function resolveDevicePaths(device: DeviceConfig, dir: string): DeviceConfig {
  const { mirror, linear, table, cache, log } = device;
  const { 'leg-timeout': legTimeout, 'write-mostly': writeMostly } = device;
  return {
    ...device,
    ...(mirror !== undefined && { mirror: mirror.map((leg) => resolveLegPath(leg, dir)) }),
    ...(log !== undefined && { log: mapLogPath(log, (path) => resolve(dir, path)) }),
    ...(linear !== undefined && { linear: resolveLegPath(linear, dir) }),
    ...(table !== undefined && { table: resolveTablePaths(table, dir) }),
    ...(cache !== undefined && { cache: cache.map((setting) => resolveLegSetting(setting, dir)) }),
    ...(legTimeout !== undefined && {
      'leg-timeout': legTimeout.map((setting) => resolveLegSetting(setting, dir)),
    }),
    ...(writeMostly !== undefined && {
      'write-mostly': writeMostly.map((leg) => resolveLegPath(leg, dir)),
    }),
  };
}

type PathOptions = Pick<DeviceRequest, 'table' | 'cache' | 'legTimeout' | 'log'>;

/**
 * What the options of a new device say, with absolute paths.
 * @throws ControlError bad-argument, bad-table
 */
export function resolvePathOptions(
  options: PathOptions & { readonly metadata?: string | undefined },
  dir: string,
): PathOptions & Pick<DeviceRequest, 'metadataLocation'> {
  const { table } = options;
  return {
    table: table === undefined ? undefined : resolveTablePaths(table, dir),
    cache: options.cache?.map((setting) => resolveLegSetting(setting, dir)),
    legTimeout: options.legTimeout?.map((setting) => resolveLegSetting(setting, dir)),
    log: mapLogPath(options.log, (path) => resolve(dir, path)),
    metadataLocation: mapMetadataPath(options.metadata, (path) => resolve(dir, path)),
  };
}

function resolveLegSetting(setting: string, dir: string): string {
  return mapLegSettingName(setting, (leg) => resolveLegPath(leg, dir));
}

/**
 * URIs and `dm:NAME` are no paths.
 * @throws ControlError bad-argument
 */
export function resolveLegPath(leg: string, dir: string): string {
  const errorText = validateLegNames([leg]);
  if (errorText !== undefined) throw new ControlError('bad-argument', errorText);
  return isLegUri(leg) ? leg : resolve(dir, leg);
}

/**
 * The same for the legs that table lines name.
 * @throws ControlError bad-table
 */
export function resolveTablePaths(text: string, dir: string): string {
  const errorText = validateLegNames(tryListTablePaths(text));
  if (errorText !== undefined) throw new ControlError('bad-table', errorText);
  return withAbsolutePaths(text, dir);
}
