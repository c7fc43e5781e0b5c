import { ControlError, ERROR_EXIT, isErrorCode } from './error.ts';
import type { Refusal } from './refusal.ts';

/**
 * The daemon's side of the conversation, JSON lines as well. Written without zod: the command line
 * reads replies, and zod alone costs it 50 ms a start.
 */
export type Reply =
  | { readonly id: number; readonly result: unknown }
  /** Id null: the line that failed was not even a request. */
  | { readonly id: number | null; readonly error: ReplyError };

export interface ReplyError {
  readonly code: string;
  readonly exit: number;
  readonly message: string;
  readonly refusal?: Refusal;
}

/** A line from the daemon, read; undefined when it is no reply. */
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
  // Like a result, a refusal is trusted to have its shape, because both sides come from one package.
  const refusal = isRecord(error['refusal']) ? (error['refusal'] as Refusal) : undefined;
  return { id, error: { code, exit, message, ...(refusal && { refusal }) } };
}

/** The error of a reply, thrown again on this side. A newer daemon's unknown code becomes `internal`. */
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

/** Undefined for text that is no JSON (JSON itself has no undefined). */
export function parseJson(text: string): unknown {
  try {
    return JSON.parse(text);
  } catch {
    return undefined;
  }
}

function isRecord(value: unknown): value is Record<string, unknown> {
  return typeof value === 'object' && value !== null;
}
