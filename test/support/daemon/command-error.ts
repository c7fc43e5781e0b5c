// Assertions on the typed errors that `dmio --json` prints, for tests that run the daemon inside
// the test process (in-process.ts). Prefer these to matching a message, unless the wording is the
// subject of the test.
import { ERROR_EXIT, type ErrorCode } from '../../../core/control/error.ts';
import type { Refusal } from '../../../core/control/refusal.ts';
import { dmio } from './in-process.ts';

export interface ExpectedError {
  readonly code: ErrorCode;
  /**
   * The machine-readable reason for which the daemon refused the command, which is more specific
   * than `code`. Fields that are omitted are not compared.
   */
  readonly refusal?: Partial<Refusal>;
  /** A pattern for the error message, to check details that `code` and `refusal` do not carry. */
  readonly message?: RegExp;
}

/**
 * Runs a `dmio` command with `--json`. Checks that the command fails with the expected error, a
 * one-line message and the exit code that belongs to that error, and that it prints nothing on
 * stdout. `line` is split into arguments at spaces, and `extraArgs` are passed unchanged.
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
