import type { LinkCheck } from './link-verifier.ts';

/**
 * The connections of a device that are not used yet, by slot. Where writes may be cached, one that comes
 * beside others is held, until an elder has answered a FLUSH sent since: who answers there now has kept
 * what it held, and the new one leads to the same.
 */
export class NewLinks {
  private readonly checks: (LinkCheck | null)[];

  constructor(slots: number) {
    this.checks = new Array<LinkCheck | null>(slots).fill(null);
  }

  /** Null: the slot has none, or one in use. */
  at(slot: number): LinkCheck | null {
    return this.checks[slot] ?? null;
  }

  set(slot: number, check: LinkCheck | null): void {
    this.checks[slot] = check;
  }

  /** One is looked at, and will be in use before any that is held. */
  get isLooking(): boolean {
    for (const check of this.checks) if (check?.isHeld === false) return true;
    return false;
  }

  /** A FLUSH goes out on an elder link: its answer is good for all that are here. */
  cover(): void {
    for (const check of this.checks) if (check !== null) check.isCovered = true;
  }

  /** Takes a held link that an answer covers or, where no elder is left, any; null: there is none. */
  release(hasElder: boolean): LinkCheck | null {
    for (const check of this.checks) {
      if (check?.isHeld !== true || (hasElder && !check.isCovered)) continue;
      check.isHeld = false;
      return check;
    }
    return null;
  }

  get isAnyHeld(): boolean {
    for (const check of this.checks) if (check?.isHeld === true) return true;
    return false;
  }

  lose(why: string): void {
    for (const check of this.checks) check?.link.lose(why, false);
  }

  /** What they were asked for has not come in time. */
  late(): void {
    for (const check of this.checks) check?.late();
  }
}
