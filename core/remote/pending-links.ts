import type { LinkVerifier } from './link-verifier.ts';

/**
 * The connections of a device that are not used yet, by slot. Where writes may be cached, one that comes
 * beside others is held, until an elder has answered a FLUSH sent since: who answers there now has kept
 * what it held, and the new one leads to the same.
 */
export class PendingLinks {
  private readonly verifiers: (LinkVerifier | null)[];

  constructor(slots: number) {
    this.verifiers = new Array<LinkVerifier | null>(slots).fill(null);
  }

  /** Null: the slot has none, or one in use. */
  at(slot: number): LinkVerifier | null {
    return this.verifiers[slot] ?? null;
  }

  set(slot: number, verifier: LinkVerifier | null): void {
    this.verifiers[slot] = verifier;
  }

  /** One is looked at, and will be in use before any that is held. */
  get isAnyVerifying(): boolean {
    for (const verifier of this.verifiers) if (verifier?.isWaitingForFlush === false) return true;
    return false;
  }

  /** A FLUSH goes out on an elder link: its answer is good for all that are here. */
  markCoveredByFlush(): void {
    for (const verifier of this.verifiers) if (verifier !== null) verifier.isCoveredByFlush = true;
  }

  /** Takes a held link that an answer covers or, where no elder is left, any; null: there is none. */
  release(hasEstablishedLink: boolean): LinkVerifier | null {
    for (const verifier of this.verifiers) {
      if (
        verifier?.isWaitingForFlush !== true ||
        (hasEstablishedLink && !verifier.isCoveredByFlush)
      )
        continue;
      verifier.isWaitingForFlush = false;
      return verifier;
    }
    return null;
  }

  get isAnyWaitingForFlush(): boolean {
    for (const verifier of this.verifiers) if (verifier?.isWaitingForFlush === true) return true;
    return false;
  }

  disconnectAll(reason: string): void {
    for (const verifier of this.verifiers) verifier?.link.disconnect(reason, false);
  }

  /** What they were asked for has not come in time. */
  onTimeout(): void {
    for (const verifier of this.verifiers) verifier?.onTimeout();
  }
}
