// Assertions on the typed errors that `dmio --json` prints, for tests that use the in-process daemon.
// Prefer these to matching a message, unless the wording is the subject of the test.
import { ERROR_EXIT, type ErrorCode } from '../../../core/control/error.ts';
import type { Refusal } from '../../../core/control/refusal.ts';
import { dmio } from './in-process.ts';

export interface ExpectedError {
  readonly code: ErrorCode;
  /** Fields that are omitted are not compared. */
  readonly refusal?: Partial<Refusal>;
  /** For details that the codes do not carry. */
  readonly message?: RegExp;
}

/**
 * Runs a command with `--json`. Checks that the command fails with the expected error, a one-line
 * message and the exit code that belongs to that error, and that it prints nothing on stdout.
 */
export async function expectError(
  { message = /./, ...expected }: ExpectedError,
  ...[line = '', ...extraArgs]: readonly string[]
): Promise<void> {
  const { code, stdout, stderr } = await dmio(`--json ${line}`, ...extraArgs);
  expect({ code, stdout }).toEqual({ code: ERROR_EXIT[expected.code], stdout: '' });
  const { error } = JSON.parse(stderr) as { error: { message: string } };
  expect(error).toMatchObject({ ...expected, exit: code });
  expect(error.message).toMatch(message);
  expect(error.message).not.toContain('\n');
}
