/** What the daemon was asked on one connection, and what it has answered, whoever carries the text. */
import { ControlError } from '../../core/control/error.ts';
import type { CommandArgs, CommandName, CommandResults } from '../../core/control/messages.ts';
import type { Reply } from '../../core/control/reply.ts';
import { encodeLine, errorOfReply, parseReply } from '../../core/control/reply.ts';

/** No reply of ours comes near; what does is no dmiod. */
const MAX_REPLY_LENGTH = 64 * 1024 * 1024;

interface Caller {
  readonly resolve: (result: unknown) => void;
  readonly reject: (why: ControlError) => void;
}

export class Calls {
  private readonly callers = new Map<number, Caller>();
  private asked = 0;
  private text = '';

  /** `send` gets a line to be sent. */
  call<C extends CommandName>(
    command: C,
    args: CommandArgs<C>,
    send: (line: string) => void,
  ): Promise<CommandResults[C]> {
    this.asked += 1;
    const id = this.asked;
    // Parsed by the type of the command: daemon and client are one package (`version` compares).
    const result = new Promise<unknown>((resolve, reject) => {
      this.callers.set(id, { resolve, reject });
    }) as Promise<CommandResults[C]>;
    send(encodeLine({ id, command, args }));
    return result;
  }

  /** Text has come, in any pieces. Why it is none of a daemon's; null: it is. */
  take(part: string): string | null {
    // Only what is new is searched: the status of 200 mirrors comes in many parts.
    const lines = part.split('\n');
    lines[0] = this.text + (lines[0] ?? '');
    this.text = lines.pop() ?? '';
    for (const line of lines) {
      const reply = parseReply(line);
      if (reply === undefined) return 'the reply is not in the dmiod control protocol';
      this.answer(reply);
    }
    return this.text.length > MAX_REPLY_LENGTH ? 'the reply exceeds the size limit' : null;
  }

  private answer(reply: Reply): void {
    // A daemon that turns everybody away may not have read which request it was.
    const id = reply.id ?? this.asked;
    const caller = this.callers.get(id);
    this.callers.delete(id);
    if ('error' in reply) caller?.reject(errorOfReply(reply.error));
    else caller?.resolve(reply.result);
  }

  /** No answer comes any more. */
  fail(why: string): void {
    this.text = '';
    const error = new ControlError('unreachable', why);
    for (const { reject } of this.callers.values()) reject(error);
    this.callers.clear();
  }
}
