/** The daemon has done something that the reference model does not allow. */
export class Violation extends Error {
  override readonly name = 'Violation';
}

/** @throws Violation with `message` unless `condition` holds */
export function check(condition: boolean, message: string): asserts condition {
  if (!condition) throw new Violation(message);
}
