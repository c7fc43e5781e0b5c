/*
 * Helpers for tests that need root, for example to mount, to use loop devices or to switch users.
 */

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
