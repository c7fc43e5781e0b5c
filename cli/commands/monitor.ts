/*
 * `dmio monitor` delivers alerts about the daemon's RAID 1 mirrors by mail, by webhook or by
 * running a program. cli/monitor/alerts.ts decides what raises an alert, and cli/monitor/channels.ts
 * sends the alerts.
 */

import type { Command } from 'commander';
import { ControlError, EXIT } from '../../core/control/error.ts';
import { reflow } from '../../core/control/reflow.ts';
import { formatMessage } from '../format/commands.ts';
import { followAlerts } from '../monitor/alerts.ts';
import { ANSWER_TIMEOUT_MS } from '../monitor/status-cache.ts';
import type { Alert } from '../monitor/alerts.ts';
import {
  createMailChannel,
  createProgramChannel,
  createWebhookChannel,
  SEND_TIMEOUT_MS,
  SENDMAIL,
  type Channel,
} from '../monitor/channels.ts';
import { waitForStaleMount } from '../monitor/stale-mount.ts';
import { MonitorState } from '../monitor/state.ts';
import { CommandContext, withExample } from '../client/context.ts';

interface MonitorOptions {
  config?: string;
  user?: string;
  convert?: boolean;
  mail?: string;
  webhook?: string;
  webhookFile?: string;
  stateFile?: string;
  run?: string;
  test?: boolean;
}

const NO_DESTINATION =
  'No test alert was sent: without a destination, alerts go only to standard output.';

const TEST_ALERT: Alert = {
  kind: 'test',
  device: '',
  leg: null,
  health: 'TEST',
  subject: 'This is a test alert',
  message: 'This is a test alert. Alerts about your mirrors will be delivered the same way.',
};

/**
 * Registers `dmio monitor`. The command prints each alert and delivers it to every configured
 * destination. It runs until it is stopped, and waits for the daemon if necessary.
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
        Watch all devices and send an alert when "dmio status" reports a new problem, when a device
        vanishes or recovers, or when the daemon stops. A lasting problem is reported again every day.
        This is the equivalent of mdadm --monitor. Alerts are also printed to standard
        output. A failed delivery is retried every 30 seconds, and does not delay the other destinations.
        A webhook or program is given up after 20 attempts, and mail never.

        The command runs in the foreground until it is stopped. The package runs it as
        dmiod-monitor.service, which mails root. To choose other destinations, set [alerts] in
        /etc/dmiod/dmiod.toml, and run "systemctl restart dmiod-monitor". See dmiod.toml(5).
      `),
    )
    .option('--config <FILE>', 'send alerts to the destinations in [alerts] of this file')
    .option('--mail <ADDRESS>', `send alerts to this email address, using ${SENDMAIL}`)
    .option(
      '--webhook <URL>',
      'POST each alert to this URL as JSON; the "text" field contains the message',
    )
    .option(
      '--webhook-file <FILE>',
      'like --webhook, but keep the URLs secret by reading them from FILE, one per line',
    )
    .option(
      '--run <PROGRAM>',
      reflow(`
        run "PROGRAM KIND DEVICE [LEG]" for each alert, with the alert as JSON on standard input; after
        ${SEND_TIMEOUT_MS / 1000} seconds, the program is killed and the delivery counts as failed
      `),
    )
    .option(
      '--state-file <FILE>',
      'remember the devices and the last event in FILE, to report what happens while the monitor is stopped',
    )
    .option('--user <NAME>', 'change to this user and group after reading the destinations')
    .option('--test', "send a test alert and exit; the default destinations are the service's")
    .option(
      '--convert',
      'move the destinations in the obsolete /etc/dmiod/monitor into dmiod.toml, and exit',
    );
  withExample(
    command,
    'dmio monitor --test',
    "dmio monitor --webhook 'https://ntfy.sh/TOPIC?tpl=1&m={{.text}}'",
  );
  command.action((options: MonitorOptions) =>
    options.convert === true ? convert(options) : runMonitor(new CommandContext(command), options),
  );
}

async function convert({ config }: MonitorOptions): Promise<void> {
  const { convertOldFile } = await import('../local/monitor/old-file.ts');
  const backup = await convertOldFile(config);
  if (backup !== null)
    process.stdout.write(`Moved the destinations of alerts into dmiod.toml, and kept ${backup}.\n`);
}

async function runMonitor(context: CommandContext, options: MonitorOptions): Promise<void> {
  const { startMonitor } = await import('../local/monitor/start.ts');
  const { mail, webhooks, run, errors } = startMonitor(options);
  const channels = [
    ...webhooks.map(createWebhookChannel),
    ...mail.map((address) => createMailChannel(address)),
    ...run.map(createProgramChannel),
  ];
  if (options.test === true) {
    if (errors[0] !== undefined) throw new ControlError('bad-config', errors[0]);
    const results = await Promise.all(channels.map((channel) => channel.sendOnce(TEST_ALERT)));
    if (results.includes(false))
      throw new ControlError('io', 'cannot send the test alert; see the errors above');
    context.print(TEST_ALERT, [channels.length > 0 ? 'Test alert sent.' : NO_DESTINATION]);
    return;
  }
  // Setting the title overwrites the arguments in /proc/PID/cmdline, which every user can read.
  if (options.webhook !== undefined) process.title = 'dmio monitor';
  const send = (alerts: readonly Alert[]): void => {
    for (const alert of alerts) context.print(alert, [alert.message]);
    for (const channel of channels) channel.enqueue(alerts);
  };
  if (errors.length > 0) send(errors.map(createConfigAlert));
  await announceStart(context, channels);
  const known = new MonitorState(options.stateFile ?? null);
  if (options.stateFile !== undefined) void exitIfSandboxIsStale(options.stateFile);
  for await (const alerts of followAlerts(context, { known })) send(alerts);
}

function createConfigAlert(error: string): Alert {
  const subject = 'The configuration has a mistake, so alerts may miss a destination';
  const message = `${subject}: ${error}`;
  return { kind: 'bad-config', device: '', leg: null, health: 'ATTENTION', subject, message };
}

/** Says what the monitor watches, and where its alerts go. Standard output has only the alerts. */
async function announceStart(context: CommandContext, channels: readonly Channel[]): Promise<void> {
  const destinations = ['standard output', ...channels.map(({ name }) => name)];
  process.stderr.write(`Alerts go to ${new Intl.ListFormat('en').format(destinations)}.\n`);
  try {
    const { devices } = await context.call('ls', {}, ANSWER_TIMEOUT_MS);
    const names = devices.map(({ name }) => name).join(', ') || 'none yet';
    process.stderr.write(`Watching all devices of the daemon at ${context.control}: ${names}.\n`);
  } catch (error) {
    if (!(error instanceof ControlError)) throw error;
    process.stderr.write(
      `${formatMessage(error.message).join('\n')}\nWaiting for the daemon to start.\n`,
    );
  }
}

/**
 * Exits so that systemd starts a monitor that can queue mail. No alert is lost, because the state file was
 * not updated either, so the next monitor reports the same events.
 */
async function exitIfSandboxIsStale(stateFile: string): Promise<void> {
  if (!(await waitForStaleMount(stateFile))) return;
  process.stderr.write(
    `Exiting, because the filesystem of ${stateFile} has become writable, but only for new services.\n`,
  );
  process.exit(EXIT.FAILED);
}
