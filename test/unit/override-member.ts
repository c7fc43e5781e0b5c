// Lets a unit test replace a private or read-only member of a product object.

/**
 * Replaces the member `name` of `target` with `value`. The type checker cannot follow the name of
 * a private member, so this function checks the name at run time. Otherwise a rename in the product
 * would leave the test running against the real member.
 * @throws Error if `target` has no such member.
 */
export function overrideMember(target: object, name: string, value: unknown): void {
  if (!(name in target)) throw new Error(`${target.constructor.name} has no member ${name}`);
  Object.defineProperty(target, name, { value, writable: true, configurable: true });
}
