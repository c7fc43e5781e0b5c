/** What the daemon was asked on one connection, and what it has answered, whoever carries the text. */
import { ControlError } from '../../core/control/error.ts';
import type { CommandArgs, CommandName, CommandResults } from '../../core/control/messages.ts';
import type { Reply } from '../../core/control/reply.ts';
import { encodeLine, fromReplyError, parseReply } from '../../core/control/reply.ts';

/** No reply of ours comes near; what does is no dmiod. */
const MAX_REPLY_LENGTH = 64 * 1024 * 1024;

interface PendingCall {
  readonly resolve: (result: unknown) => void;
  readonly reject: (reason: ControlError) => void;
}

export class PendingCalls {
  private readonly pending = new Map<number, PendingCall>();
  private lastId = 0;
  private partialLine = '';

  /** `send` gets a line to be sent. */
  call<C extends CommandName>(
    command: C,
    args: CommandArgs<C>,
    send: (line: string) => void,
  ): Promise<CommandResults[C]> {
    this.lastId += 1;
    const id = this.lastId;
    // Parsed by the type of the command: daemon and client are one package (`version` compares).
    const result = new Promise<unknown>((resolve, reject) => {
      this.pending.set(id, { resolve, reject });
    }) as Promise<CommandResults[C]>;
    send(encodeLine({ id, command, args }));
    return result;
  }

  /** Text has come, in any pieces. Why it is none of a daemon's; null: it is. */
  receive(chunk: string): string | null {
    // Only what is new is searched: the status of 200 mirrors comes in many parts.
    const lines = chunk.split('\n');
    lines[0] = this.partialLine + (lines[0] ?? '');
    this.partialLine = lines.pop() ?? '';
    for (const line of lines) {
      const reply = parseReply(line);
      if (reply === undefined) return 'the reply is not in the dmiod control protocol';
      this.dispatchReply(reply);
    }
    return this.partialLine.length > MAX_REPLY_LENGTH ? 'the reply exceeds the size limit' : null;
  }

  private dispatchReply(reply: Reply): void {
    // A daemon that turns everybody away may not have read which request it was.
    const id = reply.id ?? this.lastId;
    const call = this.pending.get(id);
    this.pending.delete(id);
    if ('error' in reply) call?.reject(fromReplyError(reply.error));
    else call?.resolve(reply.result);
  }

  /** No answer comes any more. */
  rejectAll(reason: string): void {
    this.partialLine = '';
    const error = new ControlError('unreachable', reason);
    for (const { reject } of this.pending.values()) reject(error);
    this.pending.clear();
  }
}
