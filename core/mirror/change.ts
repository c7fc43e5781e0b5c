// The types and shared steps for changing a running mirror in place (lifecycle.ts, grow.ts and shrink.ts).

import { assert, getItem } from '../base/assert.ts';
import { ERRNO } from '../base/errno.ts';
import type { Completion } from '../block/loop.ts';
import { REQ_FLAG, REQ_OP, type ReqOp } from '../block/op.ts';
import type { Task } from '../block/task.ts';
import { DmIoRequest } from '../dm-io/request.ts';
import type { DirtyLog } from './bitmap/write-intent.ts';
import type { Checksums } from './checksums/checksums.ts';
import type { SectorRange } from './format/layout.ts';
import { submitRequest } from './format/read.ts';
import type { PeerLossGate } from './legs/fencing.ts';
import type { LegHeartbeat } from './legs/heartbeat.ts';
import type { Leg } from './legs/leg.ts';
import type { Resync } from './resync/resync.ts';
import type { Scrub } from './scrub/scrub.ts';
import type { ZeroingContext } from './state.ts';
import type { Zeroing } from './zeroing/zeroing.ts';

export interface ChangeableMirror extends ZeroingContext {
  readonly removingLegs: readonly Leg[];
  readonly dirtyLog: DirtyLog;
  readonly checksums: Checksums | null;
  readonly resync: Resync;
  readonly scrub: Scrub;
  readonly zeroing: Zeroing;
  readonly heartbeat: LegHeartbeat;
  readonly peerLossGate: PeerLossGate;
  switchChecksums(isEnabled: boolean): void;
  switchSize(sectors: number, originSectors: number | undefined, firstUnzeroed: number): void;
  switchToSmallerSize(sectors: number, originSectors: number): void;
  onLayoutChanged(): void;
}

export interface ChangeSteps {
  readonly isStopping: boolean;
  whilePaused(clients: ClientQueue, task: Task): Task;
  waitUnlessPeerLost<T = void>(start: (done: (value: T) => void) => void): Task<T>;
  flushAndCommit(): Task<number>;
  waitForCommit(): Task<number>;
}

/** The device above the mirror, which holds back client requests (core/target/suspendable.ts). */
export interface ClientQueue {
  readonly isSuspended: boolean;
  suspendIo(onDrained: Completion): void;
  cancelSuspend(): boolean;
  resumeIo(): void;
}

/** Why a change has failed. With `peer-lost`, the peer-loss policy has suspended I/O. */
export type ChangeFailure =
  | { readonly code: 'stopping' | 'peer-lost' }
  | { readonly code: 'not-in-sync' | 'leg-changed' | 'leg-too-small'; readonly leg: string }
  | { readonly code: 'io'; readonly errno: number; readonly leg: string | null };

/** Ends the task of a change. */
export class ChangeError extends Error {
  readonly failure: ChangeFailure;

  constructor(failure: ChangeFailure) {
    super(failure.code);
    this.failure = failure;
  }
}

export function throwIfFailed(errno: number, leg: Leg | null): void {
  if (errno !== ERRNO.OK) throw new ChangeError({ code: 'io', errno, leg: leg?.name ?? null });
}

/**
 * Runs one request under the leg's timeout, and returns 0 or an errno. A write has no FUA, because
 * its failure could then mean that client writes were lost as well.
 */
export function* transferOnLeg(
  { ioClient, settings }: ChangeableMirror,
  leg: Leg,
  op: ReqOp,
  { firstSector, sectors }: SectorRange,
  bytes: Uint8Array | null,
): Task<number> {
  assert(leg.device !== null, 'an active leg has no device');
  const request = new DmIoRequest();
  request.op = op;
  const keepsSpace = op === REQ_OP.WRITE_ZEROES && settings.preallocate === true;
  request.flags = REQ_FLAG.META | (keepsSpace ? REQ_FLAG.NOUNMAP : 0);
  if (bytes === null) request.memory.setNone();
  else request.memory.setBytes(bytes, 0);
  request.addRegion(leg.device, firstSector, sectors);
  leg.beginIo();
  const errno = getItem(yield* submitRequest(ioClient, request), 0);
  leg.finishIo();
  return errno;
}
