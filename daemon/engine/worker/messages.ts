/**
 * The messages between the control thread and an I/O thread. Messages are copied with the
 * structured clone algorithm, so they contain only plain data.
 *
 * `ToThread` and `FromThread` are the outer messages. They wrap `ToWorker` and `FromWorker`, which
 * concern one device. The control thread opens all legs and connections, and the I/O thread does
 * the I/O on them.
 */
import type { LogFields } from '../../../core/base/ports.ts';
import type { MirrorEvent } from '../../../core/mirror/options.ts';
import type { NegotiatedOptions } from '../../../core/nbd/negotiated.ts';
import type { ClientSocket } from '../../nbd/server/socket-handoff.ts';
import type { ObservedClose } from '../../nbd/remote/fence.ts';
import type { CallArgs, CallName, CallValue, ExportInfo } from '../running-device/rpc.ts';
import type { TlsHandle } from '../../nbd/tls/session.ts';
import type { PoolCall } from '../uring/pool-call.ts';
import type { RingProfile } from '../uring/setup.ts';
import type { LegHandle } from '../../legs/open-leg.ts';
import type { BuildDefinition } from '../running-device/build-device.ts';
import type { SnapshotMessage } from '../running-device/top-device.ts';
import type { Refusal } from '../../../core/control/refusal.ts';

export interface WorkerDeviceSpec {
  readonly definition: BuildDefinition;
  readonly legs: readonly LegHandle[];
  /**
   * The open mirror state file, which records the legs that are in sync, or null if there is none.
   */
  readonly stateFile: LegHandle | null;
  readonly missing: readonly (readonly [path: string, reason: string])[];
}

/** The `workerData` of an I/O thread. */
export interface ThreadOptions {
  /** An eventfd to which the control thread writes after posting a message. */
  readonly wakeFd: number;
  readonly arenaBytes: number;
  readonly maxConnections: number;
  readonly stallTimeoutMs: number;
  readonly ringProfile: RingProfile;
}

/** A message to an I/O thread. `device` is the number of a device within that thread. */
export type ToThread =
  | { readonly kind: 'add'; readonly device: number; readonly spec: WorkerDeviceSpec }
  | { readonly kind: 'device'; readonly device: number; readonly message: ToWorker }
  | { readonly kind: 'stall-timeout'; readonly stallTimeoutMs: number }
  | { readonly kind: 'pool-result'; readonly id: number; readonly result: number }
  /** Asks for `pong`, which shows that the thread's event loop is running. */
  | { readonly kind: 'ping' }
  /** Ends the thread, which must have no devices left. */
  | { readonly kind: 'end' };

export type FromThread =
  | { readonly device: number; readonly message: FromWorker }
  | { readonly pong: true }
  /** Asks for a system call on libuv's thread pool. The answer is `pool-result`. */
  | { readonly poolCall: PoolCall; readonly id: number }
  /**
   * The thread's last message before it exits because of an internal error or a failed ring setup.
   */
  | { readonly fatalError: string };

/**
 * A message to one device. `id` identifies the client, or the call in a `call` message. `hang-up`
 * stops reading from a client and answers the accepted requests. `quiesce` does the same, but first
 * waits for the client to stop sending. `drop` disconnects without answering. `start-mirror` starts
 * the mirror's background work.
 */
export type ToWorker =
  | {
      readonly kind: 'connect';
      readonly id: number;
      /** The I/O thread takes ownership of this socket. */
      readonly socket: ClientSocket;
      readonly earlyData: Uint8Array;
      readonly agreement: NegotiatedOptions;
      /** The ID of the snapshot that the client has opened, `incoming`, or null for the device itself. */
      readonly snapshotId: string | null;
    }
  | { readonly kind: 'hang-up'; readonly id: number }
  | { readonly kind: 'quiesce'; readonly id: number }
  | { readonly kind: 'drop'; readonly id: number; readonly reason: string }
  | ToWorkerLeg
  | { readonly kind: 'start-mirror' }
  | { readonly kind: 'call'; readonly id: number; readonly call: WorkerCall };

/**
 * A message about the connections of a remote leg, which is a leg that is an NBD export. `id` is
 * the leg's `RemoteLegSpec.id`, and `slot` selects one of its connections.
 * - `leg-link` delivers a connection that has finished the NBD handshake. `isStructured` is true if
 *   the server sends structured replies. `allocationId` is the context ID of base:allocation, or
 *   null.
 * - `leg-fenced` confirms that the writes of a lost connection can no longer take effect.
 * - `leg-refused` reports that the leg has failed permanently, because the export has changed
 *   incompatibly or another host has taken it over. `isTruncated` means that the export has become
 *   smaller.
 * - `leg-grown` reports a larger export size.
 * - `leg-reconnect` asks for all connections to be replaced once the leg is idle.
 */
export type ToWorkerLeg =
  | {
      readonly kind: 'leg-link';
      readonly id: number;
      readonly slot: number;
      readonly fd: number;
      readonly tls?: TlsHandle | undefined;
      readonly isStructured: boolean;
      readonly allocationId: number | null;
      readonly verifier?: string | undefined;
    }
  | { readonly kind: 'leg-fenced'; readonly id: number; readonly slot: number }
  | {
      readonly kind: 'leg-refused';
      readonly id: number;
      readonly reason: string;
      readonly isTruncated: boolean;
    }
  | { readonly kind: 'leg-grown'; readonly id: number; readonly sectors: number }
  | { readonly kind: 'leg-reconnect'; readonly id: number }
  /** The last message about this leg. */
  | { readonly kind: 'leg-closed'; readonly id: number };

/** A request from a remote leg to the control thread. `leg-connect` asks for a new connection. */
export type FromWorkerLeg =
  | { readonly kind: 'leg-connect'; readonly id: number; readonly slot: number }
  /**
   * Asks the control thread to fence a lost connection, that is, to make sure that the connection's
   * writes can no longer take effect. The I/O thread has stopped using the connection. `end` says
   * how the connection ended, or is null if that is not known yet.
   */
  | {
      readonly kind: 'leg-fence';
      readonly id: number;
      readonly slot: number;
      readonly end: ObservedClose | null;
    };

/** A request that the device answers with an `answer` or `refused` message. */
export type WorkerCall =
  /** Runs one of the calls in daemon/engine/running-device/rpc.ts. */
  | { readonly name: 'device'; readonly call: CallName; readonly args: CallArgs<CallName> }
  /** See `Runner.replace`. The answer is the new ExportInfo. */
  | { readonly name: 'replace'; readonly next: WorkerDeviceSpec }
  /** See `Runner.forward`. The control thread closes the descriptor after the answer. */
  | { readonly name: 'forward'; readonly fd: number; readonly tls: TlsHandle | undefined }
  /**
   * Makes new requests fail with ESHUTDOWN. Answered when the device has no client request in
   * flight.
   */
  | { readonly name: 'shut-down' }
  /** Submits the queued io_uring operations, so that the control thread can close their descriptors. */
  | { readonly name: 'submit' }
  /**
   * Flushes the device, marks a mirror clean and drops all clients. The answer is 0 or an errno.
   */
  | { readonly name: 'stop' }
  /** Removes the device. Answered when the legs may be closed. No further message may follow. */
  | { readonly name: 'remove' };

export type LogLevel = 'info' | 'warn' | 'error';

/**
 * A message from one device. `closed` reports the end of the connection of client `id`. `event`
 * reports a state change of a mirror, and `log` carries an entry for the daemon's log. `answer` and
 * `refused` carry the result or the error of the call `id`.
 */
export type FromWorker =
  | { readonly kind: 'ready'; readonly exportInfo: ExportInfo }
  /**
   * Sent instead of `ready` if the device cannot be built. Carries the fields of a ControlError.
   */
  | {
      readonly kind: 'build-failed';
      readonly code: string;
      readonly reason: string;
      readonly refusal?: Refusal | undefined;
    }
  /** `byRequest` is true if the client sent NBD_CMD_DISC. */
  | {
      readonly kind: 'closed';
      readonly id: number;
      readonly reason: string;
      readonly byRequest?: boolean;
    }
  /** The client has been sent an error. */
  | { readonly kind: 'error-reply'; readonly id: number }
  | FromWorkerLeg
  | { readonly kind: 'event'; readonly event: MirrorEvent }
  | { readonly kind: 'snapshot-event'; readonly event: SnapshotMessage }
  /** The snapshot layer has changed the size or the checkpoints. */
  | { readonly kind: 'export-changed'; readonly exportInfo: ExportInfo }
  | {
      readonly kind: 'log';
      readonly level: LogLevel;
      readonly fields: LogFields;
      readonly message: string;
    }
  | { readonly kind: 'answer'; readonly id: number; readonly value: WorkerCallResult }
  | {
      readonly kind: 'refused';
      readonly id: number;
      readonly code: string;
      readonly reason: string;
      readonly refusal?: Refusal | undefined;
    };

export type WorkerCallResult = CallValue<CallName> | ExportInfo | number | string;
