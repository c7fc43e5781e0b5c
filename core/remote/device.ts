import { assert } from '../base/assert.ts';
import { ERRNO } from '../base/errno.ts';
import { Pool } from '../base/pool.ts';
import { Ring } from '../base/ring.ts';
import { SECTOR_SIZE } from '../base/units.ts';
import type { Bio } from '../block/bio.ts';
import { bioError, type BlockDevice, type RemoteControl } from '../block/device.ts';
import type { QueueLimits } from '../block/limits.ts';
import type { Loop } from '../block/loop.ts';
import type { ZeroQuery } from '../block/extent.ts';
import { REQ_OP } from '../block/op.ts';
import { COMMAND, COMMAND_FLAG, TRANSMISSION_FLAG } from '../nbd/proto.ts';
import { AgeList } from './age-list.ts';
import { Deadlines } from './deadlines.ts';
import { hasTransmissionFlag, toQueueLimits } from './capabilities.ts';
import type { LinkOwner, RemoteLink } from './link.ts';
import { isSyncRequest, ActiveLinks } from './active-links.ts';
import type { RemoteDeviceOptions } from './options.ts';
import { LinkVerifier, VERIFY_RESULT } from './link-verifier.ts';
import { PendingLinks } from './pending-links.ts';
import { isFlushOrFua, RemoteRequest } from './request.ts';
import { LazyReconnect } from './lazy-reconnect.ts';
import { FlushRound } from './flush-round.ts';
import { WritebackLimiter } from './writeback-limiter.ts';
import { ContentFingerprints, type SavedFingerprint } from './fingerprints.ts';

/** Of a device that is waited for, in time-outs: a server may be started again, but clients do not hang for ever. */
const MAX_DEFERRED_TIMEOUTS = 4;

/** An export of another server as a block device. */
export class RemoteDevice implements BlockDevice, RemoteControl, LinkOwner {
  readonly name: string;
  sectors: number;
  limits: QueueLimits;
  readonly loop: Loop;
  isTimeoutDeferred = false;
  private readonly options: RemoteDeviceOptions;
  private readonly hasFlush: boolean;
  /** What the server acknowledges may be lost, until it is flushed. */
  private readonly mayCache: boolean;
  private readonly pool = new Pool<RemoteRequest>(64, 65536, () => new RemoteRequest());
  private readonly requests = new AgeList();
  private readonly deadlines: Deadlines;
  /** Bios for which there was no record, and requests for which there is no room on a link. */
  private readonly waitingBios = new Ring<Bio>(64);
  private readonly queue = new Ring<RemoteRequest>(64);
  private readonly links: ActiveLinks;
  /** By slot: what a lost link left, until it is fenced. */
  private readonly parked: Ring<RemoteRequest>[] = [];
  private readonly pendingLinks: PendingLinks;
  private readonly flushRound = new FlushRound();
  private readonly writebackLimiter: WritebackLimiter;
  private readonly lazyReconnect = new LazyReconnect();
  private readonly fingerprints: ContentFingerprints;
  /** Acknowledged and perhaps only cached by the server; and of those, flushed since. */
  private ackedWrites = 0;
  private flushedWrites = 0;
  private isInternalFlushPending = false;
  /** Not connected yet. What an earlier daemon has written there, and we rely on, may be cached. */
  private isNeverConnected = true;
  /** Lost links of which something may still take effect. */
  private unfencedLinks = 0;
  /** Given up: every bio ends with an error. */
  private failed = false;
  /** Acknowledged writes may be lost, and no FLUSH has failed for it yet. */
  private hasUnreportedLoss = false;
  /** The same, but whoever wrote them is gone: only a FLUSH fails for it, reads go on. */
  private mustFailNextFlush = false;
  private isServerRejected = false;
  /** Of what ends because the device is dead. */
  private failureErrno: number = ERRNO.ENOTCONN;
  private failureReason = '';

  constructor(options: RemoteDeviceOptions) {
    const { serverInfo, links, clock, timeoutMs } = options;
    this.options = options;
    this.name = options.name;
    this.loop = options.loop;
    this.sectors = serverInfo.sizeBytes / SECTOR_SIZE;
    this.limits = toQueueLimits(serverInfo, options.readOnly);
    this.hasFlush = hasTransmissionFlag(serverInfo, TRANSMISSION_FLAG.SEND_FLUSH);
    this.mayCache = this.hasFlush && !options.readOnly;
    this.ackedWrites = this.mayCache ? 1 : 0;
    this.deadlines = new Deadlines(this.requests, clock, timeoutMs, () => this.onOverdue());
    this.links = new ActiveLinks(links);
    this.writebackLimiter = new WritebackLimiter(options);
    this.pendingLinks = new PendingLinks(links);
    const blockSectors = this.limits.logicalBlockSize / SECTOR_SIZE;
    this.fingerprints = new ContentFingerprints(blockSectors, options.savedFingerprints ?? []);
    for (let slot = 0; slot < links; slot += 1) this.parked.push(new Ring<RemoteRequest>(16));
  }

  get remote(): RemoteControl {
    return this;
  }

  /** Bios that have not ended. */
  get inFlight(): number {
    return this.requests.length + this.waitingBios.length;
  }

  /** Nobody has it any more, and only its own requests are in flight: they end, its links are let go of. */
  close(): void {
    this.failed = true;
    this.abortAll('closed');
    this.deadlines.stop();
  }

  /** It answers everything with an error, until its server is back. */
  get isFailed(): boolean {
    return this.failed;
  }

  /** Why it cannot answer now; null: it can, as far as is known. */
  get unavailableReason(): string | null {
    if (this.failed) return this.failureReason;
    return this.hasEstablishedLink || this.isNeverConnected
      ? null
      : 'not connected to the remote server';
  }

  /** A server has shown that it is another one, or has not kept what it promised to. */
  get isStale(): boolean {
    return this.failureErrno === ERRNO.ESTALE;
  }

  /** The slot's connection is not used yet: its server shows what it holds. */
  isVerifying(slot: number): boolean {
    return this.pendingLinks.at(slot) !== null;
  }

  /** What the export must hold, for a device that is to take this one's place. Nothing is in flight. */
  exportFingerprints(): readonly SavedFingerprint[] {
    return this.fingerprints.save(this.flushedWrites);
  }

  submit(bio: Bio): void {
    bio.error = bioError(this, bio);
    if (bio.error !== 0 || (bio.sectors === 0 && bio.op !== REQ_OP.FLUSH)) this.loop.defer(bio);
    else if (this.failed || (this.mustFailNextFlush && isFlushOrFua(bio))) this.failBio(bio);
    else if (bio.op === REQ_OP.FLUSH && !this.hasFlush) this.loop.defer(bio);
    else this.startBio(bio);
  }

  /** BLOCK_STATUS. A server without it, or one that is gone, is taken to hold data. */
  queryZeroes(query: ZeroQuery): void {
    query.count = 0;
    const canAnswer = (this.options.serverInfo.allocationId ?? null) !== null && !this.failed;
    const request = canAnswer ? this.pool.get() : undefined;
    if (request === undefined) {
      this.loop.defer(query);
      return;
    }
    request.query = query;
    this.startRequest(request);
  }

  private startBio(bio: Bio): void {
    const request = this.pool.get();
    if (request === undefined) {
      this.waitingBios.push(bio);
      return;
    }
    request.bio = bio;
    this.startRequest(request);
  }

  private startRequest(request: RemoteRequest): void {
    this.trackRequest(request);
    this.send(request);
  }

  private trackRequest(request: RemoteRequest): void {
    request.prepare(this.options.serverInfo);
    request.wasSubmitted = false;
    request.hadOverlap = false;
    this.deadlines.add(request);
  }

  /** To the link with the least to do; into the queue when there is none. */
  private send(request: RemoteRequest): void {
    const link = this.queue.length === 0 ? this.links.selectLink(request) : null;
    if (link === null) this.queue.push(request);
    else this.sendOn(link, request);
  }

  private sendOn(link: RemoteLink, request: RemoteRequest): void {
    if (
      this.flushRound.tryDefer(request) ||
      this.writebackLimiter.tryDefer(request, this.isInternalFlushPending)
    )
      return;
    if (request.type === COMMAND.FLUSH) {
      this.writebackLimiter.onFlushSent(request.bio === null);
      request.coveredWrites = this.ackedWrites;
      this.fingerprints.onFlushSent();
      if (request.bio === null) this.pendingLinks.markCoveredByFlush();
    } else if (request.isMutation && !request.wasSubmitted) {
      request.wasSubmitted = true;
      this.fingerprints.onWriteStarted(request, this.requests.oldest);
    }
    this.links.onSent(request);
    link.start(request);
  }

  private drainQueue(): void {
    for (let request = this.queue.peek(); request !== undefined; request = this.queue.peek()) {
      const link = this.failed ? null : this.links.selectLink(request);
      if (link === null) return;
      this.queue.shift();
      this.sendOn(link, request);
    }
  }

  onRequestCompleted(link: RemoteLink, request: RemoteRequest, errno: number): void {
    if (request.verifySlot >= 0) {
      this.onVerifyRead(this.pendingLinks.at(link.slot)!, request, errno);
      return;
    }
    if (request.isTooLong(this.options.serverInfo, errno)) {
      this.limits = toQueueLimits(this.options.serverInfo, this.options.readOnly, false);
      errno = ERRNO.EOPNOTSUPP;
    }
    this.links.onReply(link, request);
    const wasSync = isSyncRequest(request);
    const hasConcurrentSyncs = wasSync && this.links.hasSyncsOn(link);
    if (hasConcurrentSyncs && errno === 0) this.flushRound.addSucceeded(request);
    else this.onReply(request, errno);
    // What a server has not even tried says nothing of others.
    const roundErrno = errno === ERRNO.EOPNOTSUPP ? 0 : errno;
    if (wasSync && (roundErrno !== 0 || !hasConcurrentSyncs)) this.finishFlushRound(roundErrno);
    if (this.queue.length > 0) this.drainQueue();
  }

  private finishFlushRound(errno: number): void {
    const { flushRound } = this;
    for (
      let request = flushRound.takeSucceeded();
      request !== undefined;
      request = flushRound.takeSucceeded()
    ) {
      this.onReply(request, errno);
    }
    flushRound.releaseWaiting(this.queue);
  }

  private onReply(request: RemoteRequest, errno: number): void {
    if (errno === 0) {
      if (request.type === COMMAND.FLUSH) {
        if (request.coveredWrites > this.flushedWrites) this.flushedWrites = request.coveredWrites;
        this.fingerprints.onFlushCompleted(this.flushedWrites);
      } else if (request.isMutation) {
        const isDurable = !this.hasFlush || (request.flags & COMMAND_FLAG.FUA) !== 0;
        if (!isDurable) this.ackedWrites += 1;
        this.fingerprints.onWriteCompleted(request, this.ackedWrites, isDurable);
        if (!isDurable && this.writebackLimiter.add(request)) this.sendInternalFlush();
      }
      if (request.needsFlush) {
        request.needsFlush = false;
        request.type = COMMAND.FLUSH;
        request.flags = 0;
        this.send(request);
        return;
      }
    } else if (request.type === COMMAND.FLUSH || (request.flags & COMMAND_FLAG.FUA) !== 0) {
      this.fingerprints.onFlushFailed(this.flushedWrites);
    }
    this.completeRequest(request, errno);
  }

  private completeRequest(request: RemoteRequest, errno: number): void {
    const { bio, query } = request;
    if (errno !== 0 && request.isMutation && request.wasSubmitted)
      this.fingerprints.onWriteFailed(bio!);
    this.freeRequest(request);
    if (query !== null) {
      if (errno !== 0) query.count = 0;
      this.loop.defer(query);
    } else if (bio === null) this.onInternalFlushDone(errno);
    else {
      bio.error = errno;
      this.loop.defer(bio);
    }
    if (this.waitingBios.length > 0 && !this.failed) this.startBio(this.waitingBios.shift()!);
  }

  private failBio(bio: Bio): void {
    bio.error = this.failureErrno;
    this.loop.defer(bio);
    this.markLossReported(bio);
    this.tryRecover();
    if (this.unfencedLinks === 0)
      this.lazyReconnect.end(this.isServerRejected ? null : this.options.connector);
  }

  /** The host has a link for the slot; its transport is attached. It is used when it has been looked at. */
  onConnected(link: RemoteLink): void {
    assert(!this.isVerifying(link.slot), 'a slot was connected twice');
    // eslint-disable-next-line no-restricted-syntax -- once a connection
    const verifier = new LinkVerifier(link, this.fingerprints, this.sectors);
    verifier.isWaitingForFlush = this.mayCache && !this.failed && this.hasEstablishedLink;
    this.pendingLinks.set(link.slot, verifier);
    if (verifier.isWaitingForFlush || (this.isNeverConnected && this.hasUnflushedWrites))
      this.sendInternalFlush();
    this.isNeverConnected = false;
    if (!verifier.isWaitingForFlush) this.verifyNext(verifier);
  }

  /** There is a link in use, or one that will be before any that is held. */
  private get hasEstablishedLink(): boolean {
    return this.links.count > 0 || this.pendingLinks.isAnyVerifying;
  }

  private releaseWaitingLinks(): void {
    for (;;) {
      const verifier = this.pendingLinks.release(this.hasEstablishedLink);
      if (verifier === null) break;
      this.verifyNext(verifier);
    }
    if (this.pendingLinks.isAnyWaitingForFlush) this.sendInternalFlush();
  }

  /** Asks the server of a new connection for the next thing that it must hold. */
  private verifyNext(verifier: LinkVerifier): void {
    const { link } = verifier;
    if (!verifier.prepareNextRead(this.flushedWrites)) {
      // All that is known of a small export may be being written: then nobody can tell who this is.
      if (!verifier.isInconclusive || this.failed || this.links.count > 0)
        this.activateLink(verifier);
      else
        this.failDevice(
          'cannot verify the server after reconnecting, because no flushed data is known to compare',
        );
      return;
    }
    const request = this.pool.get();
    if (request === undefined) {
      link.disconnect('out of request slots while verifying the data on the server', false);
      return;
    }
    request.bio = verifier.bio;
    request.verifySlot = link.slot;
    this.trackRequest(request);
    link.start(request);
  }

  private onVerifyRead(verifier: LinkVerifier, request: RemoteRequest, errno: number): void {
    this.freeRequest(request);
    if (verifier.checkRead(errno, this.ackedWrites) === VERIFY_RESULT.MISMATCH)
      this.onContentMismatch();
    else this.verifyNext(verifier);
  }

  private freeRequest(request: RemoteRequest): void {
    this.requests.remove(request);
    request.bio = null;
    request.query = null;
    request.verifySlot = -1;
    this.pool.put(request);
  }

  private activateLink(verifier: LinkVerifier): void {
    const { link } = verifier;
    this.fingerprints.hasSamples = true;
    this.pendingLinks.set(link.slot, null);
    this.links.add(link);
    this.tryRecover();
    this.drainQueue();
  }

  /** What is there is not what our server must hold. Final: nothing there is to be believed. */
  private onContentMismatch(): void {
    const what = 'data that it acknowledged as flushed (the server or its contents were replaced)';
    if (this.failed) this.options.logger.logFailed(`the export no longer has ${what}`, false);
    this.rejectServer(`the export no longer has ${what}`, true);
    this.abortAll('refused');
  }

  /** Another server answers where ours was. Final. `isCut`: its export is shorter, and what it lost never returns. */
  rejectServer(reason: string, isTruncated: boolean): void {
    this.isServerRejected = true;
    if (isTruncated) this.failureErrno = ERRNO.ESTALE;
    this.failDevice(reason);
  }

  onLinkLost(link: RemoteLink, reason: string): void {
    // Its answer may have been that what the server held is gone.
    const hasUnansweredSync = this.links.hasSyncsOn(link);
    if (!this.links.remove(link)) this.pendingLinks.set(link.slot, null);
    this.unfencedLinks += 1;
    if (hasUnansweredSync) this.flushRound.interrupt(link.slot, this.parked[link.slot]!);
    if (this.failed) return;
    this.options.logger.logLinkLost(reason);
    if (this.links.count > 0 && !hasUnansweredSync) return;
    if (this.hasUnflushedWrites || !this.links.isIdle) this.failDevice(reason);
    else if (this.links.count === 0) this.releaseWaitingLinks();
    else this.drainQueue();
  }

  onLinkReleased(link: RemoteLink): void {
    for (let request = link.reclaimRequest(); request !== null; request = link.reclaimRequest()) {
      if (request.verifySlot >= 0) this.freeRequest(request);
      else if (this.failed) this.failUnanswered(request);
      else this.parked[link.slot]!.push(request);
    }
    this.options.connector.fence(link);
  }

  /** Nothing of the slot's last link can take effect any more: what it left is sent again. */
  onFenced(slot: number): void {
    this.unfencedLinks -= 1;
    const parked = this.parked[slot]!;
    for (let request = parked.shift(); request !== undefined; request = parked.shift()) {
      request.prepare(this.options.serverInfo);
      this.queue.push(request);
    }
    this.flushRound.onFenced(slot, this.queue);
    if (!this.lazyReconnect.tryDefer(slot) && !this.isServerRejected)
      this.options.connector.connect(slot);
    this.tryRecover();
    this.drainQueue();
  }

  /** Acknowledged writes that the server may hold in memory only. */
  private get hasUnflushedWrites(): boolean {
    return this.ackedWrites > this.flushedWrites;
  }

  /**
   * By a flush: that a link which was there before still leads to a server that runs, so that a new one leads
   * to the same; at the first connection, that what was there before us is kept; now and then, that writes are.
   */
  private sendInternalFlush(): void {
    if (this.isInternalFlushPending) return;
    const request = this.pool.get();
    if (request === undefined) {
      this.failDevice('out of request slots while flushing earlier writes');
      return;
    }
    this.isInternalFlushPending = true;
    this.startRequest(request);
  }

  private onInternalFlushDone(errno: number): void {
    this.isInternalFlushPending = false;
    this.writebackLimiter.onFlushCompleted(this.queue);
    if (this.failed) return;
    // An answer is an answer: an elder's server runs. What else an error says is about what was written before.
    if (errno === 0 || (!this.hasUnflushedWrites && this.links.isIdle)) this.releaseWaitingLinks();
    else this.failDevice('a flush failed, so the server may have lost cached writes');
  }

  /** Ends everything, and whatever comes. */
  private failDevice(reason: string): void {
    this.failureReason = reason;
    if (this.failed) return;
    this.failed = true;
    this.hasUnreportedLoss = this.hasUnflushedWrites;
    this.fingerprints.onDeviceFailed(this.flushedWrites);
    this.options.logger.logFailed(reason, this.hasUnreportedLoss);
    this.abortAll('the remote leg was abandoned');
  }

  /** Now, or as soon as its memory is free. */
  private abortAll(reason: string): void {
    this.links.disconnectAll(reason);
    this.pendingLinks.disconnectAll(reason);
    for (let slot = 0; slot < this.parked.length; slot += 1) this.parked[slot]!.moveTo(this.queue);
    this.flushRound.releaseWaiting(this.queue);
    this.writebackLimiter.releaseDeferred(this.queue);
    for (let request = this.queue.shift(); request !== undefined; request = this.queue.shift()) {
      this.failUnanswered(request);
    }
    for (let bio = this.waitingBios.shift(); bio !== undefined; bio = this.waitingBios.shift()) {
      this.failBio(bio);
    }
  }

  /** New connections in place of all: they are told how long the export is now. False: not yet, it is at work. */
  tryReconnect(): boolean {
    if (this.failed || this.requests.length > 0) return this.failed;
    if (this.hasUnflushedWrites) this.sendInternalFlush();
    else this.abortAll('reconnecting to read the new size of the export');
    return !this.hasUnflushedWrites;
  }

  private failUnanswered(request: RemoteRequest): void {
    if (request.bio !== null) this.markLossReported(request.bio);
    this.completeRequest(request, request.isOverdue ? ERRNO.ETIMEDOUT : this.failureErrno);
  }

  /** This bio ends with an error. A failed FLUSH says that nothing since the last one is safe. */
  private markLossReported(bio: Bio): void {
    if (!isFlushOrFua(bio)) return;
    this.hasUnreportedLoss = false;
    this.mustFailNextFlush = false;
  }

  /** Whoever wrote here is gone. Who comes now may read what is there; the next FLUSH fails all the same. */
  onWritersGone(): void {
    if (!this.hasUnreportedLoss) return;
    this.hasUnreportedLoss = false;
    this.mustFailNextFlush = true;
    this.tryRecover();
  }

  /** Its server is back, nothing old can take effect, and nobody relies on what may be lost. */
  private tryRecover(): void {
    if (!this.failed || this.hasUnreportedLoss || this.isServerRejected) return;
    if (this.links.count === 0 || this.unfencedLinks > 0 || this.requests.length > 0) return;
    this.failed = false;
    this.ackedWrites = 0;
    this.flushedWrites = 0;
    this.options.logger.logRecovered();
  }

  abort(reason: string): void {
    for (let request = this.requests.oldest; request !== null; request = request.younger)
      request.isOverdue = true;
    this.failDevice(reason);
  }

  /** Some requests are overdue. */
  private onOverdue(): void {
    const reason = `no response within ${this.options.timeoutMs} ms`;
    const isPastHardLimit = this.deadlines.isAnyOlderThan(MAX_DEFERRED_TIMEOUTS);
    if (this.isTimeoutDeferred && !this.failed && !isPastHardLimit) {
      this.dropOverdueVerifier(reason);
      return;
    }
    this.pendingLinks.onTimeout();
    // Of a dead device only a connection that is looked at can be late: the next one waits until it is asked for.
    if (this.failed) this.lazyReconnect.begin();
    else this.failDevice(reason);
    this.pendingLinks.disconnectAll(reason);
  }

  /** A new connection that does not show what its server holds makes room for the next. */
  private dropOverdueVerifier(reason: string): void {
    for (
      let request = this.requests.oldest;
      request?.isOverdue === true;
      request = request.younger
    ) {
      const verifier = request.verifySlot < 0 ? null : this.pendingLinks.at(request.verifySlot);
      if (verifier === null) continue;
      verifier.onTimeout();
      verifier.link.disconnect(reason, false);
      return;
    }
  }
}
