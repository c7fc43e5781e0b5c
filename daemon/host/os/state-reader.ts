/**
 * Reads the files and directories that safety depends on, such as owner files and device records.
 * Only ENOENT means that a file is absent. Treating any other failure as absence would silently turn
 * off the protection that the file provides, such as the fencing of an export.
 */
import { readFileSync, renameSync, rmSync, statSync, writeFileSync } from 'node:fs';
import type * as z from 'zod';

import { ControlError } from '../../../core/control/error.ts';
import { checkFormat, isUnsupported, unknownFormatError } from '../../../core/control/formats.ts';
import { formatZodError, parseJson } from '../../../core/control/reply.ts';
import { describeError, getErrorCode } from './system-error.ts';
import { uptime } from 'node:os';

/** A file or directory, and the words for the error message. */
export interface StatePath {
  readonly path: string;
  /** What the file is, such as "owner file". */
  readonly kind: string;
  /** One sentence that tells the operator what to do if the file cannot be read. */
  readonly remedy: string;
}

/**
 * Returns the result of `read`, or null if the path does not exist.
 * @param read reads and validates the content, and throws if the content is invalid
 * @throws ControlError with code `io` or `unsupported` that names the path
 */
export function readState<T>(
  { path, kind, remedy }: StatePath,
  read: (path: string) => T,
): T | null {
  try {
    return read(path);
  } catch (error) {
    if (getErrorCode(error) === 'ENOENT') return null;
    const message = `cannot read ${kind} ${path}: ${describeError(error)}`;
    if (isUnsupported(error)) throw new ControlError('unsupported', message);
    throw new ControlError('io', `${message}. ${remedy}`);
  }
}

/** Returns the content of a JSON file, or null if there is no such file. @throws as `readState` */
export function readStateJson<T>(file: StatePath, schema: z.ZodType<T>): T | null {
  return readState(file, (path) => parseStateJson(readFileSync(path, 'utf8'), schema));
}

/**
 * Returns the validated content of `text`.
 * @throws ControlError with code `unsupported` if the text has another `format`, or if its only fault is a key
 *   that a strict schema does not know; otherwise an error that says what is invalid
 */
export function parseStateJson<T>(text: string, schema: z.ZodType<T>, format = 1): T {
  const value = parseJson(text);
  checkFormat('the file', value, format);
  const parsed = schema.safeParse(value);
  if (parsed.success) return parsed.data;
  const { issues } = parsed.error;
  if (issues.every((issue) => issue.code === 'unrecognized_keys'))
    throw unknownFormatError('the file', `the key "${issues[0]?.keys[0]}"`);
  throw new Error(value === undefined ? 'not valid JSON' : formatZodError(parsed.error));
}

// Reads and writes small JSON files that pass state to the next daemon process within the same
// boot. The files are not synced, because their content is meaningless after a reboot.

/**
 * Replaces the file atomically, or deletes the file if `content` is null.
 * @throws Node's system error if the file cannot be written or deleted.
 */
export function writeVolatileJson(path: string, content: object | null): void {
  if (content === null) {
    rmSync(path, { force: true });
    return;
  }
  writeFileSync(`${path}.new`, `${JSON.stringify(content)}\n`, { mode: 0o600 });
  renameSync(`${path}.new`, path);
}

/**
 * Returns the file's content, or null if there is no such file. An invalid file from before this
 * boot counts as absent too, because a power cut can truncate a file that was not synced.
 * @throws as `readState`
 */
export function readVolatileJson<T>(
  file: StatePath,
  schema: z.ZodType<T>,
  read = (path: string): Buffer => readFileSync(path),
): T | null {
  return readState(file, (path) => {
    const text = read(path).toString();
    try {
      return parseStateJson(text, schema);
    } catch (error) {
      if (statSync(path).mtimeMs < Date.now() - uptime() * 1000) return null;
      throw error;
    }
  });
}
