import { readFileSync } from 'node:fs';
import { dirname, resolve } from 'node:path';
import type * as z from 'zod';
import { ControlError } from '../../core/control/error.ts';
import { isLegUri, legNameError } from '../../core/control/leg-name.ts';
import { mapLegWord } from '../../core/control/leg-settings.ts';
import { codeOf, reasonOf } from '../os/system-error.ts';
import { mapLogPath, mapMetadataPath, type DeviceRequest } from '../devices/create/spec.ts';
import { plainTcpProblem, tlsFileProblem, type TlsFileCheck } from './network.ts';
import { configSchema } from './schema.ts';
import type { Config, DeviceConfig } from './schema.ts';
import { parseTomlText, TomlError } from './toml.ts';
import type { TomlDocument } from './toml.ts';
import { legsOfTable, withAbsolutePaths } from '../table/table.ts';

export const DEFAULT_CONFIG_FILE = '/etc/dmiod/dmiod.toml';

export const NO_CONFIG: Config = { device: withoutPrototype({}) };

/**
 * Reads the config file. The default file may be absent; a named one may not. `allowPlainTcp`: said
 * on the command line. `tlsFiles`: whether what [tls] names is looked at, too.
 * @throws ControlError bad-config, `FILE:LINE: key "x": what is wrong`
 */
export function loadConfig(
  named: string | undefined,
  allowPlainTcp = false,
  tlsFiles: TlsFileCheck = 'none',
): Config {
  const file = named ?? DEFAULT_CONFIG_FILE;
  let text: string;
  try {
    text = readFileSync(file, 'utf8');
  } catch (error) {
    if (named === undefined && isAbsent(error)) return NO_CONFIG;
    throw new ControlError('bad-config', `${file}: ${reasonOf(error)}`);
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
      error.quoted === undefined ? null : findError(file, error.quoted, allowPlainTcp);
    if (valueError?.refusal?.code === 'config-line' && valueError.refusal.line === error.line)
      throw valueError;
    throw errorAt(file, error.line, error.message);
  }
  const parsed = configSchema.safeParse(document.value);
  if (!parsed.success) throw firstProblem(file, document, parsed.error);
  for (const [i, address] of (parsed.data.listen ?? []).entries()) {
    const problem = allowPlainTcp ? undefined : plainTcpProblem(parsed.data, address);
    if (problem === undefined) continue;
    const line = document.lineOf(['listen', i]);
    throw errorAt(file, line, `key "listen.${i}": ${problem}`);
  }
  const config = seenFrom(dirname(resolve(file)), parsed.data);
  const bad = tlsFileProblem(config.tls, tlsFiles);
  if (bad !== undefined) {
    throw errorAt(file, document.lineOf(['tls', bad.key]), `key "tls.${bad.key}": ${bad.message}`);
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

function isAbsent(error: unknown): boolean {
  return codeOf(error) === 'ENOENT';
}

interface Problem {
  readonly path: readonly PropertyKey[];
  readonly message: string;
  readonly isUnknownKey?: boolean;
}

/**
 * The problem that stands first in the file. Unknown keys come before all others: a misspelt key is also
 * missed where it belongs, and that is no help to who wrote it.
 */
function firstProblem(file: string, document: TomlDocument, error: z.ZodError): ControlError {
  const problems = error.issues.flatMap(problemsOf);
  const located = problems.map((problem) => ({ ...problem, line: document.lineOf(problem.path) }));
  const rankOf = ({ isUnknownKey = false }: Problem): number => (isUnknownKey ? 0 : 1);
  located.sort((a, b) => rankOf(a) - rankOf(b) || a.line - b.line);
  const [first] = located;
  if (first === undefined) return new ControlError('bad-config', `${file}: invalid`);
  return errorAt(file, first.line, `key "${first.path.map(String).join('.')}": ${first.message}`);
}

function problemsOf(issue: z.core.$ZodIssue): readonly Problem[] {
  if (issue.code === 'unrecognized_keys') {
    const message = `unknown key (allowed: ${allowedKeys(issue.path)})`;
    return issue.keys.map((key) => ({ path: [...issue.path, key], message, isUnknownKey: true }));
  }
  // A device name that cannot be: the sentence is in the inner issue.
  if (issue.code === 'invalid_key') {
    return issue.issues.map(({ message }) => ({ path: issue.path, message }));
  }
  return [{ path: issue.path, message: issue.message }];
}

/** The keys of the object at `path`: the whole file, the hooks, or a device. */
function allowedKeys(path: readonly PropertyKey[]): string {
  return Object.keys(shapeAt(path))
    .map((key) => (path.length === 0 ? (TABLES[key] ?? key) : key))
    .join(', ');
}

/** Keys that are written as tables. */
const TABLES: Readonly<Record<string, string>> = {
  device: '[device.NAME]',
  hooks: '[hooks]',
  tls: '[tls]',
  limits: '[limits]',
};

function shapeAt([first]: readonly PropertyKey[]): object {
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

function seenFrom(folder: string, config: Config): Config {
  const absolute = (path: string): string => resolve(folder, path);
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
          withAbsoluteLegs(device, folder),
        ]),
      ),
    ),
  };
}

/** A device may be called `constructor`: what every object inherits is no section of the file. */
function withoutPrototype<T>(devices: Record<string, T>): Record<string, T> {
  return Object.assign(Object.create(null) as Record<string, T>, devices);
}

function withAbsoluteLegs(device: DeviceConfig, folder: string): DeviceConfig {
  const { mirror, linear, table, cache, log } = device;
  const { 'leg-timeout': legTimeout, 'write-mostly': writeMostly } = device;
  return {
    ...device,
    ...(mirror !== undefined && { mirror: mirror.map((leg) => absoluteLeg(leg, folder)) }),
    ...(log !== undefined && { log: mapLogPath(log, (path) => resolve(folder, path)) }),
    ...(linear !== undefined && { linear: absoluteLeg(linear, folder) }),
    ...(table !== undefined && { table: absoluteTable(table, folder) }),
    ...(cache !== undefined && { cache: cache.map((word) => absoluteWord(word, folder)) }),
    ...(legTimeout !== undefined && {
      'leg-timeout': legTimeout.map((word) => absoluteWord(word, folder)),
    }),
    ...(writeMostly !== undefined && {
      'write-mostly': writeMostly.map((leg) => absoluteLeg(leg, folder)),
    }),
  };
}

type SaidOfPaths = Pick<DeviceRequest, 'table' | 'cache' | 'legTimeout' | 'log'>;

/**
 * What the options of a new device say, with absolute paths.
 * @throws ControlError bad-argument, bad-table
 */
export function fromFolder(
  said: SaidOfPaths & { readonly metadata?: string | undefined },
  folder: string,
): SaidOfPaths & Pick<DeviceRequest, 'metadataPlace'> {
  const { table } = said;
  return {
    table: table === undefined ? undefined : absoluteTable(table, folder),
    cache: said.cache?.map((word) => absoluteWord(word, folder)),
    legTimeout: said.legTimeout?.map((word) => absoluteWord(word, folder)),
    log: mapLogPath(said.log, (path) => resolve(folder, path)),
    metadataPlace: mapMetadataPath(said.metadata, (path) => resolve(folder, path)),
  };
}

function absoluteWord(word: string, folder: string): string {
  return mapLegWord(word, (leg) => absoluteLeg(leg, folder));
}

/**
 * URIs and `dm:NAME` are no paths.
 * @throws ControlError bad-argument
 */
export function absoluteLeg(leg: string, folder: string): string {
  const problem = legNameError([leg]);
  if (problem !== undefined) throw new ControlError('bad-argument', problem);
  return isLegUri(leg) ? leg : resolve(folder, leg);
}

/**
 * The same for the legs that table lines name.
 * @throws ControlError bad-table
 */
export function absoluteTable(text: string, folder: string): string {
  const problem = legNameError(legsOfTable(text));
  if (problem !== undefined) throw new ControlError('bad-table', problem);
  return withAbsolutePaths(text, folder);
}
