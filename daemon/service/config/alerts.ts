/**
 * The `[alerts]` section of the config file, which the daemon validates and `dmio monitor` uses.
 *
 * The URL of a webhook is also its password, and all users can read the config file. The URLs therefore
 * have files of their own, like the keys of `[tls]`, and no message in this module repeats a value.
 */
import { readFileSync, statSync } from 'node:fs';
import { resolve } from 'node:path';
import * as z from 'zod';
import { isSystemError } from '../../../core/base/expected-errors.ts';
import { ControlError } from '../../../core/control/error.ts';
import { shellQuote } from '../../../core/control/shell-quote.ts';
import { findProgram } from '../../host/os/programs.ts';
import { describeError } from '../../host/os/system-error.ts';

const MAILBOX = String.raw`(?!-)[^\s@,:;<>"]+(@[^\s@,:;<>"]+)?`;
const MAIL_PATTERN = new RegExp(String.raw`^(${MAILBOX}|[^\p{Cc},<>]*<${MAILBOX}>)$`, 'u');
const MAIL_FORMAT =
  'expected an address such as "root" or "you@example.org", or an array of addresses. To send no mail, use []';
const PATH_FORMAT = 'expected the path of a file, or an array of paths';
const OTHERS_READ_WRITE = 0o006;

/** Returns the schema of one string that matches `pattern`, or of an array of them. Parses to an array. */
function oneOrMore(pattern: RegExp, error: string): z.ZodOptional<z.ZodType<string[]>> {
  const list = z.array(z.string({ error }).regex(pattern, { error }));
  return z.preprocess((input) => [input].flat(), list).optional();
}

const paths = oneOrMore(/^(?!\w+:\/\/)[^\p{Cc}]+$/u, PATH_FORMAT);

export const alertsSchema = z.strictObject(
  { mail: oneOrMore(MAIL_PATTERN, MAIL_FORMAT), 'webhook-file': paths, run: paths },
  { error: 'expected a table: [alerts]' },
);
export type AlertsSection = z.infer<typeof alertsSchema>;

/** Makes the paths of the section absolute. `dir` is the directory of the config file. */
export function resolveAlertPaths(dir: string, section: AlertsSection): AlertsSection {
  const { run, 'webhook-file': files } = section;
  return {
    ...section,
    ...(run && { run: run.map((path) => resolve(dir, path)) }),
    ...(files && { 'webhook-file': files.map((path) => resolve(dir, path)) }),
  };
}

/** Returns the first key of the section that names an unusable file, with the reason. */
export function validateAlertFiles(
  section: AlertsSection | undefined,
): { readonly key: keyof AlertsSection; readonly message: string } | undefined {
  const message = section?.run?.map(validateProgram).find((text) => text !== undefined);
  if (message !== undefined) return { key: 'run', message };
  try {
    for (const file of section?.['webhook-file'] ?? []) readWebhookFile(file);
    return undefined;
  } catch (error) {
    if (!(error instanceof ControlError)) throw error;
    return { key: 'webhook-file', message: error.message };
  }
}

/** Returns an error message unless the absolute `path` is a program. */
export function validateProgram(path: string): string | undefined {
  if (findProgram(path, '/') === path && statSync(path).isFile()) return undefined;
  return `${path} is not an executable file. Give the path of a program, without arguments`;
}

/**
 * Returns the URLs in a file that has one per line.
 * @throws ControlError with code `bad-argument` if a URL is invalid, or if the file is unreadable, is
 *   accessible to all users, or has no URL although it `needsUrl`
 */
export function readWebhookFile(file: string, needsUrl = true): URL[] {
  let text: string;
  let mode: number;
  try {
    mode = statSync(file).mode;
    text = new TextDecoder().decode(readFileSync(file));
  } catch (error) {
    if (!isSystemError(error)) throw error;
    const reason = describeError(error);
    throw new ControlError('bad-argument', `cannot read the webhook file ${file}: ${reason}`);
  }
  const urls = text
    .split('\n')
    .flatMap((line, i) =>
      /^\s*(#|$)/.test(line) ? [] : parseWebhookUrl(line, `${file}:${i + 1}`),
    );
  if (urls.length === 0 && needsUrl)
    throw new ControlError('bad-argument', `${file} has no webhook URL. Add one URL per line`);
  if (urls.length > 0 && (mode & OTHERS_READ_WRITE) !== 0) {
    throw new ControlError(
      'bad-argument',
      `the webhook file ${file} is accessible to all users. To protect it, run: chmod 600 ${shellQuote(file)}`,
    );
  }
  return urls;
}

/**
 * Parses the URL of a webhook. `source` names its origin in the error.
 * @throws ControlError with code `bad-argument`
 */
export function parseWebhookUrl(text: string, source: string): URL {
  const url = URL.parse(text);
  // fetch() refuses a URL with a user name or password.
  if (url !== null && /^https?:$/.test(url.protocol) && url.username + url.password === '')
    return url;
  throw new ControlError(
    'bad-argument',
    `${source}: a webhook URL must start with http:// or https://, and must not contain USER:PASSWORD@`,
  );
}
