/**
 * Matches the daemon's replies to the requests sent on one control connection. Requests and replies
 * are lines of JSON that carry an ID, and replies can arrive in any order. This module does no I/O,
 * so that both `dmio` (over a Unix socket) and the Cockpit web page (over a Cockpit channel) can
 * use it.
 */
import { ControlError } from '../../core/control/error.ts';
import type { CommandArgs, CommandName, CommandResults } from '../../core/control/commands.ts';
import type { Reply } from '../../core/control/reply.ts';
import { encodeLine, fromReplyError, parseReply } from '../../core/control/reply.ts';

/**
 * Limit in characters on an incomplete reply line. Real replies are far smaller, so a peer that
 * exceeds the limit is not dmiod.
 */
const MAX_REPLY_LENGTH = 64 * 1024 * 1024;

interface PendingCall {
  readonly resolve: (result: unknown) => void;
  readonly reject: (reason: ControlError) => void;
}

/** The requests on one connection that are still waiting for a reply. */
export class PendingCalls {
  private readonly pending = new Map<number, PendingCall>();
  private lastId = 0;
  /** The text received after the last newline. */
  private partialLine = '';

  /**
   * Encodes a request with a new ID and passes the line to `send`. The returned promise resolves
   * with the daemon's result, or rejects with a `ControlError`.
   */
  call<C extends CommandName>(
    command: C,
    args: CommandArgs<C>,
    send: (line: string) => void,
  ): Promise<CommandResults[C]> {
    this.lastId += 1;
    const id = this.lastId;
    // The result is cast without validation, because the daemon and the client are installed from
    // the same package.
    const result = new Promise<unknown>((resolve, reject) => {
      this.pending.set(id, { resolve, reject });
    }) as Promise<CommandResults[C]>;
    send(encodeLine({ id, command, args }));
    return result;
  }

  /**
   * Consumes a chunk of received text, which need not end at a line boundary, and completes the
   * call for each complete reply. Returns null normally, or a description of the protocol
   * violation, after which the caller must close the connection.
   */
  receive(chunk: string): string | null {
    // Search only the new chunk for newlines, because a large reply, such as the status of 200
    // mirrors, arrives in many chunks.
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
    // If the reply's ID is null, match the reply to the most recent request. The daemon sends a
    // null ID when it refuses a request without reading the request's ID.
    const id = reply.id ?? this.lastId;
    const call = this.pending.get(id);
    this.pending.delete(id);
    if ('error' in reply) call?.reject(fromReplyError(reply.error));
    else call?.resolve(reply.result);
  }

  /**
   * Rejects all pending calls with an `unreachable` error and discards any incomplete reply. Call
   * this when the connection is lost.
   */
  rejectAll(reason: string): void {
    this.partialLine = '';
    const error = new ControlError('unreachable', reason);
    for (const { reject } of this.pending.values()) reject(error);
    this.pending.clear();
  }
}
