/*
 * Lets a `catch` handler name the errors that it expects, so that it cannot hide a bug.
 *
 * The predicates examine fields, because `instanceof` fails for errors from another JavaScript realm,
 * such as Node's own errors under Jest.
 */

/** The codes of system errors or of ControlErrors, or a predicate such as `isSystemError`. */
type Expected = readonly string[] | ((error: unknown) => boolean);

/**
 * Returns a handler for `catch` that yields `fallback` for an expected error, and throws any other error again.
 * @example const info = await stat(path).catch(fallBackOn(['ENOENT'], null));
 */
export function fallBackOn<const T>(expected: Expected, fallback: T): (error: unknown) => T {
  return (error) => {
    const isExpected =
      typeof expected === 'function'
        ? expected(error)
        : expected.includes(getErrorCode(error) ?? '');
    if (!isExpected) throw error;
    return fallback;
  };
}

/** Like `fallBackOn`, with undefined as the fallback. */
export function ignore(expected: Expected): (error: unknown) => undefined {
  return fallBackOn(expected, undefined);
}

/** Returns true for a failed system call, as opposed to a refusal or a bug in dmiod. */
export function isSystemError(error: unknown): error is { readonly syscall: unknown } {
  return getErrorField(error, 'syscall') !== undefined;
}

/**
 * Returns false for an error that only a bug can cause: a failed assertion, or a TypeError or
 * ReferenceError of the language. This is the widest class that a handler may expect. It suits a
 * best-effort operation that can fail in several layers, such as opening a leg.
 */
export function isOperationalError(error: unknown): boolean {
  // Node reports invalid input, such as an encrypted key, as a TypeError with a code.
  if (getErrorCode(error) !== undefined) return true;
  const name = getErrorField(error, 'name');
  return name !== 'AssertionError' && name !== 'TypeError' && name !== 'ReferenceError';
}

export function getErrorCode(error: unknown): string | undefined {
  const code = getErrorField(error, 'code');
  return typeof code === 'string' ? code : undefined;
}

/** Returns a field of a thrown value, or undefined. */
export function getErrorField(error: unknown, field: string): unknown {
  return typeof error === 'object' && error !== null ? Reflect.get(error, field) : undefined;
}
