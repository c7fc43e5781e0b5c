import { assert } from '../../base/assert.ts';
import { ERRNO } from '../../base/errno.ts';
import type { BlockDevice } from '../../block/device.ts';
import { REQ_FLAG, REQ_OP } from '../../block/op.ts';
import { DmIoRequest, type DmIoOwner } from '../../dm-io/request.ts';
import { isIn, type Leg, type LegState } from '../legs/leg.ts';
import {
  SUPERBLOCK_BYTES,
  SUPERBLOCK_SECTORS,
  superblockSectors,
  trailerOf,
} from '../format/layout.ts';
import { metadataOf, readSuperblocks } from '../format/read.ts';
import { OutNotices } from './mark-faulty.ts';
import { eraseNative, errnosOf, NO_MARK, wipeRange, writeSuperblocks } from '../format/write.ts';
import { LacksFirst } from './bitmap-barrier.ts';
import { historyOf, neverWentOnAlone, type LegHistory } from '../assemble/lineage.ts';
import { notTaken } from './write-failed.ts';
import {
  entryOfRecord,
  OUTDATED,
  commonSuperblockOf,
  superblockOfLeg,
  type LegRecord,
  type MirrorRecord,
  type SetIdentity,
} from './update.ts';
import type { MirrorRecorder } from './store.ts';
import type { Mirror } from '../state.ts';
import {
  encodeSuperblock,
  entryOf,
  otherCopy,
  type CommonSuperblock,
  type LegEntry,
  type LegMetadata,
  type RunMark,
  type Superblock,
  type SuperblockCopy,
} from '../format/superblock.ts';

/** A superblock that a start has found, and which copy it is. */
interface FoundSuperblock {
  readonly superblock: Superblock;
  readonly copy: SuperblockCopy;
}

/** What the recorder knows of a leg beside what the set knows. */
export interface LegPast {
  readonly entry: LegEntry;
  /** The last superblock that is on it for certain, and the copy it is in. */
  readonly last: RunMark;
  readonly copy: SuperblockCopy;
  /** Its own, as it was found; null: it was not there, or carried none. */
  readonly found: FoundSuperblock | null;
}

interface LegMemory {
  state: LegState;
  changedGeneration: number;
  clearedWhenLeft: number;
  last: RunMark;
  copy: SuperblockCopy;
  hasSums: boolean;
}

/** A leg in one of its lives. */
interface LegLife {
  readonly leg: Leg;
  readonly life: number;
}

function lifeOf(leg: Leg): LegLife {
  return { leg, life: leg.joins };
}

/**
 * A leg that has left since will be said to be out by the next record. One that has come back as well is
 * another to this one, which would say that it lacks what it lacked then.
 */
function thoseThere(sent: readonly LegLife[]): Leg[] {
  return sent.flatMap(({ leg, life }) =>
    leg.isActive && leg.device !== null && leg.joins === life ? [leg] : [],
  );
}

/**
 * Keeps the record in the superblocks of the legs: each attempt is one dm-io write to all legs that
 * stay, each over its older copy. It is durable when a member has it and every leg that has not is
 * out of the set; then no leg that is believed again has missed it. After that, if all have it, the other
 * copy gets the same, so that one copy that rots takes nothing with it (I16).
 */
export class LegSuperblocks implements MirrorRecorder, DmIoOwner {
  private readonly identity: SetIdentity;
  private readonly request = new DmIoRequest();
  /** What a start has found, until it is written once more. */
  private found: readonly FoundSuperblock[];
  private readonly memories = new Map<string, LegMemory>();
  private readonly outNotices = new OutNotices(this.memories);
  private readonly lacks = new LacksFirst();
  /** What the write under way says, or the last one said. */
  private common: CommonSuperblock | null = null;
  private set: Mirror | null = null;
  private sequence: number;
  private bytes = new Uint8Array(0);
  private targets: Leg[] = [];
  /** Those of whom the record was made. */
  private sent: readonly LegLife[] = [];
  private done: (errno: number) => void = () => undefined;
  /** The write under way is that of the second copies; a record waits until they are done. */
  private isSecond = false;
  private waiting: (() => void) | null = null;
  private whenSettled: (() => void) | null = null;

  constructor(identity: SetIdentity, past: readonly LegPast[]) {
    this.identity = identity;
    this.sequence = identity.sequence;
    this.request.owner = this;
    this.request.op = REQ_OP.WRITE;
    this.request.flags = REQ_FLAG.FUA | REQ_FLAG.META;
    this.found = past.flatMap(({ found }) => found ?? []);
    for (const { entry, last, copy, found } of past) {
      const { state, changedGeneration, clearedWhenLeft } = entry;
      const place = { last, copy, hasSums: found?.superblock.hasSums === true };
      this.memories.set(entry.uuid, { state, changedGeneration, clearedWhenLeft, ...place });
    }
  }

  attach(set: Mirror): void {
    this.set = set;
    this.outNotices.attach(set);
  }

  /** The last superblock that a member has taken. */
  get last(): RunMark {
    return { run: this.identity.run, sequence: this.sequence };
  }

  /** The same as a whole, when a record has gone well; null: none has. */
  get said(): CommonSuperblock | null {
    return this.common;
  }

  /** What a leg that is out may come from; null: nobody knows the leg. */
  pastOf(legUuid: string): LegHistory | null {
    const memory = this.memories.get(legUuid);
    if (memory === undefined) return null;
    const sinceOf = (uuid: string): number => this.memories.get(uuid)?.changedGeneration ?? -1;
    return historyOf(legUuid, memory.last, this.identity, this.owner.legs, sinceOf);
  }

  record(state: MirrorRecord, done: (errno: number) => void): void {
    this.done = done;
    this.outNotices.hold();
    const begin = this.prepare(state);
    if (this.isSecond) this.waiting = begin;
    else begin();
  }

  /** Fixes what the record says; to be called when nothing is under way. */
  private prepare(state: MirrorRecord): () => void {
    const set = this.owner;
    assert(
      state.legs.length === set.legs.length,
      'the recorded leg count differs from that of the mirror',
    );
    const legs = set.legs.map((leg, i) => ({ leg, record: state.legs[i] }));
    const entries = legs.map(({ leg, record }) => this.entryOf(leg, record, state.generation));
    const lacking = this.lacks.dueOf(set.legs);
    const sent = legs.flatMap(({ leg, record }) => (isIn(record?.state) ? [lifeOf(leg)] : []));
    const returning = sent.filter(({ leg }) => leg.mayStartAlone && leg.state === 'resyncing');
    const { clearedGeneration } = set;
    const send = (): void => {
      const more = { sequence: this.sequence + 1, clearedGeneration, legs: entries };
      const common = commonSuperblockOf(this.identity, set, state, more);
      this.tellFirst(returning, common, () => this.send(sent, common));
    };
    const strangers = sent.flatMap(({ leg }) => (leg.isStranger ? [leg] : []));
    const begin = (): void => {
      this.keepFound((errno) => {
        if (errno !== 0) this.done(errno);
        else
          this.wipe(strangers, () => {
            this.lacks.write(set, lacking, (lacksErrno) => {
              if (lacksErrno === 0) send();
              else this.done(lacksErrno);
            });
          });
      });
    };
    return () => {
      const legs = sent.flatMap(({ leg }) => (this.hasOurs(leg) ? [leg] : []));
      this.lookForOthers(legs, (errno) => (errno === ERRNO.OK ? begin() : this.done(errno)));
    };
  }

  /**
   * What was read at the start may have been in a volatile cache only, since the daemon before was
   * killed; and the copy beside it is about to be written over. A cut of the power could take both.
   *
   * So it is written once more with FUA, over itself: the same bytes, so no crash can tear them. A flush
   * would prove nothing: a write with FUA that failed before it, or beside it, may have taken the cache
   * with it (D8), while what is shown stays.
   *
   * `done` gets 0, or an errno when no member could keep it.
   */
  private keepFound(done: (errno: number) => void): void {
    if (this.found.length === 0) {
      done(ERRNO.OK);
      return;
    }
    const set = this.owner;
    const kept = set.legs.flatMap((leg) => {
      const { device, uuid, deviceSectors, joins } = leg;
      // One that lies where the leg was shorter is not written over: the next goes to another place.
      const found = this.found.find(
        ({ superblock }) =>
          superblock.legUuid === uuid && superblock.deviceSectors === deviceSectors,
      );
      // A leg that was added again since has nothing of the kind.
      const isKept = leg.isActive && joins === 0 && device !== null && found !== undefined;
      return isKept ? [{ leg, write: { device, ...found } }] : [];
    });
    const legs = kept.map(({ leg }) => leg);
    for (const leg of legs) leg.enter();
    const writes = kept.map(({ write }) => write);
    writeSuperblocks(set.client, writes, (errnos) => {
      for (const leg of legs) leg.leave();
      if (!legs.some(({ state }, i) => state === 'in-sync' && errnos[i] === ERRNO.OK)) {
        done(notTaken(set, legs, errnos));
        return;
      }
      this.found = [];
      for (const [i, leg] of legs.entries()) {
        const errno = errnos[i] ?? ERRNO.EIO;
        if (errno !== ERRNO.OK) this.failLeg(leg, errno);
      }
      done(ERRNO.OK);
    });
  }

  /**
   * Before the map is written, and so before the first write after a pause: has another host started the set? A leg
   * of this machine is locked, and not asked. With none to ask `goOn` is called from inside.
   */
  lookAtDistant(goOn: (errno: number) => void): void {
    const legs = this.owner.legs.filter(
      (leg) => leg.device?.distant !== undefined && this.hasOurs(leg),
    );
    if (legs.length === 0) goOn(ERRNO.OK);
    else this.lookForOthers(legs, goOn);
  }

  /** Before it has taken one of ours a leg may show what a run before was about to write when it ended. */
  private hasOurs({ isActive, isStranger, device, uuid }: Leg): boolean {
    const isOfThisRun = this.memories.get(uuid ?? '')?.last.run === this.identity.run;
    return isActive && device !== null && !isStranger && isOfThisRun;
  }

  /**
   * The legs may be on a server that another host has, too, and their locks hold on one host only. So each leg is
   * read before its superblock is written over: who finds that another daemon has started the set writes no more.
   */
  private lookForOthers(legs: readonly Leg[], goOn: (errno: number) => void): void {
    const set = this.owner;
    let left = legs.length;
    const looked = (): void => goOn(set.otherHost === null ? ERRNO.OK : ERRNO.EIO);
    if (left === 0) set.loop.defer({ complete: looked });
    for (const leg of legs) {
      const { device, deviceSectors } = leg;
      if (device === null) continue;
      leg.enter();
      readSuperblocks(set.client, { device, deviceSectors }, (copies) => {
        leg.leave();
        const found = metadataOf(copies);
        if (found.kind === 'superblock' && this.isOfAnother(found.superblock)) {
          set.stopForOtherHost(leg);
        }
        left -= 1;
        if (left === 0) looked();
      });
    }
  }

  /** Written since this run began, and neither by it nor by one that it goes back to. */
  private isOfAnother({ setUuid, run, sequence }: Superblock): boolean {
    const { identity } = this;
    if (setUuid !== identity.setUuid) return true;
    const isKnown = run === identity.run || identity.history.some((mark) => mark.run === run);
    return !isKnown && sequence > identity.sequence;
  }

  /**
   * A leg that is new, or may be another than it was: what it carries must not be found beside ours,
   * and might have a higher sequence.
   */
  private wipe(strangers: readonly Leg[], done: () => void): void {
    const [leg, ...others] = strangers;
    if (leg === undefined) {
      done();
      return;
    }
    if (!leg.isActive || leg.device === null) {
      this.wipe(others, done);
      return;
    }
    const { device, deviceSectors } = leg;
    leg.enter();
    eraseNative(this.owner.client, [{ device, deviceSectors }], (errno) => {
      if (errno === 0 && leg.laidBefore > 0) this.wipeOld(leg, device, others, done);
      else this.wiped(leg, errno, others, done);
    });
  }

  private wiped(leg: Leg, errno: number, others: readonly Leg[], done: () => void): void {
    leg.leave();
    if (errno !== 0) this.failLeg(leg, errno);
    else leg.isStranger = false;
    this.wipe(others, done);
  }

  /** It has grown while it was out: behind the data, where its metadata was, there may be data one day. */
  private wipeOld(leg: Leg, device: BlockDevice, others: readonly Leg[], done: () => void): void {
    const { client, regions, sectors: dataSectors } = this.owner;
    const trailer = trailerOf(leg.laidBefore, regions);
    // What of it lies in the data by now is written over with the rest of it.
    const firstSector = Math.max(trailer.firstSector, dataSectors);
    const sectors = Math.max(0, trailer.firstSector + trailer.sectors - firstSector);
    wipeRange(client, device, { firstSector, sectors }, (errno) => {
      if (errno === 0) leg.laidBefore = 0;
      this.wiped(leg, errno, others, done);
    });
  }

  /**
   * What a leg carries that is out and comes back. It is as it left if that is the last superblock it
   * was given for certain; then it lacks what is known. null: so it is.
   */
  strangeness(leg: Leg, found: LegMetadata): string | null {
    const memory = leg.uuid === null ? undefined : this.memories.get(leg.uuid);
    if (memory === undefined) return 'the mirror has no record of this leg';
    if (found.kind === 'invalid') return found.reason;
    if (found.kind === 'none') return 'it has no dmiod superblock';
    const { setUuid, legUuid, run, sequence, generation } = found.superblock;
    if (setUuid !== this.identity.setUuid) return `it belongs to another mirror (UUID ${setUuid})`;
    if (legUuid !== leg.uuid) return `it is a different leg (UUID ${legUuid})`;
    if (!this.isOfThisShape(found.superblock))
      return 'its superblock predates a resize of the mirror';
    const { last } = memory;
    // What failed on the leg, for what we know, may have come to it all the same; and the table that
    // named its last superblock may itself have been its last.
    const [before] = this.identity.history;
    const mayBeNewer =
      run === this.identity.run || (run === before?.run && sequence <= before.sequence);
    const isOfLast = run === last.run && sequence >= last.sequence;
    const isFirstOfOurs = run === this.identity.run && last.run !== run;
    const isExpected = isFirstOfOurs || (isOfLast && (sequence === last.sequence || mayBeNewer));
    const history = this.pastOf(legUuid);
    if (!isExpected && (history === null || !neverWentOnAlone(found.superblock, history))) {
      return (
        `its superblock (generation ${generation}) is not the last one written to ` +
        'it: the leg was rolled back or assembled separately'
      );
    }
    // Put back to before it was filled it would carry the same.
    if (leg.isTouched && last.run !== this.identity.run) {
      return 'it received writes but no superblock update, so a rollback cannot be ruled out';
    }
    if (generation < memory.clearedWhenLeft)
      return 'the write-intent bitmap no longer covers all writes since the leg left the mirror';
    // Beside our next superblock one that is ahead would be taken for the newer: it is the one to be written over.
    // Of one that is further ahead the other copy may be so, too: both are wiped.
    const ahead = isExpected ? 0 : sequence - this.sequence;
    memory.copy = ahead > 0 ? otherCopy(found.copy) : found.copy;
    if (ahead > 1) leg.isStranger = true;
    leg.deviceSectors = found.superblock.deviceSectors;
    return null;
  }

  /** Else its metadata lies where there may be data now. */
  private isOfThisShape({ dataSectors, regionSectors }: Superblock): boolean {
    return dataSectors === this.owner.sectors && regionSectors === this.owner.regionSectors;
  }

  private entryOf(leg: Leg, record: LegRecord | undefined, generation: number): LegEntry {
    assert(
      record !== undefined && leg.uuid !== null,
      'a leg of a native mirror has no state or no UUID',
    );
    const memory = this.memoryOf(leg.uuid, record.state, generation);
    const wasIn = isIn(memory.state);
    if (record.state !== memory.state) {
      memory.changedGeneration = generation;
    }
    // One that could not be written in this life of it has left long ago, and comes back as it left then.
    const hasLeft = wasIn && !isIn(record.state) && !leg.isUntouched;
    if (hasLeft) memory.clearedWhenLeft = leg.clearedWhenLeft;
    memory.state = record.state;
    const { changedGeneration, clearedWhenLeft, last } = memory;
    return {
      ...entryOfRecord(record),
      uuid: leg.uuid,
      changedGeneration,
      clearedWhenLeft,
      last,
    };
  }

  private memoryOf(uuid: string, state: LegState, generation: number): LegMemory {
    let memory = this.memories.get(uuid);
    if (memory === undefined) {
      memory = {
        state,
        changedGeneration: generation,
        clearedWhenLeft: this.owner.clearedGeneration,
        last: NO_MARK,
        copy: 'b',
        hasSums: false,
      };
      this.memories.set(uuid, memory);
    }
    return memory;
  }

  /**
   * Legs that were waited for (legs/fencing.ts) hear that they are no members before the members do. Else another host might
   * start from one, and find on ours a superblock that cannot be told from one of a life apart.
   */
  private tellFirst(
    returning: readonly LegLife[],
    common: CommonSuperblock,
    goOn: () => void,
  ): void {
    if (returning.length === 0) {
      goOn();
      return;
    }
    const legs = thoseThere(returning);
    const writes = legs.flatMap((leg) => {
      const { device, uuid } = leg;
      if (device === null || uuid === null) return [];
      const copy = otherCopy(this.memories.get(uuid)?.copy ?? 'b');
      return [{ device, copy, superblock: superblockOfLeg(common, leg) }];
    });
    for (const leg of legs) leg.enter();
    writeSuperblocks(this.owner.client, writes, (errnos) => {
      for (const [i, leg] of legs.entries()) {
        leg.leave();
        if (errnos[i] !== ERRNO.OK) this.failLeg(leg, errnos[i] ?? ERRNO.EIO);
      }
      if (thoseThere(returning).length === returning.length) goOn();
      else this.done(OUTDATED);
    });
  }

  private send(sent: readonly LegLife[], common: CommonSuperblock): void {
    const { request } = this;
    this.common = common;
    this.sent = sent;
    this.targets = thoseThere(this.sent);
    const length = this.targets.length * SUPERBLOCK_BYTES;
    if (this.bytes.length < length || request.isLate) this.bytes = new Uint8Array(length);
    request.isLate = false;
    request.clearRegions();
    request.memory.setBytes(this.bytes, 0);
    for (const [i, leg] of this.targets.entries()) {
      const { device, uuid, hasSums } = leg;
      if (device === null || uuid === null) continue;
      const memory = this.memories.get(uuid);
      if (memory !== undefined) memory.hasSums = hasSums;
      encodeSuperblock(superblockOfLeg(common, leg), this.bytes, i * SUPERBLOCK_BYTES);
      this.addTarget(leg, i);
      leg.enter();
    }
    this.owner.client.submit(request);
  }

  /** The i-th superblock of the memory goes to the leg's copy that is not the newest. */
  private addTarget({ device, uuid, deviceSectors }: Leg, i: number): void {
    if (device === null || uuid === null) return;
    const { a, b } = superblockSectors(deviceSectors);
    const sector = this.memories.get(uuid)?.copy === 'a' ? b : a;
    this.request.addRegion(device, sector, SUPERBLOCK_SECTORS, i * SUPERBLOCK_SECTORS);
  }

  dmIoDone(request: DmIoRequest): void {
    for (const leg of this.targets) leg.leave();
    if (this.isSecond) this.secondDone(request);
    else this.firstDone(request);
  }

  private firstDone(request: DmIoRequest): void {
    // A member also by this very superblock: who became one since is none to a start that finds it.
    const memberTook = this.targets.some(
      (leg, i) => this.isNamedMember(leg) && !request.errorBits.test(i),
    );
    if (!memberTook) {
      this.done(
        this.outdate(request) ? OUTDATED : notTaken(this.owner, this.targets, errnosOf(request)),
      );
      return;
    }
    // Only now is the number taken: an attempt that nobody has may be made again over itself.
    this.sequence += 1;
    const { last } = this;
    for (const [i, leg] of this.targets.entries()) {
      const memory = this.memories.get(leg.uuid ?? '');
      assert(memory !== undefined, 'superblock for an unknown leg');
      if (request.errorBits.test(i)) {
        this.failLeg(leg, request.regions[i]?.error ?? ERRNO.EIO);
        continue;
      }
      memory.last = last;
      const isNoMember = leg.state === 'resyncing' && memory.state === 'resyncing';
      if (isNoMember) leg.mayStartAlone = false;
      memory.copy = otherCopy(memory.copy);
    }
    // Both copies of one leg say that all had the first: else the next record follows at once.
    if (request.errorBits.isEmpty && this.targets.length === this.sent.length) this.sendSecond();
    else if (this.common !== null) this.outNotices.say(this.common);
    this.done(ERRNO.OK);
  }

  /**
   * No member by this superblock took it. False: nothing else has changed. True: they have left, or another one has
   * joined and took it: then nothing is lost, as he flushed all that he was filled with, and it is written anew.
   */
  private outdate({ errorBits, regions }: DmIoRequest): boolean {
    const { targets } = this;
    const hasTaken = (leg: Leg, i: number): boolean =>
      leg.state === 'in-sync' && !errorBits.test(i);
    if (errorBits.isEmpty) return targets.length > 0;
    if (!targets.some(hasTaken)) return false;
    for (const [i, leg] of targets.entries()) {
      if (errorBits.test(i)) this.failLeg(leg, regions[i]?.error ?? ERRNO.EIO);
    }
    return true;
  }

  /** In sync, and called so by what was written. */
  private isNamedMember({ state, uuid }: Leg): boolean {
    if (state !== 'in-sync' || this.common === null) return false;
    return entryOf(this.common, uuid)?.state === 'in-sync';
  }

  /** The same bytes once more, to the other copy of each leg that stays. */
  private sendSecond(): void {
    this.isSecond = true;
    this.request.clearRegions();
    const there = thoseThere(this.sent);
    const targets: Leg[] = [];
    for (const [i, leg] of this.targets.entries()) {
      if (!there.includes(leg)) continue;
      targets.push(leg);
      this.addTarget(leg, i);
      leg.enter();
    }
    this.targets = targets;
    this.owner.client.submit(this.request);
  }

  private secondDone(request: DmIoRequest): void {
    // A leg that is put out asks for another record: not before all have been looked at, as that takes the request.
    for (const [i, leg] of this.targets.entries()) {
      if (request.errorBits.test(i)) this.failLeg(leg, request.regions[i]?.error ?? ERRNO.EIO);
    }
    this.isSecond = false;
    const { waiting, whenSettled } = this;
    this.waiting = null;
    this.whenSettled = null;
    if (waiting !== null) waiting();
    else if (this.common !== null) this.outNotices.say(this.common);
    if (whenSettled !== null) this.outNotices.settle(whenSettled);
  }

  settle(done: () => void): void {
    if (this.isSecond) this.whenSettled = done;
    else this.outNotices.settle(done);
  }

  /** `done` when the leg, which is out, has been told so, or will not be. */
  whenTold(leg: Leg, done: () => void): void {
    this.outNotices.whenTold(leg, done);
  }

  private failLeg(leg: Leg, errno: number): void {
    if (leg.isActive) this.owner.legErrors.failLeg(leg, 'write', errno);
  }

  private get owner(): Mirror {
    assert(this.set !== null, 'the superblock recorder is not attached to a mirror');
    return this.set;
  }
}
