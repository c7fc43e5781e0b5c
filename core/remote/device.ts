import { assert } from '../base/assert.ts';
import { ERRNO } from '../base/errno.ts';
import { Pool } from '../base/pool.ts';
import { Ring } from '../base/ring.ts';
import { SECTOR_SIZE } from '../base/units.ts';
import type { Bio } from '../block/bio.ts';
import { bioError, type BlockDevice, type DistantDevice } from '../block/device.ts';
import type { QueueLimits } from '../block/limits.ts';
import type { Loop } from '../block/loop.ts';
import type { ZeroQuery } from '../block/extent.ts';
import { REQ_OP } from '../block/op.ts';
import { COMMAND, COMMAND_FLAG, TRANSMISSION_FLAG } from '../nbd/proto.ts';
import { AgeList } from './age-list.ts';
import { Deadlines } from './deadlines.ts';
import { has, limitsOf } from './capabilities.ts';
import type { LinkOwner, RemoteLink } from './link.ts';
import { isSync, Links } from './active-links.ts';
import type { RemoteDeviceOptions } from './options.ts';
import { LinkCheck, VERDICT } from './link-verifier.ts';
import { NewLinks } from './pending-links.ts';
import { asksForSync, RemoteRequest } from './request.ts';
import { RestingSlots } from './lazy-reconnect.ts';
import { FlushRound } from './flush-round.ts';
import { Unflushed } from './writeback-limiter.ts';
import { KnownContent, type Remembered } from './fingerprints.ts';

/** Of a device that is waited for, in time-outs: a server may be started again, but clients do not hang for ever. */
const PATIENCE = 4;

/** An export of another server as a block device. */
export class RemoteDevice implements BlockDevice, DistantDevice, LinkOwner {
  readonly name: string;
  sectors: number;
  limits: QueueLimits;
  readonly loop: Loop;
  isWaitedFor = false;
  private readonly options: RemoteDeviceOptions;
  private readonly hasFlush: boolean;
  /** What the server acknowledges may be lost, until it is flushed. */
  private readonly mayCache: boolean;
  private readonly pool = new Pool<RemoteRequest>(64, 65536, () => new RemoteRequest());
  private readonly age = new AgeList();
  private readonly deadlines: Deadlines;
  /** Bios for which there was no record, and requests for which there is no room on a link. */
  private readonly bios = new Ring<Bio>(64);
  private readonly queue = new Ring<RemoteRequest>(64);
  private readonly links: Links;
  /** By slot: what a lost link left, until it is fenced. */
  private readonly parked: Ring<RemoteRequest>[] = [];
  private readonly newLinks: NewLinks;
  private readonly flushRound = new FlushRound();
  private readonly unflushed: Unflushed;
  private readonly resting = new RestingSlots();
  private readonly known: KnownContent;
  /** Acknowledged and perhaps only cached by the server; and of those, flushed since. */
  private acknowledged = 0;
  private flushed = 0;
  private isProbing = false;
  /** Not connected yet. What an earlier daemon has written there, and we rely on, may be cached. */
  private isFresh = true;
  /** Lost links of which something may still take effect. */
  private unfenced = 0;
  /** Given up: every bio ends with an error. */
  private dead = false;
  /** Acknowledged writes may be lost, and no FLUSH has failed for it yet. */
  private mustTell = false;
  /** The same, but whoever wrote them is gone: only a FLUSH fails for it, reads go on. */
  private isOwed = false;
  private isRefused = false;
  /** Of what ends because the device is dead. */
  private goneErrno: number = ERRNO.ENOTCONN;
  private goneWhy = '';

  constructor(options: RemoteDeviceOptions) {
    const { facts, links, clock, timeoutMs } = options;
    this.options = options;
    this.name = options.name;
    this.loop = options.loop;
    this.sectors = facts.sizeBytes / SECTOR_SIZE;
    this.limits = limitsOf(facts, options.readOnly);
    this.hasFlush = has(facts, TRANSMISSION_FLAG.SEND_FLUSH);
    this.mayCache = this.hasFlush && !options.readOnly;
    this.acknowledged = this.mayCache ? 1 : 0;
    this.deadlines = new Deadlines(this.age, clock, timeoutMs, () => this.late());
    this.links = new Links(links);
    this.unflushed = new Unflushed(options);
    this.newLinks = new NewLinks(links);
    const blockSectors = this.limits.logicalBlockSize / SECTOR_SIZE;
    this.known = new KnownContent(blockSectors, options.remembered ?? []);
    for (let slot = 0; slot < links; slot += 1) this.parked.push(new Ring<RemoteRequest>(16));
  }

  get distant(): DistantDevice {
    return this;
  }

  /** Bios that have not ended. */
  get inFlight(): number {
    return this.age.length + this.bios.length;
  }

  /** Nobody has it any more, and only its own requests are in flight: they end, its links are let go of. */
  close(): void {
    this.dead = true;
    this.endAll('closed');
    this.deadlines.stop();
  }

  /** It answers everything with an error, until its server is back. */
  get isDead(): boolean {
    return this.dead;
  }

  /** Why it cannot answer now; null: it can, as far as is known. */
  get trouble(): string | null {
    if (this.dead) return this.goneWhy;
    return this.hasElder || this.isFresh ? null : 'not connected to the remote server';
  }

  /** A server has shown that it is another one, or has not kept what it promised to. */
  get isStale(): boolean {
    return this.goneErrno === ERRNO.ESTALE;
  }

  /** The slot's connection is not used yet: its server shows what it holds. */
  isLooking(slot: number): boolean {
    return this.newLinks.at(slot) !== null;
  }

  /** What the export must hold, for a device that is to take this one's place. Nothing is in flight. */
  remember(): readonly Remembered[] {
    return this.known.image(this.flushed);
  }

  submit(bio: Bio): void {
    bio.error = bioError(this, bio);
    if (bio.error !== 0 || (bio.sectors === 0 && bio.op !== REQ_OP.FLUSH)) this.loop.defer(bio);
    else if (this.dead || (this.isOwed && asksForSync(bio))) this.endDead(bio);
    else if (bio.op === REQ_OP.FLUSH && !this.hasFlush) this.loop.defer(bio);
    else this.admit(bio);
  }

  /** BLOCK_STATUS. A server without it, or one that is gone, is taken to hold data. */
  askZeroes(query: ZeroQuery): void {
    query.count = 0;
    const canAnswer = (this.options.facts.allocationId ?? null) !== null && !this.dead;
    const request = canAnswer ? this.pool.get() : undefined;
    if (request === undefined) {
      this.loop.defer(query);
      return;
    }
    request.query = query;
    this.begin(request);
  }

  private admit(bio: Bio): void {
    const request = this.pool.get();
    if (request === undefined) {
      this.bios.push(bio);
      return;
    }
    request.bio = bio;
    this.begin(request);
  }

  private begin(request: RemoteRequest): void {
    this.enter(request);
    this.send(request);
  }

  private enter(request: RemoteRequest): void {
    request.prepare(this.options.facts);
    request.isBegun = false;
    request.isMingled = false;
    this.deadlines.add(request);
  }

  /** To the link with the least to do; into the queue when there is none. */
  private send(request: RemoteRequest): void {
    const link = this.queue.length === 0 ? this.links.for(request) : null;
    if (link === null) this.queue.push(request);
    else this.sendOn(link, request);
  }

  private sendOn(link: RemoteLink, request: RemoteRequest): void {
    if (this.flushRound.defers(request) || this.unflushed.defers(request, this.isProbing)) return;
    if (request.type === COMMAND.FLUSH) {
      this.unflushed.flushSent(request.bio === null);
      request.mark = this.acknowledged;
      this.known.flushSent();
      if (request.bio === null) this.newLinks.cover();
    } else if (request.isMutation && !request.isBegun) {
      request.isBegun = true;
      this.known.begins(request, this.age.oldest);
    }
    this.links.sent(request);
    link.start(request);
  }

  private pump(): void {
    for (let one = this.queue.peek(); one !== undefined; one = this.queue.peek()) {
      const link = this.dead ? null : this.links.for(one);
      if (link === null) return;
      this.queue.shift();
      this.sendOn(link, one);
    }
  }

  requestEnded(link: RemoteLink, request: RemoteRequest, errno: number): void {
    if (request.checkedSlot >= 0) {
      this.checked(this.newLinks.at(link.slot)!, request, errno);
      return;
    }
    if (request.isTooLong(this.options.facts, errno)) {
      this.limits = limitsOf(this.options.facts, this.options.readOnly, false);
      errno = ERRNO.EOPNOTSUPP;
    }
    this.links.answered(link, request);
    const wasSync = isSync(request);
    const isBeside = wasSync && this.links.hasSyncsOn(link);
    if (isBeside && errno === 0) this.flushRound.keep(request);
    else this.answered(request, errno);
    // What a server has not even tried says nothing of others.
    const loss = errno === ERRNO.EOPNOTSUPP ? 0 : errno;
    if (wasSync && (loss !== 0 || !isBeside)) this.endRound(loss);
    if (this.queue.length > 0) this.pump();
  }

  private endRound(errno: number): void {
    const { flushRound } = this;
    for (let one = flushRound.takeKept(); one !== undefined; one = flushRound.takeKept()) {
      this.answered(one, errno);
    }
    flushRound.open(this.queue);
  }

  private answered(request: RemoteRequest, errno: number): void {
    if (errno === 0) {
      if (request.type === COMMAND.FLUSH) {
        if (request.mark > this.flushed) this.flushed = request.mark;
        this.known.flushed(this.flushed);
      } else if (request.isMutation) {
        const isDurable = !this.hasFlush || (request.flags & COMMAND_FLAG.FUA) !== 0;
        if (!isDurable) this.acknowledged += 1;
        this.known.ended(request, this.acknowledged, isDurable);
        if (!isDurable && this.unflushed.add(request)) this.probe();
      }
      if (request.needsFlush) {
        request.needsFlush = false;
        request.type = COMMAND.FLUSH;
        request.flags = 0;
        this.send(request);
        return;
      }
    } else if (request.type === COMMAND.FLUSH || (request.flags & COMMAND_FLAG.FUA) !== 0) {
      this.known.flushFailed(this.flushed);
    }
    this.end(request, errno);
  }

  private end(request: RemoteRequest, errno: number): void {
    const { bio, query } = request;
    if (errno !== 0 && request.isMutation && request.isBegun) this.known.failed(bio!);
    this.drop(request);
    if (query !== null) {
      if (errno !== 0) query.count = 0;
      this.loop.defer(query);
    } else if (bio === null) this.probed(errno);
    else {
      bio.error = errno;
      this.loop.defer(bio);
    }
    if (this.bios.length > 0 && !this.dead) this.admit(this.bios.shift()!);
  }

  private endDead(bio: Bio): void {
    bio.error = this.goneErrno;
    this.loop.defer(bio);
    this.tell(bio);
    this.revive();
    if (this.unfenced === 0) this.resting.end(this.isRefused ? null : this.options.host);
  }

  /** The host has a link for the slot; its transport is attached. It is used when it has been looked at. */
  connected(link: RemoteLink): void {
    assert(!this.isLooking(link.slot), 'a slot was connected twice');
    // eslint-disable-next-line no-restricted-syntax -- once a connection
    const check = new LinkCheck(link, this.known, this.sectors);
    check.isHeld = this.mayCache && !this.dead && this.hasElder;
    this.newLinks.set(link.slot, check);
    if (check.isHeld || (this.isFresh && this.isCached)) this.probe();
    this.isFresh = false;
    if (!check.isHeld) this.look(check);
  }

  /** There is a link in use, or one that will be before any that is held. */
  private get hasElder(): boolean {
    return this.links.up > 0 || this.newLinks.isLooking;
  }

  private release(): void {
    for (;;) {
      const check = this.newLinks.release(this.hasElder);
      if (check === null) break;
      this.look(check);
    }
    if (this.newLinks.isAnyHeld) this.probe();
  }

  /** Asks the server of a new connection for the next thing that it must hold. */
  private look(check: LinkCheck): void {
    const { link } = check;
    if (!check.next(this.flushed)) {
      // All that is known of a small export may be being written: then nobody can tell who this is.
      if (!check.isBlind || this.dead || this.links.up > 0) this.proven(check);
      else
        this.die(
          'cannot verify the server after reconnecting, because no flushed data is known to compare',
        );
      return;
    }
    const request = this.pool.get();
    if (request === undefined) {
      link.lose('out of request slots while verifying the data on the server', false);
      return;
    }
    request.bio = check.bio;
    request.checkedSlot = link.slot;
    this.enter(request);
    link.start(request);
  }

  private checked(check: LinkCheck, request: RemoteRequest, errno: number): void {
    this.drop(request);
    if (check.judge(errno, this.acknowledged) === VERDICT.OTHER) this.stale();
    else this.look(check);
  }

  private drop(request: RemoteRequest): void {
    this.age.remove(request);
    request.bio = null;
    request.query = null;
    request.checkedSlot = -1;
    this.pool.put(request);
  }

  private proven(check: LinkCheck): void {
    const { link } = check;
    this.known.isWhole = true;
    this.newLinks.set(link.slot, null);
    this.links.add(link);
    this.revive();
    this.pump();
  }

  /** What is there is not what our server must hold. Final: nothing there is to be believed. */
  private stale(): void {
    const what = 'data that it acknowledged as flushed (the server or its contents were replaced)';
    if (this.dead) this.options.report.givenUp(`the export no longer has ${what}`, false);
    this.refused(`the export no longer has ${what}`, true);
    this.endAll('refused');
  }

  /** Another server answers where ours was. Final. `isCut`: its export is shorter, and what it lost never returns. */
  refused(why: string, isCut: boolean): void {
    this.isRefused = true;
    if (isCut) this.goneErrno = ERRNO.ESTALE;
    this.die(why);
  }

  linkLost(link: RemoteLink, why: string): void {
    // Its answer may have been that what the server held is gone.
    const isUntold = this.links.hasSyncsOn(link);
    if (!this.links.remove(link)) this.newLinks.set(link.slot, null);
    this.unfenced += 1;
    if (isUntold) this.flushRound.breakOff(link.slot, this.parked[link.slot]!);
    if (this.dead) return;
    this.options.report.lost(why);
    if (this.links.up > 0 && !isUntold) return;
    if (this.isCached || !this.links.isQuiet) this.die(why);
    else if (this.links.up === 0) this.release();
    else this.pump();
  }

  linkReleased(link: RemoteLink): void {
    for (let one = link.takeBack(); one !== null; one = link.takeBack()) {
      if (one.checkedSlot >= 0) this.drop(one);
      else if (this.dead) this.endUnanswered(one);
      else this.parked[link.slot]!.push(one);
    }
    this.options.host.fence(link);
  }

  /** Nothing of the slot's last link can take effect any more: what it left is sent again. */
  fenced(slot: number): void {
    this.unfenced -= 1;
    const parked = this.parked[slot]!;
    for (let one = parked.shift(); one !== undefined; one = parked.shift()) {
      one.prepare(this.options.facts);
      this.queue.push(one);
    }
    this.flushRound.fenced(slot, this.queue);
    if (!this.resting.takes(slot) && !this.isRefused) this.options.host.connect(slot);
    this.revive();
    this.pump();
  }

  /** Acknowledged writes that the server may hold in memory only. */
  private get isCached(): boolean {
    return this.acknowledged > this.flushed;
  }

  /**
   * By a flush: that a link which was there before still leads to a server that runs, so that a new one leads
   * to the same; at the first connection, that what was there before us is kept; now and then, that writes are.
   */
  private probe(): void {
    if (this.isProbing) return;
    const request = this.pool.get();
    if (request === undefined) {
      this.die('out of request slots while flushing earlier writes');
      return;
    }
    this.isProbing = true;
    this.begin(request);
  }

  private probed(errno: number): void {
    this.isProbing = false;
    this.unflushed.flushed(this.queue);
    if (this.dead) return;
    // An answer is an answer: an elder's server runs. What else an error says is about what was written before.
    if (errno === 0 || (!this.isCached && this.links.isQuiet)) this.release();
    else this.die('a flush failed, so the server may have lost cached writes');
  }

  /** Ends everything, and whatever comes. */
  private die(why: string): void {
    this.goneWhy = why;
    if (this.dead) return;
    this.dead = true;
    this.mustTell = this.isCached;
    this.known.died(this.flushed);
    this.options.report.givenUp(why, this.mustTell);
    this.endAll('the remote leg was abandoned');
  }

  /** Now, or as soon as its memory is free. */
  private endAll(why: string): void {
    this.links.lose(why);
    this.newLinks.lose(why);
    for (let slot = 0; slot < this.parked.length; slot += 1) this.parked[slot]!.moveTo(this.queue);
    this.flushRound.open(this.queue);
    this.unflushed.open(this.queue);
    for (let one = this.queue.shift(); one !== undefined; one = this.queue.shift()) {
      this.endUnanswered(one);
    }
    for (let bio = this.bios.shift(); bio !== undefined; bio = this.bios.shift()) {
      this.endDead(bio);
    }
  }

  /** New connections in place of all: they are told how long the export is now. False: not yet, it is at work. */
  renew(): boolean {
    if (this.dead || this.age.length > 0) return this.dead;
    if (this.isCached) this.probe();
    else this.endAll('reconnecting to read the new size of the export');
    return !this.isCached;
  }

  private endUnanswered(request: RemoteRequest): void {
    if (request.bio !== null) this.tell(request.bio);
    this.end(request, request.isOverdue ? ERRNO.ETIMEDOUT : this.goneErrno);
  }

  /** This bio ends with an error. A failed FLUSH says that nothing since the last one is safe. */
  private tell(bio: Bio): void {
    if (!asksForSync(bio)) return;
    this.mustTell = false;
    this.isOwed = false;
  }

  /** Whoever wrote here is gone. Who comes now may read what is there; the next FLUSH fails all the same. */
  forsaken(): void {
    if (!this.mustTell) return;
    this.mustTell = false;
    this.isOwed = true;
    this.revive();
  }

  /** Its server is back, nothing old can take effect, and nobody relies on what may be lost. */
  private revive(): void {
    if (!this.dead || this.mustTell || this.isRefused) return;
    if (this.links.up === 0 || this.unfenced > 0 || this.age.length > 0) return;
    this.dead = false;
    this.acknowledged = 0;
    this.flushed = 0;
    this.options.report.isBack();
  }

  giveUp(why: string): void {
    for (let one = this.age.oldest; one !== null; one = one.younger) one.isOverdue = true;
    this.die(why);
  }

  /** Some requests are overdue. */
  private late(): void {
    const why = `no response within ${this.options.timeoutMs} ms`;
    const isHopeless = this.deadlines.isAnyOlderThan(PATIENCE);
    if (this.isWaitedFor && !this.dead && !isHopeless) {
      this.loseLateLook(why);
      return;
    }
    this.newLinks.late();
    // Of a dead device only a connection that is looked at can be late: the next one waits until it is asked for.
    if (this.dead) this.resting.begin();
    else this.die(why);
    this.newLinks.lose(why);
  }

  /** A new connection that does not show what its server holds makes room for the next. */
  private loseLateLook(why: string): void {
    for (let one = this.age.oldest; one?.isOverdue === true; one = one.younger) {
      const check = one.checkedSlot < 0 ? null : this.newLinks.at(one.checkedSlot);
      if (check === null) continue;
      check.late();
      check.link.lose(why, false);
      return;
    }
  }
}
