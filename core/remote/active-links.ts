import { assert } from '../base/assert.ts';
import { COMMAND, COMMAND_FLAG } from '../nbd/proto.ts';
import type { RemoteLink } from './link.ts';
import type { RemoteRequest } from './request.ts';

/**
 * The connections in use, by slot. A request goes where the least is under way; but all FLUSHes and all
 * with FUA go over one connection: when it is lost, it is known whether one of them has no answer (flush-round.ts).
 */
export class Links {
  /** How many there are. */
  up = 0;
  private readonly links: (RemoteLink | null)[];
  private syncLink: RemoteLink | null = null;
  private syncs = 0;

  constructor(slots: number) {
    this.links = new Array<RemoteLink | null>(slots).fill(null);
  }

  at(slot: number): RemoteLink | null {
    return this.links[slot] ?? null;
  }

  add(link: RemoteLink): void {
    assert(this.links[link.slot] === null, 'a slot was connected twice');
    this.links[link.slot] = link;
    this.up += 1;
  }

  /** False: it was not in use. */
  remove(link: RemoteLink): boolean {
    if (this.links[link.slot] !== link) return false;
    this.links[link.slot] = null;
    this.up -= 1;
    if (this.syncLink === link) {
      this.syncLink = null;
      this.syncs = 0;
    }
    return true;
  }

  lose(why: string): void {
    for (const link of this.links) link?.lose(why, false);
  }

  /** Where the request can go now; null: nowhere. */
  for(request: RemoteRequest): RemoteLink | null {
    if (!isSync(request)) return this.leastBusy();
    if (this.syncs === 0) this.syncLink = this.leastBusy();
    return this.syncLink?.isFull === false ? this.syncLink : null;
  }

  sent(request: RemoteRequest): void {
    if (isSync(request)) this.syncs += 1;
  }

  answered(link: RemoteLink, request: RemoteRequest): void {
    if (link === this.syncLink && isSync(request)) this.syncs -= 1;
  }

  /** A FLUSH, or a FUA, has no answer yet there. */
  hasSyncsOn(link: RemoteLink): boolean {
    return link === this.syncLink && this.syncs > 0;
  }

  get isQuiet(): boolean {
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

export function isSync({ type, flags }: RemoteRequest): boolean {
  return type === COMMAND.FLUSH || (flags & COMMAND_FLAG.FUA) !== 0;
}
