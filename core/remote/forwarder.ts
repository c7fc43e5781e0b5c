/*
 * Passes the bios of this host's clients to the host that serves the mirror (core/handover).
 *
 * A forwarder differs from a remote leg (device.ts) in three ways:
 *
 * 1. It never gives up. When the connection is lost, unanswered bios complete with REQUEUE. Their
 *    sessions then wait as for a suspended device, and drop the requests of clients that have left.
 * 2. Every write has FUA. A client survives a power cut of the serving host, and would otherwise
 *    continue without knowing that writes in that host's cache are gone.
 * 3. It needs no fence, because the server aborts the forwarder's old connection before it admits a
 *    new one, and the server's write lock orders a resent write behind the original.
 */
import { assert } from '../base/assert.ts';
import { ERRNO } from '../base/errno.ts';
import { Pool } from '../base/pool.ts';
import { Ring } from '../base/ring.ts';
import type { Bio } from '../block/bio.ts';
import type { Loop } from '../block/loop.ts';
import { REQ_FLAG, REQ_OP } from '../block/op.ts';
import { COMMAND, COMMAND_FLAG } from '../nbd/proto.ts';
import type { LinkOwner, RemoteLink } from './link.ts';
import { RemoteRequest } from './request.ts';

/** A full link limits the number of requests long before the pool does. */
const MAX_REQUESTS = 1024;

export interface ForwardListener {
  /** Called before any bio completes with REQUEUE. New bios should wait from now on. */
  onLost(): void;
  /** Called when the transport no longer uses the connection. */
  onReleased(reason: string): void;
}

/** Sends bios over one connection at a time. */
export class Forwarder implements LinkOwner {
  /** Set when the device stops. Bios without a connection then fail instead of being restarted. */
  isClosing = false;
  /** The number of replies on all connections so far. */
  replies = 0;
  private readonly loop: Loop;
  private readonly pool = new Pool<RemoteRequest>(4, MAX_REQUESTS, () => new RemoteRequest());
  /** The bios for which the link has no room yet. */
  private readonly waiting = new Ring<Bio>(16);
  private link: RemoteLink | null = null;
  private listener: ForwardListener | null = null;
  private lossReason = '';

  constructor(loop: Loop) {
    this.loop = loop;
  }

  /** Begins to use a link whose owner is this forwarder. The previous link must have been released. */
  onConnected(link: RemoteLink, listener: ForwardListener): void {
    assert(this.link === null, 'a forwarder was connected twice');
    this.link = link;
    this.listener = listener;
  }

  get isAwaitingReply(): boolean {
    return this.link !== null && this.link.inFlight > 0;
  }

  disconnect(): void {
    this.link?.disconnect('', false);
  }

  /** Starts a valid bio. A FLUSH has nothing to do, because every completed write is durable. */
  submit(bio: Bio): void {
    const { link } = this;
    if (bio.op === REQ_OP.FLUSH) this.complete(bio, ERRNO.OK);
    else if (link === null || link.isLost) this.restart(bio);
    else if (link.isFull) this.waiting.push(bio);
    else this.send(link, bio);
  }

  onRequestCompleted(link: RemoteLink, request: RemoteRequest, errno: number): void {
    this.replies += 1;
    this.complete(this.freeRequest(request), errno);
    const next = this.waiting.shift();
    if (next !== undefined) this.send(link, next);
  }

  onLinkLost(_link: RemoteLink, reason: string): void {
    this.lossReason = reason;
    this.listener!.onLost();
    for (let bio = this.waiting.shift(); bio !== undefined; bio = this.waiting.shift())
      this.restart(bio);
  }

  onLinkReleased(link: RemoteLink): void {
    for (let request = link.reclaimRequest(); request !== null; request = link.reclaimRequest())
      this.restart(this.freeRequest(request));
    this.link = null;
    this.listener!.onReleased(this.lossReason);
  }

  private send(link: RemoteLink, bio: Bio): void {
    const request = this.pool.get()!;
    request.bio = bio;
    request.flags = COMMAND_FLAG.FUA;
    if (bio.op === REQ_OP.WRITE) request.type = COMMAND.WRITE;
    else if (bio.op === REQ_OP.DISCARD) request.type = COMMAND.TRIM;
    else if (bio.op === REQ_OP.WRITE_ZEROES) {
      request.type = COMMAND.WRITE_ZEROES;
      if ((bio.flags & REQ_FLAG.NOUNMAP) !== 0) request.flags |= COMMAND_FLAG.NO_HOLE;
    } else {
      request.type = COMMAND.READ;
      request.flags = 0;
    }
    link.start(request);
  }

  private freeRequest(request: RemoteRequest): Bio {
    const bio = request.bio!;
    request.bio = null;
    this.pool.put(request);
    return bio;
  }

  private restart(bio: Bio): void {
    this.complete(bio, this.isClosing ? ERRNO.SHUTTING_DOWN : ERRNO.REQUEUE);
  }

  private complete(bio: Bio, errno: number): void {
    bio.error = errno;
    this.loop.defer(bio);
  }
}
