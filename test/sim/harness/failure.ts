// The error that ends a simulator run when a check fails.

/**
 * A failed check. `checker` names the check, usually by an invariant number from
 * core/mirror/invariants.md.
 */
export class SimFailure extends Error {
  override readonly name = 'SimFailure';
  readonly checker: string;

  constructor(checker: string, message: string) {
    super(`${checker}: ${message}`);
    this.checker = checker;
  }
}
