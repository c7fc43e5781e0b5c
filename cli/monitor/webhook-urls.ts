/**
 * Collects the webhook URLs of `dmio monitor`. The URL of a chat service's webhook is also its
 * password, so no error message in this file repeats a URL.
 */
import { existsSync, readFileSync, statSync } from 'node:fs';
import { join } from 'node:path';
import { ControlError } from '../../core/control/error.ts';
import { shellQuote } from '../../core/control/shell-quote.ts';

/** The name of the systemd credential that dmiod-monitor.service loads from /etc/dmiod/webhook. */
const CREDENTIAL_NAME = 'webhook';
const OTHERS_READ_WRITE = 0o006;

/**
 * Returns the URLs from `--webhook`, from `--webhook-file` and from the systemd credential
 * `webhook`, as far as those are present.
 * @throws ControlError with code `bad-argument` if a URL is invalid, or if the file is unreadable,
 *   has no URL or is accessible to all users
 */
export function collectWebhookUrls(option: string | undefined, file: string | undefined): URL[] {
  const urls = option === undefined ? [] : [parseUrl(option, '--webhook')];
  if (file !== undefined) {
    const fromFile = readUrlFile(file);
    if (fromFile.length === 0)
      throw new ControlError('bad-argument', `${file} has no webhook URL. Add one URL per line`);
    urls.push(...fromFile);
  }
  const directory = process.env['CREDENTIALS_DIRECTORY'] ?? '';
  const credential = join(directory, CREDENTIAL_NAME);
  if (directory !== '' && existsSync(credential)) urls.push(...readUrlFile(credential));
  return urls;
}

/** Reads one URL per line, and skips blank lines and lines that start with `#`. */
function readUrlFile(file: string): URL[] {
  let text: string;
  let mode: number;
  try {
    mode = statSync(file).mode;
    text = readFileSync(file, 'utf8');
  } catch (error) {
    const reason = (error as Error).message;
    throw new ControlError('bad-argument', `cannot read the webhook file ${file}: ${reason}`);
  }
  if ((mode & OTHERS_READ_WRITE) !== 0) {
    throw new ControlError(
      'bad-argument',
      `the webhook file ${file} is accessible to all users. To protect it, run: chmod 600 ${shellQuote(file)}`,
    );
  }
  return text
    .split('\n')
    .flatMap((line, i) => (/^\s*(#|$)/.test(line) ? [] : [parseUrl(line, `${file}:${i + 1}`)]));
}

function parseUrl(text: string, source: string): URL {
  const url = URL.canParse(text) ? new URL(text) : null;
  // fetch() refuses a URL with a user name or password.
  if (url !== null && /^https?:$/.test(url.protocol) && url.username + url.password === '')
    return url;
  throw new ControlError(
    'bad-argument',
    `${source}: a webhook URL must start with http:// or https://, and must not contain USER:PASSWORD@`,
  );
}
