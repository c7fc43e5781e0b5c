/**
 * Restricts the commands on the status socket (`dmiod --status-socket`). Access to the control
 * socket is equivalent to root access, so an unprivileged `dmio monitor` needs a socket through
 * which nothing can be changed or opened.
 */
import { ControlError } from '../../core/control/error.ts';
import type { CommandName } from '../../core/control/messages.ts';
import type { CommandHandler } from './server.ts';

const STATUS_COMMANDS: readonly CommandName[] = ['status', 'events'];

/** Returns a handler that refuses all commands except `STATUS_COMMANDS`, with code `bad-request`. */
export function allowOnlyStatusCommands(handle: CommandHandler): CommandHandler {
  return async (request, signal) => {
    if (STATUS_COMMANDS.includes(request.command)) return handle(request, signal);
    throw new ControlError(
      'bad-request',
      `cannot run ${request.command}: the status socket is read-only. Use the control socket`,
    );
  };
}
