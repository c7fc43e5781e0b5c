/*
 * `dmio monitor` delivers alerts about the daemon's RAID 1 mirrors by mail, by webhook or by
 * running a program. cli/monitor/alerts.ts decides what raises an alert, and yields the alerts in
 * batches. A batch holds the alerts that one poll of the daemon found.
 */

import { spawnSync } from 'node:child_process';
import { hostname } from 'node:os';
import { setTimeout as sleep } from 'node:timers/promises';
import type { Command } from 'commander';
import { ControlError } from '../../core/control/error.ts';
import { reflow } from '../../core/control/reflow.ts';
import { followAlerts, formatMail } from '../monitor/alerts.ts';
import type { Alert } from '../monitor/alerts.ts';
import { CommandContext, withExample } from '../context.ts';

interface MonitorOptions {
  mail?: string;
  webhook?: string;
  /** The program to run for each alert. */
  run?: string;
  test?: boolean;
}

/**
 * Makes one attempt to send an alert to one destination. Resolves to null on success, or to
 * "DESTINATION: reason" on failure.
 */
type Delivery = () => Promise<string | null>;

const SENDMAIL = '/usr/sbin/sendmail';
const SEND_TIMEOUT_MS = 30_000;
/**
 * The maximum number of attempts per delivery, which are spread over about ten minutes. Retries
 * matter because the network outage that caused an alert can also prevent its delivery.
 */
const MAX_ATTEMPTS = 20;
const RETRY_MS = 30_000;

const NO_DESTINATION =
  'No test alert was sent: without --mail, --webhook or --run, alerts go only to standard output.';

const TEST_ALERT: Alert = {
  kind: 'test',
  device: '',
  leg: null,
  message: 'This is a test alert. Alerts about your mirrors will be delivered the same way.',
};

/**
 * Registers `dmio monitor`. The command prints each alert and delivers it to every configured
 * destination. It runs until it is stopped, and waits for the daemon if necessary. Later alerts
 * wait while a failed delivery is retried, and a delivery that fails `MAX_ATTEMPTS` times is
 * dropped.
 *
 * With `--test`, the command instead sends one test alert without retries and exits. It does not
 * contact the daemon in that case.
 */
export function addMonitor(program: Command): void {
  const command = program
    .command('monitor')
    .summary('send alerts when a mirror degrades, fails or recovers')
    .description(
      reflow(`
        Watch all devices and send an alert when a leg fails or becomes slow, corruption is found, a
        mirror degrades, fails or recovers, or the daemon stops. This is the equivalent of mdadm
        --monitor. Alerts are also printed to standard output. A failed delivery is retried every 30
        seconds for about 10 minutes.

        The command runs in the foreground until it is stopped. To run it as a service, put a line such
        as OPTIONS="--mail you@example.org" in /etc/dmiod/monitor and run "systemctl enable --now
        dmiod-monitor".
      `),
    )
    .option('--mail <ADDRESS>', `send alerts to this email address, using ${SENDMAIL}`)
    .option(
      '--webhook <URL>',
      'POST each alert to this URL as JSON; the "text" field contains the message',
    )
    .option(
      '--run <PROGRAM>',
      'run "PROGRAM KIND DEVICE [LEG]" for each alert, with the alert as JSON on standard input',
    )
    .option('--test', 'send a test alert and exit');
  withExample(
    command,
    'dmio monitor --mail root --test',
    "dmio monitor --webhook 'https://ntfy.sh/TOPIC?tpl=1&m={{.text}}'",
  );
  command.action(async (options: MonitorOptions) => {
    const context = new CommandContext(command);
    if (options.test === true) {
      const deliveries = createDeliveries(TEST_ALERT, [TEST_ALERT], options);
      const failed = await deliverAll(deliveries);
      if (failed.length > 0)
        throw new ControlError('io', 'cannot send the test alert; see the errors above');
      context.print(TEST_ALERT, [deliveries.length > 0 ? 'Test alert sent.' : NO_DESTINATION]);
      return;
    }
    await context.call('events', {}).catch((error: unknown) => {
      if (!(error instanceof ControlError)) throw error;
      process.stderr.write(`${error.message}\nWaiting for the daemon to start.\n`);
    });
    for await (const alerts of followAlerts(context)) {
      // Deliver the alerts one at a time to preserve their order. A single mail covers the whole
      // batch and is sent with the first alert.
      for (const [i, alert] of alerts.entries()) {
        context.print(alert, [alert.message]);
        let undelivered = await deliverAll(createDeliveries(alert, i === 0 ? alerts : [], options));
        for (let attempts = 1; undelivered.length > 0 && attempts < MAX_ATTEMPTS; attempts += 1) {
          await sleep(RETRY_MS);
          undelivered = await deliverAll(undelivered);
        }
      }
    }
  });
}

/**
 * Attempts each delivery once, reports failures on standard error, and returns the deliveries that
 * failed.
 */
async function deliverAll(deliveries: readonly Delivery[]): Promise<readonly Delivery[]> {
  const errors = await Promise.all(deliveries.map((deliver) => deliver()));
  for (const error of errors)
    if (error !== null) process.stderr.write(`cannot deliver the alert to ${error}\n`);
  return deliveries.filter((_, i) => errors[i] !== null);
}

/**
 * Returns one delivery for each configured destination, without sending anything yet. The webhook
 * and the program receive `alert` as JSON, and the program also gets the alert's kind, device and
 * leg (if any) as arguments. The mail contains `mailAlerts`, and no mail is sent if that list is
 * empty.
 */
function createDeliveries(
  alert: Alert,
  mailAlerts: readonly Alert[],
  { mail, webhook, run }: MonitorOptions,
): readonly Delivery[] {
  const prefix = `dmiod on ${hostname()}: `;
  const { kind, device, leg, message } = alert;
  const body = { text: prefix + message, ...alert };
  const deliveries: Delivery[] = [];
  if (mail !== undefined && mailAlerts.length > 0) {
    deliveries.push(() => runProgram(SENDMAIL, ['-t'], formatMail(mailAlerts, mail, prefix)));
  }
  if (webhook !== undefined) deliveries.push(() => postWebhook(webhook, body));
  if (run !== undefined) {
    const args = leg === null ? [kind, device] : [kind, device, leg];
    deliveries.push(() => runProgram(run, args, `${JSON.stringify(body)}\n`));
  }
  return deliveries;
}

/**
 * Runs a program synchronously with `input` on standard input, and terminates the program after
 * `SEND_TIMEOUT_MS`. Resolves to null if the program exits with status 0, and otherwise to a
 * description of the failure.
 */
function runProgram(
  program: string,
  args: readonly string[],
  input: string,
): Promise<string | null> {
  const result = spawnSync(program, args, {
    input,
    stdio: ['pipe', 'ignore', 'inherit'],
    timeout: SEND_TIMEOUT_MS,
  });
  // Check the exit status before `result.error`, because a program that succeeds without reading
  // its input can cause EPIPE.
  if (result.status === 0) return Promise.resolve(null);
  const isMissing = (result.error as NodeJS.ErrnoException | undefined)?.code === 'ENOENT';
  const reason = isMissing
    ? `program not found${program === SENDMAIL ? '. To install a mail server, run: apt-get install postfix' : ''}`
    : (result.error?.message ?? result.signal ?? `exit code ${String(result.status)}`);
  return Promise.resolve(`${program}: ${reason}`);
}

/**
 * Posts the alert as JSON. Resolves to null on a 2xx response, and otherwise to a description of
 * the failure. The text is repeated in a `content` field, because Discord expects that name.
 */
async function postWebhook(
  url: string,
  body: Alert & { readonly text: string },
): Promise<string | null> {
  try {
    const response = await fetch(url, {
      method: 'POST',
      headers: { 'content-type': 'application/json' },
      body: JSON.stringify({ ...body, content: body.text }),
      signal: AbortSignal.timeout(SEND_TIMEOUT_MS),
    });
    return response.ok ? null : `${url}: ${response.status} ${response.statusText}`;
  } catch (error) {
    const { message, cause } = error as { message: string; cause?: { code?: string } };
    return `${url}: ${cause?.code ?? message}`;
  }
}
