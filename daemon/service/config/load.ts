/*
 * Loads the config file (dmiod.toml): parses the TOML (toml.ts), validates the keys (schema.ts),
 * and makes relative paths absolute. Errors name the file, the line and the key.
 */

import { readFileSync } from 'node:fs';
import { dirname, resolve } from 'node:path';
import type * as z from 'zod';
import { ControlError } from '../../../core/control/error.ts';
import { openssl } from '../../host/data-path/openssl.ts';
import { getErrorCode, describeError } from '../../host/os/system-error.ts';
import { loadPeerKeys } from '../../nbd/tls/peer-keys.ts';
import { resolveAlertPaths, validateAlertFiles } from './alerts.ts';
import { validatePlainTcp, validateTlsFiles, type TlsFileCheck } from './network.ts';
import { WITNESS_FILE_KEYS } from './peers.ts';
import { configSchema } from './schema.ts';
import type { Config } from './schema.ts';
import { parseTomlText, TomlError } from './toml.ts';
import type { TomlDocument } from './toml.ts';

export const DEFAULT_CONFIG_FILE = '/etc/dmiod/dmiod.toml';
export const DEFAULT_STATE_DIR = '/var/lib/dmiod';

export const NO_CONFIG: Config = { device: withoutPrototype({}) };

/**
 * Reads and validates the config file at `explicitPath`, or the default file. Only the default file
 * may be absent, in which case the configuration is empty. `allowPlainTcp` is true if the command
 * line permits unencrypted connections from other hosts (--allow-plain-tcp). `tlsFiles` selects how
 * thoroughly the files named in `[tls]` are checked. `valid` also checks those in `[alerts]`, which the
 * daemon does not need.
 * @throws ControlError with code `bad-config`. For a mistake in the file, the message has the form
 *   `FILE:LINE: key "x": problem`.
 */
export function loadConfig(
  explicitPath: string | undefined,
  allowPlainTcp = false,
  tlsFiles: TlsFileCheck = 'none',
): Config {
  const file = explicitPath ?? DEFAULT_CONFIG_FILE;
  return parseConfig(file, readConfigText(explicitPath), allowPlainTcp, tlsFiles);
}

/** Returns the text that `loadConfig` parses. @throws ControlError with code `bad-config` */
export function readConfigText(explicitPath: string | undefined): string {
  const file = explicitPath ?? DEFAULT_CONFIG_FILE;
  try {
    return new TextDecoder().decode(readFileSync(file));
  } catch (error) {
    if (explicitPath === undefined && getErrorCode(error) === 'ENOENT') return '';
    throw new ControlError('bad-config', `${file}: ${describeError(error)}`);
  }
}

/**
 * Like `loadConfig`, for the `text` of `file`. Relative paths are resolved against the directory of
 * `file`, so that they do not depend on the daemon's working directory.
 */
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
  try {
    if (tlsFiles !== 'none' && config.peers !== undefined) loadPeerKeys(config.peers['key-file']);
  } catch (error) {
    const line = document.findLine(['peers', 'key-file']);
    throw errorAt(file, line, `key "peers.key-file": ${describeError(error)}`);
  }
  const alertError = tlsFiles === 'valid' ? validateAlertFiles(config.alerts) : undefined;
  if (alertError !== undefined) {
    const { key, message } = alertError;
    throw errorAt(file, document.findLine(['alerts', key]), `key "alerts.${key}": ${message}`);
  }
  // Bind OpenSSL now, so that --check-config also fails if the daemon could not use it.
  const usesTls = (config.tls?.mode ?? 'off') !== 'off' || config.peers !== undefined;
  if (tlsFiles !== 'none' && usesTls) openssl();
  return config;
}

function errorAt(file: string, line: number, message: string): ControlError {
  return new ControlError('bad-config', `${file}:${line}: ${message}`, {
    code: 'config-line',
    line,
  });
}

/**
 * Returns the ControlError that parsing `text` causes, or null.
 *
 * If the config file has a syntax error because a string is not quoted, `parseConfig` calls this on
 * a copy with the quotes added. If the value is invalid even then, `parseConfig` reports that
 * error, which lists the allowed values, instead of the syntax error.
 */
function findError(file: string, text: string, allowPlainTcp: boolean): ControlError | null {
  try {
    parseConfig(file, text, allowPlainTcp);
    return null;
  } catch (error) {
    return error instanceof ControlError ? error : null;
  }
}

interface ConfigIssue {
  readonly path: readonly PropertyKey[];
  readonly message: string;
  readonly isUnknownKey?: boolean;
}

/**
 * Returns the error for the earliest problem in the file. Unknown keys take precedence, because a
 * misspelled key also causes a complaint that the intended key is missing, which would not help the
 * user.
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

/** What follows the error for an unknown key in a section. */
const SECTION_HINTS: ReadonlyMap<PropertyKey | undefined, string> = new Map([
  ['device', '. The config file does not define devices: use dmio create and dmio set'],
  ['alerts', '. A webhook URL is a secret, and belongs in the file that webhook-file names'],
]);

function toConfigIssues(issue: z.core.$ZodIssue): readonly ConfigIssue[] {
  if (issue.code === 'unrecognized_keys') {
    const hint = SECTION_HINTS.get(issue.path[0]) ?? '';
    const message = `unknown key (allowed: ${formatAllowedKeys(issue.path)})${hint}`;
    return issue.keys.map((key) => ({ path: [...issue.path, key], message, isUnknownKey: true }));
  }
  // For an invalid device name, report the nested issues, because they contain the explanation.
  if (issue.code === 'invalid_key') {
    return issue.issues.map(({ message }) => ({ path: issue.path, message }));
  }
  return [{ path: issue.path, message: issue.message }];
}

function formatAllowedKeys(path: readonly PropertyKey[]): string {
  return Object.keys(getSchemaShape(path))
    .map((key) => (path.length === 0 ? (TOML_TABLE_HEADERS[key] ?? key) : key))
    .join(', ');
}

const TOML_TABLE_HEADERS: Readonly<Record<string, string>> = {
  device: '[device.NAME]',
  tls: '[tls]',
  peers: '[peers]',
  limits: '[limits]',
  alerts: '[alerts]',
};

function getSchemaShape([first]: readonly PropertyKey[]): object {
  const { shape } = configSchema;
  switch (first) {
    case undefined:
      return shape;
    case 'tls':
      return shape.tls.unwrap().shape;
    case 'peers':
      return shape.peers.unwrap().shape;
    case 'alerts':
      return shape.alerts.unwrap().shape;
    case 'limits':
      return shape.limits.unwrap().shape;
    default:
      return shape.device.unwrap().valueType.shape;
  }
}

function resolveConfigPaths(dir: string, config: Config): Config {
  const absolute = (path: string): string => resolve(dir, path);
  const { control, listen, tls, peers, alerts } = config;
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
    ...(peers !== undefined && {
      peers: {
        ...peers,
        'key-file': absolute(peers['key-file']),
        directory: absolute(peers.directory),
        ...Object.fromEntries(
          WITNESS_FILE_KEYS.flatMap((key) =>
            peers[key] === undefined ? [] : [[key, absolute(peers[key])] as const],
          ),
        ),
      },
    }),
    ...(alerts !== undefined && { alerts: resolveAlertPaths(dir, alerts) }),
    device: withoutPrototype(config.device),
  };
}

/**
 * Copies the devices into an object without a prototype. A device may be named `constructor`, and
 * looking up such a name must not find an inherited property.
 */
function withoutPrototype<T>(devices: Record<string, T>): Record<string, T> {
  return Object.assign(Object.create(null) as Record<string, T>, devices);
}
