/**
 * Delivers the alerts of `dmio monitor`. A channel is one destination: a mail address, a webhook or
 * a program. Each channel has its own queue and its own retries, so a destination that fails or
 * hangs never delays another one. Within a channel, alerts keep their order.
 */
import { hostname } from 'node:os';
import { setTimeout as sleep } from 'node:timers/promises';
import { setDefaultCACertificates } from 'node:tls';
import { prefixText, type Alert } from './alerts.ts';
import { formatMail } from './mail.ts';
import { listAuthorities } from '../../daemon/host/os/authorities.ts';
import { runProgram } from '../../daemon/host/os/programs.ts';
import { describeRedirect } from '../../daemon/host/os/redirect.ts';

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
  /** The failure that has been reported since the last batch or success, if any. */
  private lastFailure: string | null = null;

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
    this.lastFailure = null;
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
    // A host without a mail program would otherwise log the same line every 30 seconds.
    if (reason !== null && reason !== this.lastFailure) this.report(reason);
    this.lastFailure = reason;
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
  // fetch() has no option for the authorities.
  setDefaultCACertificates(listAuthorities());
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
 * failure. The reason never quotes the message of an exception or of the server, because that
 * could repeat the URL. The text is repeated in a `content` field, because Discord expects that name.
 */
async function postWebhook(url: URL, alert: Alert): Promise<string | null> {
  const payload = toPayload(alert);
  try {
    const response = await fetch(url, {
      method: 'POST',
      redirect: 'manual',
      // Disable keep-alive, because a delivery fails if the server has just closed the idle connection.
      headers: { 'content-type': 'application/json', connection: 'close' },
      body: JSON.stringify({ ...payload, content: payload.text }),
      signal: AbortSignal.timeout(SEND_TIMEOUT_MS),
    });
    await response.body?.cancel();
    if (response.ok) return null;
    const redirect = describeRedirect(url, response.status, response.headers.get('location'));
    return redirect === null
      ? `HTTP status ${response.status}`
      : `${redirect}. Configure the final URL`;
  } catch (error) {
    const { name, cause } = error as { name: string; cause?: { code?: string } };
    if (name === 'TimeoutError') return `no response within ${SEND_TIMEOUT_MS / 1000} seconds`;
    return cause?.code ?? 'the request failed';
  }
}
