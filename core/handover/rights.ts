/*
 * The rules for the right to write to a volume. README.md explains how they work together.
 *
 * The serving host keeps a list of the forwarders whose clients may write. A forwarder's own word
 * never puts it on that list. Suppose that B has a guest, hangs, and is declared lost, so that A
 * deletes B from the list. When B wakes up, it reports that it has writers. Those can only be clients
 * whose right has ended, so B gets no new right until all of them have left.
 */

/** What the serving host knows about a client or a forwarder that wants to write. */
export interface Applicant {
  /** True if the applicant is on the list of writers. */
  readonly isListed: boolean;
  /** True for a forwarder that reports clients which have already had write access. */
  readonly hasWriters: boolean;
  /** True if the volume is exclusive, has another writer, and admits no second one for a migration. */
  readonly hasRival: boolean;
}

/**
 * Returns the access that the serving host gives. `revoked` means read-only access for as long as the
 * forwarder has its present writers. A revoked host must not receive the volume in a move either.
 */
export function decideAccess({
  isListed,
  hasWriters,
  hasRival,
}: Applicant): 'write' | 'read' | 'revoked' {
  if (isListed) return 'write';
  if (hasWriters) return 'revoked';
  return hasRival ? 'read' : 'write';
}

export interface ForwarderFacts {
  /** The access on the connection to the serving host, or null if there is no connection. */
  readonly link: 'write' | 'read' | null;
  readonly hasWriters: boolean;
  readonly isRevoked: boolean;
  /** True if a writer has left since the serving host last confirmed that the forwarder has no right. */
  readonly hasWriterLeft: boolean;
}

/**
 * Returns true if the forwarder must return its right before it admits another client. Suppose that a
 * guest migrates from B to A. B is still on the list, and a new client there would be a second writer.
 */
export function isRightSpent({ hasWriterLeft, hasWriters }: ForwarderFacts): boolean {
  return hasWriterLeft && !hasWriters;
}

/**
 * Returns the access that a forwarder can pass on to a new client, or `ask` if that client must wait
 * for the serving host. A forwarder with writers need not ask, because it cannot get a second right.
 */
export function decideLocalAccess(facts: ForwarderFacts): 'write' | 'read' | 'ask' {
  const { link, hasWriters, isRevoked } = facts;
  if (isRightSpent(facts)) return 'ask';
  if (link !== null) return link;
  if (!hasWriters) return 'ask';
  return isRevoked ? 'read' : 'write';
}

/**
 * Returns true if a forwarder's report that it has no clients ends its right. The serving host changes
 * `current` whenever a forwarder connects, because a delayed report must not end a later right.
 * @param reported the value that the forwarder has last seen, or undefined to end the right unconditionally
 */
export function mayRelease(current: string, reported: string | undefined): boolean {
  return reported === undefined || reported === current;
}
