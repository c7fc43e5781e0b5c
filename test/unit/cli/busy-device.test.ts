// Keeps the guest test of a busy attached device complete: a new command needs a row there, or a reason here.
import type { Command } from 'commander';

import { makeProgram } from '../../../cli/program.ts';
import { BUSY_SCRIPTS } from '../../system/vm/support/busy-device.ts';

const WITHOUT_ROW = {
  'changes no device': [
    ...['status', 'ls', 'attached', 'events', 'stats', 'top', 'examine', 'verify', 'doctor'],
    ...['monitor', 'completion', 'version', 'help', 'snapshot ls', 'snapshot diff'],
    ...['complete', 'manual', 'report-failure'],
    ...['backup ls', 'backup remove', 'backup hold', 'backup release'],
  ],
  'works on a device that is not running': ['create', 'assemble', 'serve', 'zero-superblock'],
  'works on the export of a leg': ['owner'],
  'begins or ends the steps': ['attach', 'detach'],
  'uses the nbd device of a snapshot': ['snapshot mount', 'snapshot unmount'],
  'is another spelling of backup create': ['backup without-verb'],
  'runs only at the shutdown of the host': ['leave-peers'],
  'is refused like restore': ['replicate'],
  'lets I/O continue like failover, in vm-extra/pair.test.ts': ['confirm-fenced'],
};

function listCommands(parent: Command, prefix = ''): string[] {
  return parent.commands.flatMap((command) => {
    const name = prefix + command.name();
    return command.commands.length > 0 ? listCommands(command, `${name} `) : [name];
  });
}

it('runs each command that changes an attached device under load', () => {
  const exempt = Object.values(WITHOUT_ROW).flat();
  const hasRow = (name: string) => BUSY_SCRIPTS.some((script) => script.includes(`dmio ${name} `));
  const missing = listCommands(makeProgram()).filter(
    (name) => !exempt.includes(name) && !hasRow(name),
  );
  expect(missing).toEqual([]);
});
