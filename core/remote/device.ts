/*
 * Presents an export of another NBD server as a block device, typically as a leg of a mirror. The
 * device sends bios as NBD requests over one or more connections. The device has no sockets: a
 * `RemoteConnector` opens the connections, and a transport moves their bytes.
 *
 * PROBLEM
 *
 * Losing a connection creates three risks. An unanswered request may still take effect on the
 * server, even after the client has reconnected. The server may have restarted and lost writes that
 * it had acknowledged but not flushed. And a different server or a different image may now answer
 * at the same address.
 *
 * TERMS
 *
 *     link      One NBD connection (link.ts). Its slot is its index among the device's links.
 *     fenced    A lost link is fenced once no request that was sent on it can still take effect.
 *     parked    The unanswered requests of a lost link are parked until that link is fenced.
 *     sync      A sync request is a FLUSH, or a request with the FUA flag.
 *     internal  An internal flush is a FLUSH that the device sends on its own, without a bio.
 *     active    A link is active once it has been verified (rule 3) and can carry bios.
 *     failed    A failed device completes every bio with an error, until the device recovers.
 *
 * RULES
 *
 * 1. A request is resent only after its link is fenced. Otherwise the first copy could arrive late
 *    and overwrite a newer write.
 * 2. If the last link is lost while there are unflushed writes, the device fails, because the
 *    server may have lost those writes. The last leg of a mirror first waits until the server is
 *    back, and continues if the write verifier is unchanged (write-verifiers.ts).
 * 3. A new link is verified before use: the device reads some sectors whose contents it knows,
 *    and permanently rejects a server that returns different data. The device keeps hashes of
 *    those sectors, called fingerprints (fingerprints.ts).
 * 4. If the server caches writes, a link that joins existing links first waits for a FLUSH on one
 *    of those links, which shows that the server has not restarted (link-verifier.ts).
 * 5. Concurrent sync requests succeed only as a group (flush-round.ts).
 * 6. A device that may have lost writes recovers only after it has failed a FLUSH or FUA bio, or
 *    after every client that wrote to the device has disconnected. A client therefore gets an
 *    error before it can read old data in place of its own writes.
 *
 * For example, the server acknowledges a write and then loses power. The device fails (rule 2), and
 * keeps failing bios even after a new link has been verified. The next FLUSH fails, which tells the
 * caller that its unflushed writes may be lost, and only then does the device recover (rule 6).
 */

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
import { isDeclined, REQ_OP } from '../block/op.ts';
import { COMMAND, COMMAND_FLAG, TRANSMISSION_FLAG } from '../nbd/proto.ts';
import { Deadlines, AgeList } from './deadlines.ts';
import { hasTransmissionFlag, toQueueLimits } from './capabilities.ts';
import type { LinkOwner, RemoteLink } from './link.ts';
import { isSyncRequest, ActiveLinks } from './active-links.ts';
import type { RemoteDeviceOptions } from './options.ts';
import { LinkVerifier, VERIFY_RESULT, PendingLinks } from './link-verifier.ts';
import { isFlushOrFua, RemoteRequest } from './request.ts';
import { LazyReconnect } from './reconnect.ts';
import { FlushRound } from './flush-round.ts';
import { WritebackLimiter } from './writeback-limiter.ts';
import { ContentFingerprints, type SavedFingerprint } from './fingerprints.ts';

/**
 * The hard limit, as a multiple of the timeout, on how long a request waits while
 * `isTimeoutDeferred` is set. This leaves time for a server to restart, but keeps clients from
 * hanging forever.
 */
const MAX_DEFERRED_TIMEOUTS = 4;

/** A block device that is backed by an NBD export and survives the loss of connections. */
export class RemoteDevice implements BlockDevice, RemoteControl, LinkOwner {
  readonly name: string;
  sectors: number;
  limits: QueueLimits;
  readonly loop: Loop;
  /**
   * Set by a mirror, which decides for itself when to give up on a slow leg and then calls `abort`.
   * Overdue requests (those older than the timeout) then keep waiting, for up to
   * MAX_DEFERRED_TIMEOUTS timeouts, or for as long as `mustWait` returns true.
   */
  isTimeoutDeferred = false;
  mustWait = (): boolean => false;
  isLastLeg = (): boolean => false;
  flushErrno = 0;
  /** The write verifier under which the unflushed writes were acknowledged. */
  private writeVerifier: string | undefined;
  private readonly options: RemoteDeviceOptions;
  private readonly hasFlush: boolean;
  /** True if the server may hold acknowledged writes in a volatile cache until the next FLUSH. */
  private readonly mayCache: boolean;
  private readonly pool = new Pool<RemoteRequest>(64, 65536, () => new RemoteRequest());
  /**
   * Every outstanding request, whether it is queued, held back by `sendOn`, in flight or parked.
   */
  private readonly requests = new AgeList();
  private readonly deadlines: Deadlines;
  private readonly waitingBios = new Ring<Bio>(64);
  /** Requests that are waiting for a link with free capacity. */
  private readonly queue = new Ring<RemoteRequest>(64);
  private readonly links: ActiveLinks;
  /** For each slot, the unanswered requests of a lost link that has not been fenced yet. */
  private readonly parked: Ring<RemoteRequest>[] = [];
  private readonly pendingLinks: PendingLinks;
  private readonly flushRound = new FlushRound();
  private readonly writebackLimiter: WritebackLimiter;
  private readonly lazyReconnect = new LazyReconnect();
  private readonly fingerprints: ContentFingerprints;
  /**
   * The number of writes that the server has acknowledged without making them durable. If the
   * server caches writes, its cache may also hold writes from before this device was opened. The
   * initial value is then 1, so that the device treats the cache as dirty until the first FLUSH.
   */
  private ackedWrites = 0;
  /** How many of `ackedWrites` a successful FLUSH has covered. */
  private flushedWrites = 0;
  private isInternalFlushPending = false;
  /**
   * True until the first link connects. That link flushes whatever a previous daemon left in the
   * server's cache.
   */
  private isNeverConnected = true;
  /** The number of lost links whose requests may still take effect. */
  private unfencedLinks = 0;
  private failed = false;
  /** The reason with which the device fails if the server returns without its cache (rule 2), or null. */
  private postponedFailure: string | null = null;
  /**
   * True if acknowledged writes may have been lost, and no FLUSH or FUA bio has failed to report
   * that yet.
   */
  private hasUnreportedLoss = false;
  /**
   * True if writes may have been lost, but every client that wrote disconnected before the loss was
   * reported (`onWritersGone`). Other I/O may proceed, but the next FLUSH or FUA bio fails.
   */
  private mustFailNextFlush = false;
  /** True once `rejectServer` has been called. The device then never reconnects or recovers. */
  private isServerRejected = false;
  private failureErrno: number = ERRNO.DISCONNECTED;
  private failureReason = '';

  constructor(options: RemoteDeviceOptions) {
    const { serverInfo, links, clock, timeoutMs } = options;
    this.options = options;
    this.name = options.name;
    this.writeVerifier = serverInfo.verifier;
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

  get isOnThisHost(): boolean {
    return this.options.isOnThisHost === true;
  }

  get remote(): RemoteControl {
    return this;
  }

  get inFlight(): number {
    return this.requests.length + this.waitingBios.length;
  }

  /**
   * Marks the device as failed, disconnects all links, aborts any internal requests, and stops the
   * timeout timer. The caller must have no bios in flight.
   */
  close(): void {
    this.failed = true;
    this.abortAll('closed');
    this.deadlines.stop();
  }

  get isFailed(): boolean {
    return this.failed;
  }

  /** The reason why the device cannot serve I/O now, or null if no problem is known. */
  get unavailableReason(): string | null {
    if (this.failed) return this.failureReason;
    return this.hasEstablishedLink || this.isNeverConnected
      ? null
      : 'not connected to the remote server';
  }

  /**
   * True if the export has shrunk or no longer contains data that the server acknowledged as
   * flushed.
   */
  get isStale(): boolean {
    return this.failureErrno === ERRNO.REPLACED;
  }

  isVerifying(slot: number): boolean {
    return this.pendingLinks.at(slot) !== null;
  }

  /**
   * Returns the known contents of the export, so that a later device for the same export can verify
   * its server. Call this only while no request is in flight.
   */
  exportFingerprints(): readonly SavedFingerprint[] {
    return this.fingerprints.save(this.flushedWrites);
  }

  /**
   * Starts a bio, which always completes asynchronously. These bios do not reach the server:
   *
   * - An invalid bio fails, and an empty bio other than a FLUSH succeeds.
   * - Any other bio fails while the device is failed.
   * - A FLUSH or FUA bio fails if a possible loss of writes has yet to be reported.
   * - A FLUSH succeeds if the server does not support that command.
   */
  submit(bio: Bio): void {
    bio.error = bioError(this, bio);
    if (bio.error !== 0 || (bio.sectors === 0 && bio.op !== REQ_OP.FLUSH)) this.loop.defer(bio);
    else if (this.failed || (this.mustFailNextFlush && isFlushOrFua(bio))) this.failBio(bio);
    else if (bio.op === REQ_OP.FLUSH && !this.hasFlush) this.loop.defer(bio);
    else this.startBio(bio);
  }

  /**
   * Asks the server with BLOCK_STATUS which sectors of a range read as zeros. The query completes
   * with no zero ranges, so that the whole range is treated as data, if the server lacks
   * base:allocation or returns an error, if the device has failed, or if no request object is free.
   */
  queryZeroes(query: ZeroQuery): void {
    const reportsHoles = (this.options.serverInfo.allocationId ?? null) !== null;
    query.count = 0;
    // Without base:allocation, "no holes" is the complete answer, as it is for a disk.
    query.examinedSectors = reportsHoles ? 0 : query.sectors;
    const request = reportsHoles && !this.failed ? this.pool.get() : undefined;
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

  private send(request: RemoteRequest): void {
    const link = this.queue.length === 0 ? this.links.selectLink(request) : null;
    if (link === null) this.queue.push(request);
    else this.sendOn(link, request);
  }

  /**
   * Sends the request on `link`, unless it must wait for the current group of sync requests (rule
   * 5) or for the server to flush its cache (writeback-limiter.ts).
   *
   * For a FLUSH, records which writes it covers. For an internal flush, also records which new
   * links are waiting for its reply (rule 4). For a write, updates the fingerprints, which are the
   * hashes of the sectors with known contents (rule 3).
   */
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

  /**
   * Handles the server's reply to a request, and then sends queued requests. The reply to a
   * verification READ only advances the verification of its link.
   *
   * A successful sync request is held back while other sync requests are unanswered. The held
   * requests complete when the last one is answered, or fail as soon as one fails without
   * having been declined. If the server refused a TRIM or WRITE_ZEROES as too long, the device
   * lowers its limits and fails the bio with EOPNOTSUPP.
   */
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
    // A declined request must not fail the other concurrent sync requests, because the server did not attempt it.
    const roundErrno = request.bio !== null && isDeclined(request.bio.op, errno) ? 0 : errno;
    const hasConcurrentSyncs = wasSync && this.links.hasSyncsOn(link);
    if (hasConcurrentSyncs && errno === 0) this.flushRound.addSucceeded(request);
    else this.onReply(request, errno);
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
      else query.examinedSectors = Math.floor(request.reportedBytes / SECTOR_SIZE);
      this.loop.defer(query);
    } else if (bio === null) this.onInternalFlushDone(errno);
    else {
      bio.error = errno;
      this.loop.defer(bio);
    }
    if (this.waitingBios.length > 0 && !this.failed) this.startBio(this.waitingBios.shift()!);
  }

  /**
   * Fails a bio with `failureErrno` without contacting the server. Failing a FLUSH or FUA bio
   * reports any lost writes, which may let the device recover (rule 6). If `onOverdue` has paused
   * reconnecting and all lost links are fenced, the bio also ends that pause.
   */
  private failBio(bio: Bio): void {
    bio.error = this.failureErrno;
    this.loop.defer(bio);
    this.markLossReported(bio);
    this.tryRecover();
    if (this.unfencedLinks === 0)
      this.lazyReconnect.end(this.isServerRejected ? null : this.options.connector);
  }

  /**
   * Accepts a new link, whose transport is already attached, and starts verifying it. The link
   * carries bios only after that. A link that joins existing links may first have to wait for an
   * internal flush (rule 4). The device's first link also starts an internal flush if the server
   * caches writes.
   */
  onConnected(link: RemoteLink): void {
    assert(!this.isVerifying(link.slot), 'a slot was connected twice');
    this.deadlines.onConnected();
    if (this.hasKeptWrites(link)) this.postponedFailure = null;
    if (this.postponedFailure !== null) this.failDevice(this.postponedFailure);
    // eslint-disable-next-line no-restricted-syntax -- allocates once per connection
    const verifier = new LinkVerifier(link, this.fingerprints, this.sectors);
    verifier.isWaitingForFlush = this.mayCache && !this.failed && this.hasEstablishedLink;
    this.pendingLinks.set(link.slot, verifier);
    if (verifier.isWaitingForFlush || (this.isNeverConnected && this.hasUnflushedWrites))
      this.sendInternalFlush();
    this.isNeverConnected = false;
    if (!verifier.isWaitingForFlush) this.verifyNext(verifier);
  }

  private hasKeptWrites({ verifier }: RemoteLink): boolean {
    return verifier !== undefined && verifier === this.writeVerifier;
  }

  /** True if some link is active or is being verified. Links that wait for a FLUSH do not count. */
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

  /**
   * Sends the next verification READ on a new link, or activates the link if no READ remains.
   * Disconnects the link if no request object is free.
   *
   * If there was no known data to compare, the server's identity is unknown. A working device that
   * has no other active link then fails instead of activating this one.
   */
  private verifyNext(verifier: LinkVerifier): void {
    const { link } = verifier;
    if (!verifier.prepareNextRead(this.flushedWrites)) {
      // Put the link into service, unless verification was inconclusive and the device is in
      // service with no other link. In that case, fail the device, because the server cannot be
      // identified. This can happen on a small export, where unflushed writes may have touched
      // every known range.
      if (
        !verifier.isInconclusive ||
        this.failed ||
        this.links.count > 0 ||
        this.hasKeptWrites(link)
      )
        this.activateLink(verifier);
      else
        this.failDevice(
          'cannot verify the server after reconnecting, because there is no previously flushed data to compare with',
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

  /**
   * Puts a verified link into service, recovers a failed device if possible, and sends queued
   * requests. The first link learns the contents of some sectors by reading them during its
   * verification. Later links do not, because writes could race with those READs.
   */
  private activateLink(verifier: LinkVerifier): void {
    const { link } = verifier;
    this.fingerprints.hasSamples = true;
    this.writeVerifier = link.verifier;
    this.pendingLinks.set(link.slot, null);
    this.links.add(link);
    this.tryRecover();
    this.drainQueue();
  }

  private onContentMismatch(): void {
    const what = 'data that it acknowledged as flushed (the server or its contents were replaced)';
    if (this.failed) this.options.logger.logFailed(`the export no longer has ${what}`, false);
    this.rejectServer(`the export no longer has ${what}`, true);
    this.abortAll('refused');
  }

  /**
   * Fails the device permanently, because the server that answered is not the original one or is
   * incompatible with it. `isTruncated` means that the export has lost data, and makes bios fail
   * with REPLACED.
   */
  rejectServer(reason: string, isTruncated: boolean): void {
    this.isServerRejected = true;
    if (isTruncated) this.failureErrno = ERRNO.REPLACED;
    this.failDevice(reason);
  }

  /**
   * Takes a lost link out of service and counts it as unfenced. Fails the device if acknowledged
   * writes may be lost, which requires both of these conditions:
   *
   * - No active link remains, or the lost link had an unanswered sync request.
   * - There are unflushed writes, or requests in flight on other links.
   *
   * If the device survives without any active link, new links stop waiting for a FLUSH (rule 4).
   */
  onLinkLost(link: RemoteLink, reason: string): void {
    // Check whether the link had an unanswered sync request. If so, the remaining links do not make
    // the loss harmless, because the lost reply might have reported that the server dropped cached
    // writes.
    const hasUnansweredSync = this.links.hasSyncsOn(link);
    if (!this.links.remove(link)) this.pendingLinks.set(link.slot, null);
    this.unfencedLinks += 1;
    if (hasUnansweredSync) this.flushRound.interrupt(link.slot, this.parked[link.slot]!);
    if (this.failed || this.postponedFailure !== null) return;
    this.options.logger.logLinkLost(reason);
    if (this.links.count > 0 && !hasUnansweredSync) return;
    if (this.hasUnflushedWrites || !this.links.isIdle) this.onWritesAtRisk(reason);
    else if (this.links.count === 0) this.releaseWaitingLinks();
    else this.drainQueue();
  }

  /**
   * Fails the device, unless its requests must wait for the server. In that case, drops the
   * remaining links, so that their requests are resent too. That suffices if all acknowledged writes
   * are durable. Otherwise the failure is only postponed.
   */
  private onWritesAtRisk(reason: string): void {
    if (!this.mustWait() && !this.mayResume) {
      this.failDevice(reason);
      return;
    }
    if (this.hasUnflushedWrites) this.postponedFailure = reason;
    this.pendingLinks.disconnectAll(reason);
    this.links.disconnectAll(reason);
  }

  /** True if reconnecting can hide a lost link. A mirror with another leg does better to eject this one. */
  private get mayResume(): boolean {
    return this.writeVerifier !== undefined && this.isLastLeg();
  }

  onLinkReleased(link: RemoteLink): void {
    for (let request = link.reclaimRequest(); request !== null; request = link.reclaimRequest()) {
      if (request.verifySlot >= 0) this.freeRequest(request);
      else if (this.failed) this.failUnanswered(request);
      else this.parked[link.slot]!.push(request);
    }
    this.options.connector.fence(link);
  }

  /**
   * Requeues the parked requests of `slot`, now that its lost link has been fenced, and recovers a
   * failed device if possible. Also reconnects the slot, unless reconnecting is paused or the
   * server has been rejected.
   */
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

  /** True if the server may hold acknowledged writes only in its cache. */
  private get hasUnflushedWrites(): boolean {
    return this.ackedWrites > this.flushedWrites;
  }

  /**
   * Sends an internal flush, unless one is already pending. Fails the device if no request object
   * is free. The device flushes for these reasons:
   *
   * - To show that the server behind the existing links is still running, before a new link joins
   *   them.
   * - On the first connection, to make the writes of a previous daemon durable.
   * - To limit the amount of unflushed data (writeback-limiter.ts), or to prepare for
   *   `tryReconnect`.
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
    // Release the waiting links if the FLUSH succeeded, or if it failed while there were no
    // unflushed writes and no requests in flight. Even an error reply shows that the server behind
    // the existing links is running. Otherwise fail the device, because the failure may have
    // affected writes.
    if (errno === 0 || (!this.hasUnflushedWrites && this.links.isIdle)) this.releaseWaitingLinks();
    else this.failDevice('a flush failed, so the server may have lost cached writes', errno);
  }

  /**
   * Marks the device as failed, logs the reason, disconnects its links, and fails all outstanding
   * requests. Any unflushed writes become a loss that must be reported (rule 6), and their
   * fingerprints are dropped. If the device has already failed, only updates the reason.
   */
  private failDevice(reason: string, flushErrno = 0): void {
    this.failureReason = reason;
    if (this.failed) return;
    this.failed = true;
    this.flushErrno = flushErrno;
    this.postponedFailure = null;
    this.hasUnreportedLoss = this.hasUnflushedWrites;
    this.fingerprints.onDeviceFailed(this.flushedWrites);
    this.options.logger.logFailed(reason, this.hasUnreportedLoss);
    this.abortAll('the remote leg was abandoned');
  }

  /**
   * Disconnects all links and fails the waiting requests. Requests in flight fail later, in
   * `onLinkReleased`, when the transport no longer accesses their buffers.
   */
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

  /**
   * Drops all links so that they reconnect and learn the export's current size, and returns true.
   * Returns false instead if the caller must try again later, because requests are outstanding or
   * writes are unflushed. In the latter case, starts an internal flush. A failed device is left
   * alone, and the result is true.
   */
  tryReconnect(): boolean {
    if (this.failed || this.requests.length > 0) return this.failed;
    if (this.hasUnflushedWrites) this.sendInternalFlush();
    else this.abortAll('reconnecting to read the new size of the export');
    return !this.hasUnflushedWrites;
  }

  private failUnanswered(request: RemoteRequest): void {
    if (request.bio !== null) this.markLossReported(request.bio);
    this.completeRequest(request, request.isOverdue ? ERRNO.TIMED_OUT : this.failureErrno);
  }

  /**
   * Notes that `bio` is about to fail. A failed FLUSH or FUA bio tells the caller that its
   * unflushed writes may be lost, which counts as reporting the loss.
   */
  private markLossReported(bio: Bio): void {
    if (!isFlushOrFua(bio)) return;
    this.hasUnreportedLoss = false;
    this.mustFailNextFlush = false;
  }

  /**
   * Lets the device recover from an unreported loss, because every client that wrote data has
   * disconnected. New clients may read the data as it is, but the next FLUSH or FUA bio still
   * fails.
   */
  onWritersGone(): void {
    if (!this.hasUnreportedLoss) return;
    this.hasUnreportedLoss = false;
    this.mustFailNextFlush = true;
    this.tryRecover();
  }

  private tryRecover(): void {
    if (!this.failed || this.hasUnreportedLoss || this.isServerRejected) return;
    if (this.links.count === 0 || this.unfencedLinks > 0 || this.requests.length > 0) return;
    this.failed = false;
    this.ackedWrites = 0;
    this.flushedWrites = 0;
    this.options.logger.logRecovered();
  }

  /** Fails the device as if every outstanding request had timed out. */
  abort(reason: string): void {
    for (let request = this.requests.oldest; request !== null; request = request.younger)
      request.isOverdue = true;
    this.failDevice(reason);
  }

  /**
   * Handles overdue requests by failing the device and disconnecting the links that are not yet
   * verified. If the device has already failed, pauses reconnecting until the next bio arrives.
   *
   * The exception is a device that has not failed and has `isTimeoutDeferred` set. Until some
   * request is older than MAX_DEFERRED_TIMEOUTS timeouts and `mustWait` returns false, such a device
   * keeps waiting, and only drops a link whose verification READ is overdue. With `mayResume`, it also
   * replaces its silent links, because TCP needs many minutes to notice a changed address.
   */
  private onOverdue(): void {
    const reason = `no response within ${this.options.timeoutMs} ms`;
    const isPastHardLimit =
      this.deadlines.isAnyOlderThan(MAX_DEFERRED_TIMEOUTS) && !this.mustWait();
    if (this.isTimeoutDeferred && !this.failed && !isPastHardLimit) {
      this.dropOverdueVerifier(reason);
      if (this.mayResume && this.links.count > 0 && this.deadlines.isReconnectDue)
        this.onWritesAtRisk(reason);
      return;
    }
    this.pendingLinks.onTimeout();
    // Fail the device after a timeout. If the device has already failed, the request that timed out
    // can only be a verification READ, so pause reconnecting until a bio arrives.
    if (this.failed) this.lazyReconnect.begin();
    else this.failDevice(reason);
    this.pendingLinks.disconnectAll(reason);
  }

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
