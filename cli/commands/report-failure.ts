/*
 * The hidden command with which the systemd unit of a job reports the failures that the job cannot report
 * itself, such as a wrong option, a kill, or a restart of the daemon.
 */
import { resolve } from 'node:path';
import { setTimeout as sleep } from 'node:timers/promises';
import { Argument, type Command } from 'commander';
import { ControlError } from '../../core/control/error.ts';
import { shellQuote } from '../../core/control/shell-quote.ts';
import { JOB_KINDS } from '../../core/control/transfers.ts';
import { CommandContext } from '../client/context.ts';
import { formatUnitStart, parseJobDevice, REPORT_TIMEOUT_MS } from './jobs.ts';
import { toPeer } from './receive.ts';

const RETRY_MS = 1000;

/** Registers `dmio report-failure`. */
export function addReportFailure(program: Command): void {
  const command = program
    .command('report-failure', { hidden: true })
    .description('record that a scheduled job has failed')
    .addArgument(new Argument('<KIND>', 'the kind of job').choices(JOB_KINDS))
    .argument('<NAME>', 'name of the device', parseJobDevice)
    .argument('<TARGET>', 'the label of the snapshots, the backup directory, or the source URI')
    .argument('<UNIT>', 'the systemd unit that runs the job')
    .argument('<RESULT>', 'how the unit has ended');
  command.action(async (kind: (typeof JOB_KINDS)[number], ...operands: string[]) => {
    const [name = '', target = '', unit = '', result = ''] = operands;
    const context = new CommandContext(command);
    const error = `${unit} ended with the result ${result}. "journalctl -u ${shellQuote(unit)}" has the reason`;
    const failure = { error, errorCode: 'io' };
    const job = { name, command: formatUnitStart(unit), isFallback: true };
    const report = (): Promise<unknown> => {
      if (kind === 'snapshot')
        return context.call(
          'snapshot-failed',
          { ...job, label: target, ...failure },
          REPORT_TIMEOUT_MS,
        );
      const peer = kind === 'backup' ? resolve(target) : toPeer(target);
      const outcome = { code: 'failed', ...failure } as const;
      const args = { ...job, kind, peer, isScheduled: true, outcome };
      return context.call('transfer-report', args, REPORT_TIMEOUT_MS);
    };
    const deadlineMs = performance.now() + REPORT_TIMEOUT_MS;
    for (;;) {
      try {
        await report();
        return;
      } catch (refusal) {
        const isUnreachable = refusal instanceof ControlError && refusal.code === 'unreachable';
        if (!isUnreachable || performance.now() >= deadlineMs) throw refusal;
      }
      await sleep(RETRY_MS);
    }
  });
}
