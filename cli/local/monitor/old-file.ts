/**
 * Moves the destinations in /etc/dmiod/monitor into the config file. Up to 1.0.0-rc.3, that file gave
 * dmiod-monitor.service its options, in the form OPTIONS="--mail you@example.org".
 *
 * The parser accepts a file only if it understands every character, so that no destination is dropped.
 * util.parseEnv would skip what it cannot parse. No message repeats the text, which can hold a webhook URL.
 */
import { existsSync, readFileSync, statSync } from 'node:fs';
import { appendFile, chmod, rename } from 'node:fs/promises';
import { dirname, resolve } from 'node:path';
import { parseArgs } from 'node:util';
import { isSystemError } from '../../../core/base/expected-errors.ts';
import { ControlError } from '../../../core/control/error.ts';
import { findProgram } from '../../../daemon/host/os/programs.ts';
import { describeError, getErrorCode } from '../../../daemon/host/os/system-error.ts';
import {
  alertsSchema,
  parseWebhookUrl,
  readWebhookFile,
  type AlertsSection,
} from '../../../daemon/service/config/alerts.ts';
import {
  DEFAULT_CONFIG_FILE,
  parseConfig,
  readConfigText,
} from '../../../daemon/service/config/load.ts';
import { syncDir } from '../../../daemon/state/atomic-file.ts';

export const CONVERT_COMMAND = 'dmio monitor --convert';

/** A value in double quotes, in single quotes, or without quotes. */
const VALUE = String.raw`"([^"\\]*)"|'([^'\\]*)'|([^"'\\\s][^\\\n]*?)?`;
const ASSIGNMENT = new RegExp(
  String.raw`^[ \t]*(?:export[ \t]+)?OPTIONS[ \t]*=[ \t]*(?:${VALUE})(?:[ \t]+#.*|[ \t]*)$`,
  'gm',
);
const WORD = /(?:[^\s"']|"[^"]*"|'[^']*')+/g;
const STRINGS = { type: 'string', multiple: true } as const;
const OPTIONS = { mail: STRINGS, webhook: STRINGS, 'webhook-file': STRINGS, run: STRINGS };
/** The directories in which a service finds its programs. */
const SERVICE_PATH = '/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin';

interface OldFile {
  readonly section: AlertsSection;
  readonly webhooks: readonly URL[];
}

/** Returns the path of the old file that belongs to a config file. */
export function getOldFile(configFile: string): string {
  return resolve(dirname(configFile), 'monitor');
}

/** Returns the file of webhook URLs that applies, if it exists, unless `webhook-file` is set. */
export function getDefaultWebhookFile(configFile: string): string {
  return resolve(dirname(configFile), 'webhook');
}

/**
 * Returns the destinations in the old file, or undefined if there is no such file.
 * @throws ControlError if the file is unreadable, or has anything but destinations
 */
export function readOldFile(file: string): OldFile | undefined {
  let text: string;
  try {
    text = new TextDecoder().decode(readFileSync(file));
  } catch (error) {
    if (!isSystemError(error)) throw error;
    if (getErrorCode(error) === 'ENOENT') return undefined;
    throw new ControlError('bad-config', `${file}: ${describeError(error)}`);
  }
  const lines = text
    .replaceAll('\r\n', '\n')
    .replace(/^[ \t]*[#;].*$/gm, '')
    .replaceAll('\\\n', '');
  if (lines.replace(ASSIGNMENT, '').trim() !== '')
    throw createError(file, 'a line is not of the form OPTIONS="..."');
  // As in systemd, the last assignment applies.
  const options = [...lines.matchAll(ASSIGNMENT)].at(-1)?.slice(1).join('') ?? '';
  const { mail, webhook = [], 'webhook-file': files, run } = parseOptions(file, options);
  const { data: section } = alertsSchema.safeParse({
    ...(mail && { mail: mail.flatMap((list) => list.split(',')).map((one) => one.trim()) }),
    ...(files && { 'webhook-file': files.map((path) => resolve('/', path)) }),
    ...(run && { run: run.map(resolveProgram) }),
  });
  if (section === undefined) throw createError(file, 'an address or a path is invalid');
  return { section, webhooks: webhook.map((url) => parseWebhookUrl(url, file)) };
}

function parseOptions(file: string, text: string): { [Key in keyof typeof OPTIONS]?: string[] } {
  if (text.replace(WORD, '').trim() !== '') throw createError(file, 'a quote is not closed');
  const args = (text.match(WORD) ?? []).map((word) => word.replace(/(["'])(.*?)\1/gs, '$2'));
  try {
    return parseArgs({ args, options: OPTIONS }).values;
  } catch (error) {
    if (getErrorCode(error)?.startsWith('ERR_PARSE_ARGS') !== true) throw error;
    throw createError(file, 'OPTIONS has something other than destinations');
  }
}

/** Returns the program that the service has run for `name`. */
function resolveProgram(name: string): string {
  return (name.includes('/') ? undefined : findProgram(name, SERVICE_PATH)) ?? resolve('/', name);
}

function createError(file: string, reason: string): ControlError {
  return new ControlError(
    'bad-config',
    `cannot take over the destinations in ${file}, because ${reason}. Put them into [alerts] of dmiod.toml, ` +
      'put any other settings into "systemctl edit dmiod-monitor", and delete the file',
  );
}

/**
 * Appends the destinations of the old file to `configFile` and to the file of webhook URLs, and renames
 * the old file. The steps can be repeated after an interruption. Returns the old file's new path, or null if
 * there is no old file.
 * @throws ControlError if a file is invalid, or if `[alerts]` already exists and lacks a destination
 */
export async function convertOldFile(configFile = DEFAULT_CONFIG_FILE): Promise<string | null> {
  const [oldFile, webhookFile] = [getOldFile(configFile), getDefaultWebhookFile(configFile)];
  const old = readOldFile(oldFile);
  // The service used to accept this file with any mode.
  if (existsSync(webhookFile)) await chmod(webhookFile, statSync(webhookFile).mode & 0o770);
  if (old === undefined) return null;
  const known = existsSync(webhookFile) ? readWebhookFile(webhookFile, false).map(String) : [];
  const urls = old.webhooks.map(String).filter((url) => !known.includes(url));
  const text = existsSync(configFile) ? readConfigText(configFile) : '';
  const { alerts } = parseConfig(configFile, text, true);
  const files = old.section['webhook-file'];
  const namesDefaultFile = (files ?? alerts?.['webhook-file']) && known.length + urls.length > 0;
  const wanted = {
    ...old.section,
    ...(namesDefaultFile === true && { 'webhook-file': [...new Set(files).add(webhookFile)] }),
  };
  const lines = alertsSchema.keyof().options.flatMap((key) => {
    const isPresent = (wanted[key] ?? []).every((value) => alerts?.[key]?.includes(value) === true);
    return isPresent ? [] : `${key} = ${JSON.stringify(wanted[key])}\n`;
  });
  if (lines.length > 0 && alerts !== undefined)
    throw createError(oldFile, `${configFile} has an [alerts] section without them`);
  if (urls.length > 0)
    await appendFile(webhookFile, `\n${urls.join('\n')}\n`, { mode: 0o600, flush: true });
  if (lines.length > 0)
    await appendFile(configFile, `\n[alerts]\n${lines.join('')}`, { flush: true });
  await syncDir(dirname(oldFile));
  await chmod(oldFile, 0o600);
  await rename(oldFile, `${oldFile}.converted`);
  return `${oldFile}.converted`;
}
