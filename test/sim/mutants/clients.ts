// Bugs in core/export: what a session may do to its clients, and one client to another.
import { ERRNO } from '../../../core/base/errno.ts';
import { Arena } from '../../../core/block/arena.ts';
import { Bio } from '../../../core/block/bio.ts';
import { REQ_OP, type ReqOp } from '../../../core/block/op.ts';
import type { RangeClaim } from '../../../core/block/range-lock.ts';
import { RUN, type Run } from '../../../core/block/extent.ts';
import { MappedDevice } from '../../../core/dm/mapped-device.ts';
import type { Export } from '../../../core/export/export.ts';
import type { LateMemory } from '../../../core/export/buffer-quarantine.ts';
import { ReplyQueue } from '../../../core/export/reply-queue.ts';
import { Request } from '../../../core/export/request.ts';
import { Session } from '../../../core/export/session.ts';
import { Stretches } from '../../../core/export/read-extents.ts';
import { COMMAND, COMMAND_FLAG } from '../../../core/nbd/proto.ts';
import type { RequestFramer } from '../../../core/nbd/transmission.ts';
import { drawClientOptions, drawStuckClientOptions } from '../clients/options.ts';
import { change, plantedFor, type Mutant } from './inject.ts';
import { runSeed } from '../scenarios/swarm.ts';

const planted = plantedFor((seed) => runSeed(drawClientOptions(seed)));
const plantedForStuck = plantedFor((seed) => runSeed(drawStuckClientOptions(seed)));

/** What the bugs reach into. */
interface SessionInsides {
  readonly abandoned: boolean;
  blocked: number;
  readonly framer: RequestFramer;
  current: Request | null;
  abandon(): void;
  run(request: Request): void;
  answer(request: Request): void;
  releaseSlot(request: Request): void;
  leaveSlot(request: Request): void;
  readonly arena: Arena;
  readonly late: LateMemory;
  heldBytes: number;
}
interface RequestInsides extends Pick<Request, 'type' | 'range'> {
  readonly target: Export;
  readonly bio: Bio;
  readonly claim: RangeClaim;
  enter(step: number): void;
}

/** A WRITE of a copy of the memory, that nobody waits for. */
function writeUnwatched({ target, bio }: RequestInsides): void {
  const copy = new Bio();
  const { page, offset, length } = bio.ownVec(0);
  copy.op = bio.op;
  copy.flags = bio.flags;
  copy.sector = bio.sector;
  copy.sectors = bio.sectors;
  copy.setBuffer(page.slice(offset, offset + length), 0, length);
  copy.owner = { endIo: () => undefined };
  target.device.submit(copy);
  bio.error = 0;
  target.device.loop.defer(bio);
}

const changesData = (type: number): boolean =>
  type === COMMAND.WRITE || type === COMMAND.WRITE_ZEROES || type === COMMAND.TRIM;

type Changed<Args> = (session: SessionInsides, call: () => unknown, args: Args) => unknown;

function inSession<Args extends readonly unknown[] = [Request]>(
  name: string,
  changed: Changed<Args>,
): void {
  change(Session.prototype, name, changed);
}

export const CLIENT_MUTANTS: readonly Mutant[] = [
  planted('a reply carries the cookie of the one before it', 2, () => {
    const cookies = new WeakMap<ReplyQueue, number>();
    change<ReplyQueue, [Request]>(ReplyQueue.prototype, 'push', (queue, call, [request]) => {
      const before = queue.length > 0 ? cookies.get(queue) : undefined;
      cookies.set(queue, request.cookieLow);
      request.cookieLow = before ?? request.cookieLow;
      return call();
    });
  }),
  planted('a WRITE is answered before the device has ended it', 1, () =>
    change<RequestInsides, [ReqOp]>(Request.prototype, 'submit', (request, call, [op]) => {
      const { device } = request.target;
      const isWrite = op === REQ_OP.WRITE && request.type === COMMAND.WRITE;
      const submit = device.submit.bind(device);
      if (isWrite) device.submit = (): void => undefined;
      call();
      device.submit = submit;
      if (isWrite) writeUnwatched(request);
    }),
  ),
  planted('the memory of a READ is given back when its reply is queued', 1, () =>
    inSession('answer', (session, call, [request]) => {
      call();
      if (request.type === COMMAND.READ) session.releaseSlot(request);
    }),
  ),
  planted('the payload of a refused WRITE is taken for requests', 3, () =>
    inSession('acceptRequest', (session, call, [request]) => {
      if (request.error !== 0) session.framer.header.lengthBytes = 0;
      return call();
    }),
  ),
  planted('a flush covers what its own connection has written, and no other', 3, () => {
    const dirty = new WeakSet<SessionInsides>();
    inSession('run', (session, call, [request]) => {
      const isFlush = request.type === COMMAND.FLUSH && request.error === 0;
      if (changesData(request.type)) dirty.add(session);
      if (isFlush && !dirty.delete(session)) session.answer(request);
      else call();
    });
  }),
  planted('FUA is dropped in the session', 1, () =>
    change<Request>(Request.prototype, 'start', (request, call) => {
      request.flags &= ~COMMAND_FLAG.FUA;
      return call();
    }),
  ),
  planted('DF is ignored', 167, () =>
    change<Stretches>(Stretches.prototype, 'look', (_, call, [device, offset, bytes]) =>
      call(device, offset, bytes, false),
    ),
  ),
  planted('the error chunk of a READ is lost', 3, () =>
    change<{ pushRead(request: Request): void }, [Request]>(
      ReplyQueue.prototype,
      'pushError',
      (queue, call, [request]) => {
        const isRead = request.type === COMMAND.READ && request.lengthBytes > 0;
        if (isRead && request.error !== ERRNO.EINVAL) queue.pushRead(request);
        else call();
      },
    ),
  ),
  planted('a chunk says where its block begins, not its bytes', 2, () =>
    change<ReplyQueue, [Request]>(ReplyQueue.prototype, 'pushRead', (_, call, [request]) => {
      const { offset } = request;
      request.offset = request.range.coverStart;
      call();
      request.offset = offset;
    }),
  ),
  planted('what is under way when a connection is reset is forgotten', 2, () =>
    inSession('answer', (session, call) => (session.abandoned ? undefined : call())),
  ),
  planted('a WRITE is done though its payload never came whole', 3, () =>
    inSession('closeInput', (session, call) => {
      const { current } = session;
      const isHere = current !== null && current.slot >= 0 && current.error === 0;
      const isWrite = isHere && current.type === COMMAND.WRITE;
      if (isWrite) session.current = null;
      call();
      if (isWrite) session.run(current);
    }),
  ),
  planted('read-modify-writes of one block share it', 16, () =>
    change<RequestInsides>(Request.prototype, 'claimCover', (request) => {
      const { claim, target, range } = request;
      claim.start = range.coverStart / 512;
      claim.end = claim.start + range.coverBytes / 512;
      claim.exclusive = false;
      if (target.writes.acquire(claim)) request.enter(0);
    }),
  ),
  planted('what was once zeros is called zeros for ever', 159, () => {
    const seen = new WeakMap<MappedDevice, Set<number>>();
    change<MappedDevice, [number, number, Run]>(
      MappedDevice.prototype,
      'allocationAt',
      (device, call, [sector, , run]) => {
        call();
        const zeros = seen.get(device) ?? new Set<number>();
        seen.set(device, zeros);
        const isZero = (run.flags & RUN.ZERO) !== 0;
        for (let i = 0; isZero && i < run.sectors; i += 1) zeros.add(sector + i);
        if (!isZero && zeros.has(sector)) run.set(1, RUN.ZERO);
      },
    );
  }),
  plantedForStuck(
    'who waits for memory that a stuck leg has holds up all behind him in the line',
    33,
    () => change(Arena.prototype, 'isBarred', () => false),
  ),
  plantedForStuck(
    'a READ keeps the memory it has lost to a stuck leg until it has other',
    343,
    () =>
      inSession('memoryLost', (session, _, [request]) => {
        const { loan } = request;
        const lengthBytes = session.arena.slotBytes(request.slot);
        const kept = request.copyOfKept();
        loan.lend();
        session.leaveSlot(request);
        session.late.replace(lengthBytes, false, (slot) => {
          session.heldBytes += session.arena.slotBytes(slot);
          request.moveTo(slot, kept);
          loan.giveBack();
        });
      }),
  ),
  planted('DISC ends a connection before its requests are answered', 2, () =>
    inSession('endInput', (session) => session.abandon()),
  ),
  planted('bytes behind a request that waits for memory are dropped', 1, () =>
    inSession<[Uint8Array, number, number]>('consume', (session, call, [, start, end]) => {
      const taken = call();
      return session.blocked === 0 ? taken : end - start;
    }),
  ),
  planted('what waited is begun, though its client has hung up meanwhile', 9, () =>
    inSession('acceptRequest', (session, call) => {
      session.blocked = 0;
      return call();
    }),
  ),
];
