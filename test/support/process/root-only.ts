/*
 * Helpers for tests that need root, for example to mount, to use loop devices or to switch users.
 */

import { execFileSync } from 'node:child_process';

export const isRoot = process.getuid?.() === 0;

/**
 * Like `describe`, for tests that need root. For other users the body is replaced by one
 * placeholder test that always passes, and whose title shows that the tests did not run.
 */
export function describeAsRoot(name: string, body: () => void): void {
  describe(name, () => {
    if (isRoot) body();
    else it('was not tested because it needs root', () => expect(isRoot).toBe(false));
  });
}

/**
 * Runs a program and returns its trimmed stdout.
 * @throws Error if the program fails.
 */
export function runProgram(command: string, ...args: readonly string[]): string {
  return execFileSync(command, args, { encoding: 'utf8', stdio: 'pipe' }).trim();
}
