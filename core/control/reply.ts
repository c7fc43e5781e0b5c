/*
 * Encodes and parses the daemon's replies in the control protocol, which carries one JSON value per
 * line over a Unix socket (messages.ts defines the requests). Replies are validated manually
 * instead of with zod, because `dmio` imports this module and loading zod would add 50 ms to every
 * command.
 */

import type * as z from 'zod';
import { ControlError, ERROR_EXIT, isErrorCode } from './error.ts';
import type { Refusal } from './refusal.ts';

export type Reply =
  | { readonly id: number; readonly result: unknown }
  /**
   * An error reply. `id` is the ID of the failed request, or null if the daemon could not read an
   * ID from the request.
   */
  | { readonly id: number | null; readonly error: ReplyError };

/**
 * The JSON form of a `ControlError`. `exit` is the process exit code that corresponds to `code`.
 */
export interface ReplyError {
  readonly code: string;
  readonly exit: number;
  readonly message: string;
  readonly refusal?: Refusal;
}

/**
 * Parses one line from the daemon, and returns undefined if the line is not a valid reply. The
 * content of a result is not validated.
 */
export function parseReply(line: string): Reply | undefined {
  const value = parseJson(line);
  if (!isRecord(value)) return undefined;
  const id = value['id'];
  if (typeof id === 'number' && 'result' in value) return { id, result: value['result'] };
  if (typeof id !== 'number' && id !== null) return undefined;
  const error = value['error'];
  if (!isRecord(error)) return undefined;
  const { code, exit, message } = error;
  if (typeof code !== 'string' || typeof exit !== 'number' || typeof message !== 'string') {
    return undefined;
  }
  // Like a result, a refusal is not validated, because the daemon and the client come from one
  // package.
  const refusal = isRecord(error['refusal']) ? (error['refusal'] as Refusal) : undefined;
  return { id, error: { code, exit, message, ...(refusal && { refusal }) } };
}

/**
 * Converts the error in a reply back into a `ControlError`. An unknown code, such as one from a
 * newer daemon, becomes `internal`.
 */
export function fromReplyError(error: ReplyError): ControlError {
  const code = isErrorCode(error.code) ? error.code : 'internal';
  return new ControlError(code, error.message, error.refusal);
}

export function toReplyError({ code, message, refusal }: ControlError): ReplyError {
  return { code, exit: ERROR_EXIT[code], message, ...(refusal && { refusal }) };
}

export function encodeLine(message: unknown): string {
  return `${JSON.stringify(message)}\n`;
}

/**
 * Parses JSON, and returns undefined if the text is invalid. The result is unambiguous, because
 * JSON cannot represent undefined.
 */
export function parseJson(text: string): unknown {
  try {
    return JSON.parse(text);
  } catch (error) {
    if (!(error instanceof SyntaxError)) throw error;
    return undefined;
  }
}

function isRecord(value: unknown): value is Record<string, unknown> {
  return typeof value === 'object' && value !== null;
}

/** Returns the first validation error as one line, for example `size: expected number`. */
export function formatZodError(error: z.ZodError): string {
  const issue = error.issues[0];
  if (issue === undefined) return 'invalid';
  const where = issue.path.map(String).join('.');
  const what = issue.message.replace(/^Invalid input: /, '');
  return where === '' ? what : `${where}: ${what}`;
}
