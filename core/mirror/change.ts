// The types for changing a running mirror in place (lifecycle.ts and grow.ts).

import type { Completion } from '../block/loop.ts';
import type { Task } from '../block/task.ts';
import type { DirtyLog } from './bitmap/write-intent.ts';
import type { Checksums } from './checksums/checksums.ts';
import type { PeerLossGate } from './legs/fencing.ts';
import type { LegHeartbeat } from './legs/heartbeat.ts';
import type { Leg } from './legs/leg.ts';
import type { Resync } from './resync/resync.ts';
import type { Scrub } from './scrub/scrub.ts';
import type { RepairContext } from './state.ts';

export interface ChangeableMirror extends RepairContext {
  readonly removingLegs: readonly Leg[];
  readonly dirtyLog: DirtyLog;
  readonly checksums: Checksums | null;
  readonly resync: Resync;
  readonly scrub: Scrub;
  readonly heartbeat: LegHeartbeat;
  readonly peerLossGate: PeerLossGate;
  switchChecksums(isEnabled: boolean): void;
  switchSize(sectors: number, originSectors: number | undefined): void;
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
  | { readonly code: 'not-in-sync' | 'leg-too-small'; readonly leg: string }
  | { readonly code: 'io'; readonly errno: number; readonly leg: string | null };

/** Ends the task of a change. */
export class ChangeError extends Error {
  readonly failure: ChangeFailure;

  constructor(failure: ChangeFailure) {
    super(failure.code);
    this.failure = failure;
  }
}
