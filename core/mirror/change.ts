// The types for changing a running mirror in place (lifecycle.ts).

import type { Completion } from '../block/loop.ts';
import type { DirtyLog } from './bitmap/write-intent.ts';
import type { Checksums } from './checksums/checksums.ts';
import type { PeerLossGate } from './legs/fencing.ts';
import type { LegHeartbeat } from './legs/heartbeat.ts';
import type { Resync } from './resync/resync.ts';
import type { Scrub } from './scrub/scrub.ts';
import type { RepairContext } from './state.ts';
import type { SuperblockUpdate } from './superblock/update.ts';

/** A mirror, together with the background tasks that have to be paused or stopped. */
export interface ChangeableMirror extends RepairContext {
  readonly dirtyLog: DirtyLog;
  readonly checksums: Checksums | null;
  readonly resync: Resync;
  readonly scrub: Scrub;
  readonly heartbeat: LegHeartbeat;
  readonly peerLossGate: PeerLossGate;
  markClean(): void;
  buildUpdate(): SuperblockUpdate;
  switchChecksums(isEnabled: boolean): void;
}

/** The device above the mirror, which holds back client requests (core/dm/mapped-device.ts). */
export interface ClientQueue {
  readonly isSuspended: boolean;
  suspendIo(onDrained: Completion): void;
  cancelSuspend(): boolean;
  resumeIo(): void;
}

/** Why a change has failed. With `peer-lost`, the peer-loss policy has suspended I/O. */
export type ChangeFailure = { readonly code: 'stopping' | 'peer-lost' };

/** Ends the task of a change. */
export class ChangeError extends Error {
  readonly failure: ChangeFailure;

  constructor(failure: ChangeFailure) {
    super(failure.code);
    this.failure = failure;
  }
}
