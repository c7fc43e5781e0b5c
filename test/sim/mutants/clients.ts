// Mutants (injected bugs, see inject.ts) for the NBD server in core/export. The scenarios send
// their requests over simulated NBD connections.
//
// A session is the server's state for one connection. The arena is the buffer pool that all
// sessions share, and a slot is one request's buffer in the arena. The buffer of a request that
// timed out on a stalled leg is quarantined until the leg has completed the request.
import { ERRNO } from '../../../core/base/errno.ts';
import { Arena } from '../../../core/block/arena.ts';
import { Bio } from '../../../core/block/bio.ts';
import { REQ_OP, type ReqOp } from '../../../core/block/op.ts';
import type { RangeLockRequest } from '../../../core/block/range-lock.ts';
import { EXTENT_FLAG, type Extent } from '../../../core/block/extent.ts';
import { SuspendableDevice } from '../../../core/target/suspendable.ts';
import type { Export } from '../../../core/export/export.ts';
import type { ReplacementBuffers } from '../../../core/export/buffer-quarantine.ts';
import { ReplyQueue } from '../../../core/export/reply-queue.ts';
import { ExportRequest } from '../../../core/export/request.ts';
import { Session } from '../../../core/export/session.ts';
import { ReadExtents } from '../../../core/export/read-extents.ts';
import { COMMAND, COMMAND_FLAG } from '../../../core/nbd/proto.ts';
import type { RequestFramer } from '../../../core/nbd/transmission.ts';
import { genClientOptions, genStalledClientOptions } from '../clients/options.ts';
import { patchMethod, mutantFactory, type Mutant } from './inject.ts';
import { runSwarm } from '../scenarios/swarm.ts';

const clientMutant = mutantFactory((seed) => runSwarm(genClientOptions(seed)));
/**
 * Defines a mutant whose scenario has legs that hang repeatedly and the smallest possible arena.
 */
const stalledClientMutant = mutantFactory((seed) => runSwarm(genStalledClientOptions(seed)));

/** The members of `Session`, mostly private, that the mutants use. */
interface SessionInternals {
  readonly abandoned: boolean;
  blocked: number;
  readonly framer: RequestFramer;
  current: ExportRequest | null;
  abandon(): void;
  execute(request: ExportRequest): void;
  queueReply(request: ExportRequest): void;
  releaseSlot(request: ExportRequest): void;
  quarantineBuffer(request: ExportRequest): void;
  readonly arena: Arena;
  readonly replacementBuffers: ReplacementBuffers;
  heldBytes: number;
}
/** The members of `ExportRequest`, mostly private, that the mutants use. */
interface RequestInternals extends Pick<ExportRequest, 'type' | 'range'> {
  readonly target: Export;
  readonly bio: Bio;
  readonly rangeLock: RangeLockRequest;
  enterStep(step: number): void;
}

/**
 * Submits a copy of the request's WRITE, with a private buffer, and completes the original bio
 * successfully without waiting for the copy.
 */
function submitDetachedWrite({ target, bio }: RequestInternals): void {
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

const isWriteCommand = (type: number): boolean =>
  type === COMMAND.WRITE || type === COMMAND.WRITE_ZEROES || type === COMMAND.TRIM;

type SessionPatch<Args> = (session: SessionInternals, call: () => unknown, args: Args) => unknown;

/**
 * Patches the method `name` of `Session`. By default the method takes one request. The patch
 * receives the session, a function that calls the original method, and the arguments.
 */
function patchSession<Args extends readonly unknown[] = [ExportRequest]>(
  name: string,
  patch: SessionPatch<Args>,
): void {
  patchMethod(Session.prototype, name, patch);
}

export const CLIENT_MUTANTS: readonly Mutant[] = [
  clientMutant('send a reply with the cookie of the previous reply', 2, () => {
    const cookies = new WeakMap<ReplyQueue, number>();
    patchMethod<ReplyQueue, [ExportRequest]>(
      ReplyQueue.prototype,
      'push',
      (queue, call, [request]) => {
        const previous = queue.length > 0 ? cookies.get(queue) : undefined;
        cookies.set(queue, request.cookieLow);
        request.cookieLow = previous ?? request.cookieLow;
        return call();
      },
    );
  }),
  clientMutant('acknowledge a WRITE before the device completes it', 1, () =>
    patchMethod<RequestInternals, [ReqOp]>(
      ExportRequest.prototype,
      'submit',
      (request, call, [op]) => {
        const { device } = request.target;
        const isWrite = op === REQ_OP.WRITE && request.type === COMMAND.WRITE;
        const submit = device.submit.bind(device);
        if (isWrite) device.submit = (): void => undefined;
        call();
        device.submit = submit;
        if (isWrite) submitDetachedWrite(request);
      },
    ),
  ),
  clientMutant('release the buffer of a READ when its reply is queued', 1, () =>
    patchSession('queueReply', (session, call, [request]) => {
      call();
      if (request.type === COMMAND.READ) session.releaseSlot(request);
    }),
  ),
  clientMutant('parse the payload of a rejected WRITE as requests', 6, () =>
    patchSession('acceptRequest', (session, call, [request]) => {
      if (request.error !== 0) session.framer.header.lengthBytes = 0;
      return call();
    }),
  ),
  clientMutant('skip a FLUSH if only other connections have written', 4, () => {
    const dirty = new WeakSet<SessionInternals>();
    patchSession('execute', (session, call, [request]) => {
      const isFlush = request.type === COMMAND.FLUSH && request.error === 0;
      if (isWriteCommand(request.type)) dirty.add(session);
      if (isFlush && !dirty.delete(session)) session.queueReply(request);
      else call();
    });
  }),
  clientMutant('drop the FUA flag in the session', 1, () =>
    patchMethod<ExportRequest>(ExportRequest.prototype, 'start', (request, call) => {
      request.flags &= ~COMMAND_FLAG.FUA;
      return call();
    }),
  ),
  clientMutant('ignore the DF (do not fragment) flag', 167, () =>
    patchMethod<ReadExtents>(ReadExtents.prototype, 'scan', (_, call, [device, offset, bytes]) =>
      call(device, offset, bytes, false),
    ),
  ),
  clientMutant('send data instead of the error chunk of a failed READ', 3, () =>
    patchMethod<{ pushRead(request: ExportRequest): void }, [ExportRequest]>(
      ReplyQueue.prototype,
      'pushError',
      (queue, call, [request]) => {
        const isRead = request.type === COMMAND.READ && request.lengthBytes > 0;
        if (isRead && request.error !== ERRNO.EINVAL) queue.pushRead(request);
        else call();
      },
    ),
  ),
  clientMutant('send the block-aligned offset in a READ chunk', 2, () =>
    patchMethod<ReplyQueue, [ExportRequest]>(
      ReplyQueue.prototype,
      'pushRead',
      (_, call, [request]) => {
        const { offset } = request;
        request.offset = request.range.alignedStart;
        call();
        request.offset = offset;
      },
    ),
  ),
  clientMutant('leak the in-flight requests of a reset connection', 2, () =>
    patchSession('queueReply', (session, call) => (session.abandoned ? undefined : call())),
  ),
  clientMutant('execute a WRITE whose payload is incomplete', 11, () =>
    patchSession('closeInput', (session, call) => {
      const { current } = session;
      const hasBuffer = current !== null && current.slot >= 0 && current.error === 0;
      const isWrite = hasBuffer && current.type === COMMAND.WRITE;
      if (isWrite) session.current = null;
      call();
      if (isWrite) session.execute(current);
    }),
  ),
  clientMutant('take a shared lock for a read-modify-write', 16, () =>
    patchMethod<RequestInternals>(ExportRequest.prototype, 'lockAlignedRange', (request) => {
      const { rangeLock, target, range } = request;
      rangeLock.start = range.alignedStart / 512;
      rangeLock.end = rangeLock.start + range.alignedBytes / 512;
      rangeLock.exclusive = false;
      if (target.writeLock.acquire(rangeLock)) request.enterStep(0);
    }),
  ),
  clientMutant('keep reporting a sector as zero after it is written', 29, () => {
    const seen = new WeakMap<SuspendableDevice, Set<number>>();
    patchMethod<SuspendableDevice, [number, number, Extent]>(
      SuspendableDevice.prototype,
      'getAllocation',
      (device, call, [sector, , run]) => {
        call();
        const zeros = seen.get(device) ?? new Set<number>();
        seen.set(device, zeros);
        const isZero = (run.flags & EXTENT_FLAG.ZERO) !== 0;
        for (let i = 0; isZero && i < run.sectors; i += 1) zeros.add(sector + i);
        if (!isZero && zeros.has(sector)) run.set(1, EXTENT_FLAG.ZERO);
      },
    );
  }),
  stalledClientMutant(
    'let a request that waits for quarantined memory block the allocation queue',
    5,
    () => patchMethod(Arena.prototype, 'isBlockedByQuarantine', () => false),
  ),
  stalledClientMutant(
    'keep a quarantined READ buffer pinned until its replacement is allocated',
    206,
    () =>
      patchSession('onBufferQuarantined', (session, _, [request]) => {
        const { bufferRef } = request;
        const lengthBytes = session.arena.slotBytes(request.slot);
        const kept = request.copyRetainedData();
        bufferRef.pin();
        session.quarantineBuffer(request);
        session.replacementBuffers.allocate(lengthBytes, false, (slot) => {
          session.heldBytes += session.arena.slotBytes(slot);
          request.resumeInSlot(slot, kept);
          bufferRef.unpin();
        });
      }),
  ),
  clientMutant('close the connection on DISC before sending outstanding replies', 2, () =>
    patchSession('endInput', (session) => session.abandon()),
  ),
  clientMutant('drop the bytes that follow a request that waits for memory', 1, () =>
    patchSession<[Uint8Array, number, number]>('consume', (session, call, [, start, end]) => {
      const taken = call();
      return session.blocked === 0 ? taken : end - start;
    }),
  ),
  clientMutant('start a blocked request although its client has disconnected', 6, () =>
    patchSession('acceptRequest', (session, call) => {
      session.blocked = 0;
      return call();
    }),
  ),
];
