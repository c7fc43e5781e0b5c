// Chooses the connection on which a remote device (device.ts, an NBD client) sends each request.

import { assert } from '../base/assert.ts';
import { COMMAND, COMMAND_FLAG } from '../nbd/proto.ts';
import type { RemoteLink } from './link.ts';
import type { RemoteRequest } from './request.ts';

/**
 * The links that can carry requests, because they have passed the check that the server still has
 * the expected data.
 *
 * An ordinary request goes to the link with the fewest requests in flight. All concurrent sync
 * requests share one link, because they succeed or fail as a group (flush-round.ts). When a link is
 * lost, the device can then tell whether that group was interrupted.
 */
export class ActiveLinks {
  count = 0;
  private readonly links: (RemoteLink | null)[];
  /** The link that carries the `syncsInFlight` unanswered sync requests. */
  private syncLink: RemoteLink | null = null;
  private syncsInFlight = 0;

  constructor(slots: number) {
    this.links = new Array<RemoteLink | null>(slots).fill(null);
  }

  at(slot: number): RemoteLink | null {
    return this.links[slot] ?? null;
  }

  add(link: RemoteLink): void {
    assert(this.links[link.slot] === null, 'a slot was connected twice');
    this.links[link.slot] = link;
    this.count += 1;
  }

  /**
   * Removes a lost link and forgets any sync requests on it. Returns false if the link was not
   * active.
   */
  remove(link: RemoteLink): boolean {
    if (this.links[link.slot] !== link) return false;
    this.links[link.slot] = null;
    this.count -= 1;
    if (this.syncLink === link) {
      this.syncLink = null;
      this.syncsInFlight = 0;
    }
    return true;
  }

  disconnectAll(reason: string): void {
    for (const link of this.links) link?.disconnect(reason, false);
  }

  /**
   * Returns the link on which to send `request`, or null if no suitable link has free capacity. A
   * sync request gets the link of the sync requests in flight. If there are none, the least busy
   * link is chosen and remembered for the sync requests that follow.
   */
  selectLink(request: RemoteRequest): RemoteLink | null {
    if (!isSyncRequest(request)) return this.leastBusy();
    if (this.syncsInFlight === 0) this.syncLink = this.leastBusy();
    return this.syncLink?.isFull === false ? this.syncLink : null;
  }

  onSent(request: RemoteRequest): void {
    if (isSyncRequest(request)) this.syncsInFlight += 1;
  }

  onReply(link: RemoteLink, request: RemoteRequest): void {
    if (link === this.syncLink && isSyncRequest(request)) this.syncsInFlight -= 1;
  }

  hasSyncsOn(link: RemoteLink): boolean {
    return link === this.syncLink && this.syncsInFlight > 0;
  }

  get isIdle(): boolean {
    for (const link of this.links) if (link !== null && link.inFlight > 0) return false;
    return true;
  }

  private leastBusy(): RemoteLink | null {
    let best: RemoteLink | null = null;
    for (let slot = 0; slot < this.links.length; slot += 1) {
      const link = this.at(slot);
      if (link === null || link.isFull) continue;
      if (best === null || link.inFlight < best.inFlight) best = link;
    }
    return best;
  }
}

export function isSyncRequest({ type, flags }: RemoteRequest): boolean {
  return type === COMMAND.FLUSH || (flags & COMMAND_FLAG.FUA) !== 0;
}
