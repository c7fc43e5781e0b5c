/*
 * `dmio events` prints the daemon's event log. The control protocol has no streaming, so `--follow`
 * uses long polling: each request asks for the events after the last sequence number seen, and the
 * daemon replies when there is a new event or the wait expires.
 */

import type { Command } from 'commander';
import { pluralize } from '../../core/base/units.ts';
import { reflow } from '../../core/control/reflow.ts';
import { CommandContext, parseCountOption, withExample } from '../client/context.ts';
import { formatEvent } from '../format/scrub-resync.ts';

interface EventsOptions {
  follow?: boolean;
  after?: number;
}

/** Maximum time that the daemon holds one long-polling request. */
const WAIT_MS = 60_000;

/**
 * Registers `dmio events`. With `--follow`, the command keeps printing events until it is
 * interrupted or, if the user named a device, until that device is removed.
 *
 * `--after N` skips the events up to sequence number N. The daemon keeps a limited number of
 * events, so it may already have discarded some that come after N or after the last printed event.
 * The command then prints a warning to standard error.
 */
export function addEvents(program: Command): void {
  const command = program
    .command('events')
    .summary('show the event log')
    .description(
      reflow(`
        Show recent events, such as leg failures and the start and end of resyncs and scrubs, oldest
        first. The daemon keeps up to 2000 failures and 2000 routine events, also across a restart. With
        --json, each event is printed as one line of JSON.
      `),
    )
    .argument('[NAME]', 'show only the events of this device (default: all devices)')
    .option(
      '-f, --follow',
      'keep printing new events until interrupted, or until device NAME is removed',
    )
    .option(
      '--after <SEQ>',
      'show only events with a sequence number ("seq" in the JSON output) greater than SEQ',
      parseCountOption,
    );
  withExample(command, 'dmio events', 'dmio --json events --follow');
  command.action(async (name: string | undefined, options: EventsOptions) => {
    const context = new CommandContext(command);
    let after = options.after ?? 0;
    let report = await context.call('events', { name, after });
    for (;;) {
      if (report.lost > 0 && after > 0) {
        process.stderr.write(
          `dmio: warning: the daemon has discarded ${pluralize(report.lost, 'older event')}\n`,
        );
      }
      for (const event of report.events) context.print(event, [formatEvent(event)]);
      if (options.follow !== true || report.isGone) return;
      after = report.lastSeq;
      report = await context.call('events', { name, after, waitMs: WAIT_MS });
    }
  });
}
