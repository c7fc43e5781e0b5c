/** What the control thread and a data-plane thread say to each other. Plain data, cloned. */
import type { LogFields } from '../../core/base/ports.ts';
import type { MirrorEvent } from '../../core/mirror/options.ts';
import type { NegotiatedOptions } from '../../core/nbd/negotiated.ts';
import type { ClientFds } from '../net/socket-handoff.ts';
import type { ObservedClose } from '../remote/fence.ts';
import type { CallArgs, CallName, CallValue, ExportInfo } from '../runtime/rpc.ts';
import type { RingProfile } from '../uring/setup.ts';
import type { LegHandle } from '../legs/open-leg.ts';
import type { StackedLegHandle } from '../legs/stack.ts';
import type { TableDefinition } from '../runtime/build-device.ts';
import type { Refusal } from '../../core/control/refusal.ts';

/** A table, and what it is made of. */
export interface WorkerTable {
  readonly definition: TableDefinition;
  readonly legs: readonly LegHandle[];
  readonly lower: readonly StackedLegHandle[];
  /** See `OpenLegs.setFile`. */
  readonly stateFile: LegHandle | null;
  /** Legs that are not there: path and why. */
  readonly missing: readonly (readonly [path: string, reason: string])[];
}

/** `workerData` of a data-plane thread. */
export interface ThreadOptions {
  /** An eventfd: written to when a message waits. */
  readonly wakeFd: number;
  readonly arenaBytes: number;
  readonly maxConnections: number;
  readonly stallTimeoutMs: number;
  readonly ringProfile: RingProfile;
}

/** To a thread. `device`: the number of a device there. */
export type ToThread =
  | { readonly kind: 'add'; readonly device: number; readonly spec: WorkerTable }
  | { readonly kind: 'device'; readonly device: number; readonly message: ToWorker }
  | { readonly kind: 'stall-timeout'; readonly stallTimeoutMs: number }
  /** No device is left. */
  | { readonly kind: 'end' };

export type FromThread =
  | { readonly device: number; readonly message: FromWorker }
  /** Its last word: it has broken a promise of ours, and ends. */
  | { readonly fatalError: string };

export type ToWorker =
  | {
      readonly kind: 'connect';
      readonly id: number;
      /** The thread's to close. */
      readonly fds: ClientFds;
      readonly earlyData: Uint8Array;
      readonly agreement: NegotiatedOptions;
    }
  | { readonly kind: 'hang-up'; readonly id: number }
  | { readonly kind: 'stand-down'; readonly id: number }
  | { readonly kind: 'drop'; readonly id: number; readonly reason: string }
  | ToWorkerLeg
  | { readonly kind: 'go' }
  | { readonly kind: 'call'; readonly id: number; readonly call: WorkerCall };

/** Of a remote leg's connections. `id`: its plan's. */
export type ToWorkerLeg =
  | {
      readonly kind: 'leg-link';
      readonly id: number;
      readonly slot: number;
      readonly fd: number;
      readonly isStructured: boolean;
      readonly allocationId: number | null;
    }
  | { readonly kind: 'leg-fenced'; readonly id: number; readonly slot: number }
  | {
      readonly kind: 'leg-refused';
      readonly id: number;
      readonly reason: string;
      readonly isTruncated: boolean;
    }
  | { readonly kind: 'leg-grown'; readonly id: number; readonly sectors: number }
  | { readonly kind: 'leg-renew'; readonly id: number }
  /** Nothing comes about it any more. */
  | { readonly kind: 'leg-closed'; readonly id: number };

export type FromWorkerLeg =
  | { readonly kind: 'leg-connect'; readonly id: number; readonly slot: number }
  /** The thread has let go of the connection; `end`: how it has ended, null if that is still to be seen. */
  | {
      readonly kind: 'leg-fence';
      readonly id: number;
      readonly slot: number;
      readonly end: ObservedClose | null;
    };

export type WorkerCall =
  /** One of daemon/runtime/rpc.ts. */
  | { readonly name: 'device'; readonly call: CallName; readonly args: CallArgs<CallName> }
  /** Another table for a device that is suspended and frozen; answered with its ExportInfo. */
  | { readonly name: 'swap'; readonly next: WorkerTable }
  /** From now on requests get ESHUTDOWN; answered when none is with the device. */
  | { readonly name: 'shut-down' }
  /** Flush, mark clean. Answered with an errno. */
  | { readonly name: 'settle' }
  /** Answered when the legs may be closed; nothing may come after. */
  | { readonly name: 'leave' };

export type LogLevel = 'info' | 'warn' | 'error';

export type FromWorker =
  | { readonly kind: 'ready'; readonly exportInfo: ExportInfo }
  /** Instead of `ready`: the device cannot be made of this. */
  | {
      readonly kind: 'unfit';
      readonly code: string;
      readonly reason: string;
      readonly refusal?: Refusal | undefined;
    }
  | { readonly kind: 'closed'; readonly id: number; readonly reason: string }
  | FromWorkerLeg
  | { readonly kind: 'event'; readonly event: MirrorEvent }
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

export type WorkerCallResult = CallValue<CallName> | ExportInfo | number;
