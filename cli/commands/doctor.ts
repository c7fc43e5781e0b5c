import type { Command } from 'commander';
import { Context, withExample } from '../context.ts';
import { ControlError } from '../../core/control/error.ts';
import { reflow } from '../../core/control/reflow.ts';
import { columns } from '../format/text.ts';

export function addDoctor(program: Command): void {
  const command = program
    .command('doctor')
    .summary('check this host for problems that affect dmiod')
    .description(
      reflow(`
        Check the requirements of dmiod on this host, including the nbd kernel module, nbd-client,
        io_uring, privileges and resource limits, and whether the daemon is reachable. Each problem is
        printed with a suggested fix. This command also works when the daemon is not running.
      `),
    );
  withExample(command, 'dmio doctor', 'dmio doctor --json');
  command.action(async () => {
    const context = new Context(command);
    // The daemon's own eyes, in this process: it works when no daemon does.
    const { examineMachine } = await import('../../daemon/tools/doctor.ts');
    const checks = [...(await examineMachine()), await daemonCheck(context)];
    const rows = checks.map(({ name, verdict, finding, remedy }) => [
      SIGNS[verdict],
      name,
      remedy === null ? finding : `${finding} -> ${remedy}`,
    ]);
    context.print({ checks }, columns(rows));
  });
}

const SIGNS = { ok: 'ok', warn: 'warn', bad: 'BAD' } as const;

async function daemonCheck(context: Context) {
  const name = 'daemon';
  try {
    const { version, engine, pid } = await context.call('version', {});
    const finding = `dmiod ${version} on ${context.control}, engine ${engine}, pid ${pid}`;
    return { name, verdict: 'ok', finding, remedy: null } as const;
  } catch (error) {
    if (!(error instanceof ControlError)) throw error;
    const remedy = 'if the daemon uses a different control socket, specify it with --control';
    return { name, verdict: 'warn', finding: error.message, remedy } as const;
  }
}
