/**
 * Delivers the alerts of `dmio monitor`. A channel is one destination: a mail address, a webhook or
 * a program. Each channel has its own queue and its own retries, so a destination that fails or
 * hangs never delays another one. Within a channel, alerts keep their order.
 */
import { hostname } from 'node:os';
import { setTimeout as sleep } from 'node:timers/promises';
import { formatMail, prefixText, type Alert } from './alerts.ts';
import { runProgram } from '../../daemon/host/os/programs.ts';
import { existsSync, readFileSync, statSync } from 'node:fs';
import { join } from 'node:path';
import { ControlError } from '../../core/control/error.ts';
import { shellQuote } from '../../core/control/shell-quote.ts';

/** Makes one attempt to send a message. Resolves to null on success, or to the reason for the failure. */
type Delivery = () => Promise<string | null>;

export const SENDMAIL = '/usr/sbin/sendmail';
const STDERR_FD = 2;
export const SEND_TIMEOUT_MS = 30_000;
/**
 * The maximum number of attempts per delivery, which are spread over about ten minutes. Retries
 * matter because the network outage that caused an alert can also prevent its delivery.
 */
const MAX_ATTEMPTS = 20;
const RETRY_MS = 30_000;
/** The maximum number of deliveries that wait in one channel. Beyond that, the oldest is dropped. */
const MAX_QUEUED = 1000;

interface Retries {
  readonly maxAttempts: number;
  readonly intervalMs: number;
}

/** One destination for alerts, with the queue of the messages that it has not accepted yet. */
export class Channel {
  readonly name: string;
  private readonly prepare: (batch: readonly Alert[]) => readonly Delivery[];
  private readonly queue: Delivery[] = [];
  private readonly retries: Retries;
  private isSending = false;

  /**
   * @param name identifies the destination in messages, and must not contain a secret
   * @param prepare turns a batch of alerts into deliveries, without sending anything yet
   */
  constructor(
    name: string,
    prepare: (batch: readonly Alert[]) => readonly Delivery[],
    retries: Retries = { maxAttempts: MAX_ATTEMPTS, intervalMs: RETRY_MS },
  ) {
    this.name = name;
    this.retries = retries;
    this.prepare = prepare;
  }

  /** Queues a batch and returns at once. Failed attempts are reported on standard error. */
  enqueue(batch: readonly Alert[]): void {
    this.queue.push(...this.prepare(batch));
    while (this.queue.length > MAX_QUEUED) {
      this.queue.shift();
      this.report(`${MAX_QUEUED} newer alerts are waiting, so this alert was dropped`);
    }
    if (!this.isSending) void this.sendQueued();
  }

  async sendOnce(alert: Alert): Promise<boolean> {
    const results = await Promise.all(this.prepare([alert]).map((send) => this.attempt(send)));
    return results.every(Boolean);
  }

  private async sendQueued(): Promise<void> {
    this.isSending = true;
    for (let send = this.queue.shift(); send !== undefined; send = this.queue.shift()) {
      for (let attempts = 1; !(await this.attempt(send)); attempts += 1) {
        if (attempts === this.retries.maxAttempts) {
          this.report(`${attempts} attempts have failed, so this alert was dropped`);
          break;
        }
        await sleep(this.retries.intervalMs);
      }
    }
    this.isSending = false;
  }

  private async attempt(send: Delivery): Promise<boolean> {
    const reason = await send();
    if (reason !== null) this.report(reason);
    return reason === null;
  }

  private report(reason: string): void {
    process.stderr.write(`cannot deliver the alert to ${this.name}: ${reason}\n`);
  }
}

/**
 * Returns a channel that never gives up on a mail. sendmail only queues the mail, so its failure says
 * nothing about the mail itself, and lasts as long as the system disk is full.
 */
export function createMailChannel(
  address: string,
  sendmail = SENDMAIL,
  intervalMs = RETRY_MS,
): Channel {
  return new Channel(
    `${address} through ${sendmail}`,
    (batch) => [
      () => deliverToProgram(sendmail, ['-t'], formatMail(batch, address, formatSender())),
    ],
    { maxAttempts: Infinity, intervalMs },
  );
}

/** Returns a channel that runs `PROGRAM KIND DEVICE [LEG]` for each alert, with JSON as input. */
export function createProgramChannel(program: string): Channel {
  return new Channel(program, (batch) =>
    batch.map((alert) => {
      const { kind, device, leg } = alert;
      const args = leg === null ? [kind, device] : [kind, device, leg];
      return () => deliverToProgram(program, args, `${JSON.stringify(toPayload(alert))}\n`);
    }),
  );
}

/**
 * Returns a channel that posts each alert as JSON. Errors name only the scheme, host and port of
 * `url`, because its path and query usually contain an access token.
 */
export function createWebhookChannel(url: URL): Channel {
  return new Channel(`the webhook at ${url.origin}`, (batch) =>
    batch.map((alert) => () => postWebhook(url, alert)),
  );
}

function formatSender(): string {
  return `dmiod on ${hostname()}`;
}

function toPayload(alert: Alert): Alert & { readonly text: string } {
  const prefix = (text: string): string => prefixText(alert, formatSender(), text);
  return { text: prefix(alert.message), ...alert, subject: prefix(alert.subject) };
}

async function deliverToProgram(
  program: string,
  args: readonly string[],
  input: string,
): Promise<string | null> {
  const { code, signal, isTimedOut, error } = await runProgram(program, args, {
    input,
    timeoutMs: SEND_TIMEOUT_MS,
    stdout: 'ignore',
    stderr: STDERR_FD,
  });
  if (code === 0) return null;
  if (isTimedOut) return `still running after ${SEND_TIMEOUT_MS / 1000} seconds`;
  if (error === undefined) return signal ?? `exit code ${code}`;
  if (error.code !== 'ENOENT') return error.message;
  const hint = '. To install a mail server, run: apt-get install postfix';
  return `program not found${program === SENDMAIL ? hint : ''}`;
}

/**
 * Posts the alert as JSON. Resolves to null on a 2xx response, and otherwise to the reason for the
 * failure. The reason consists of codes only, because the message of an exception or of the server
 * could repeat the URL. The text is repeated in a `content` field, because Discord expects that name.
 */
async function postWebhook(url: URL, alert: Alert): Promise<string | null> {
  const payload = toPayload(alert);
  try {
    const response = await fetch(url, {
      method: 'POST',
      // Disable keep-alive, because a delivery fails if the server has just closed the idle connection.
      headers: { 'content-type': 'application/json', connection: 'close' },
      body: JSON.stringify({ ...payload, content: payload.text }),
      signal: AbortSignal.timeout(SEND_TIMEOUT_MS),
    });
    await response.body?.cancel();
    return response.ok ? null : `HTTP status ${response.status}`;
  } catch (error) {
    const { name, cause } = error as { name: string; cause?: { code?: string } };
    if (name === 'TimeoutError') return `no response within ${SEND_TIMEOUT_MS / 1000} seconds`;
    return cause?.code ?? 'the request failed';
  }
}

// Collects the webhook URLs of `dmio monitor`. The URL of a chat service's webhook is also its
// password, so no error message in this file repeats a URL.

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
