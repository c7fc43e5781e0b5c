/**
 * Defines the calls that the control (main) thread makes on a running device, and dispatches them
 * to their handlers.
 *
 * A handler runs in the thread that performs the device's I/O, which may be a worker thread.
 * Arguments and results are therefore plain data. Each handler replies exactly once, either
 * immediately or from a callback. Handlers must not use promises, because a worker thread never
 * returns to the Node.js event loop and would never run their continuations.
 *
 * A device-mapper table is replaced with the sequence `suspend`, `flush-suspended`, `Runner.swap`,
 * `resume`. Independently of `suspend`, a mirror's "peer-loss policy" can suspend I/O after the loss of a leg
 * on another host, to prevent a split brain (peer-loss.ts). A "leg" is a backing store of a device,
 * and an "upper device" is one that uses this device as a leg.
 */
import { ControlError } from '../../core/control/error.ts';
import { errnoName } from '../../core/base/errno.ts';
import type { Checkpoint } from '../../core/base/snapshots.ts';
import type { MappedDevice } from '../../core/dm/mapped-device.ts';
import { flushSuspended, resume, suspend } from '../../core/dm/suspend.ts';
import { TableError } from '../../core/dm/target.ts';
import type { SuperblockUpdate } from '../../core/mirror/superblock/update.ts';
import type { BuiltDevice } from './build-device.ts';
import { submitBlockCommand, type BlockResult, type BlockCommand } from '../legs/proxy-device.ts';
import { ioSuspendedError, checkIoNotSuspended } from './peer-loss.ts';
import { CHANGE_HANDLERS, type ChangeCalls } from './rpc-change.ts';
import { HANDOVER_HANDLERS, type HandoverCalls } from './rpc-handover.ts';
import { LEG_HANDLERS, type LegCalls, type RpcReply } from './rpc-legs.ts';
import { SNAPSHOT_HANDLERS, type SnapshotCalls } from './rpc-snapshots.ts';
import { runResyncCommand, runScrubCommand, getDeviceStats } from './rpc-sync.ts';
import type { DeviceStats, ResyncCommand, ScrubCommand, SyncCommandResult } from './rpc-sync.ts';
import type { QueueLimits } from '../../core/block/limits.ts';
import { getRuntimeStatus, type RuntimeStatus } from './status.ts';

/** The properties of an export that the control thread needs for the NBD handshake. */
export interface ExportInfo {
  readonly sizeBytes: number;
  readonly readOnly: boolean;
  readonly transmissionFlags: number;
  readonly preferredBlockBytes: number;
  /**
   * The size of the device. An upper device that uses this device as a leg needs this and `limits`.
   */
  readonly sectors: number;
  readonly limits: QueueLimits;
  readonly logicalBlockBytes: number;
  /** The NBD metadata contexts that the export supports for block status. */
  readonly contexts: readonly string[];
  /** The snapshots and bookmarks of the device, oldest first. */
  readonly checkpoints: readonly Checkpoint[];
}

/** The argument and result types of every call. */
interface DeviceCalls extends ChangeCalls, HandoverCalls, LegCalls, SnapshotCalls {
  /**
   * Returns the current status. `cells` is the width in characters of a text map of the mirror's
   * regions, and 0 or null omits the map.
   */
  status: { readonly args: { readonly cells: number } | null; readonly value: RuntimeStatus };
  /** Starts or stops a comparison of the mirror's legs, or reports its state. */
  scrub: { readonly args: ScrubCommand; readonly value: SyncCommandResult };
  /** Pauses or resumes the resync. */
  resync: { readonly args: ResyncCommand; readonly value: SyncCommandResult };
  stats: { readonly args: { readonly withLatencies: boolean }; readonly value: DeviceStats };
  /**
   * Rejects while the peer-loss policy suspends I/O. This lets a caller fail early, before doing
   * work that must be followed by a superblock update.
   */
  'check-not-awaiting-peer': { readonly args: null; readonly value: null };
  /** Fails the requests that wait for the last in-sync legs, and all others until a leg is back. */
  'abort-wait-for-last-legs': { readonly args: null; readonly value: null };
  /**
   * Suspends the device. Replies when no request is in flight and, with `flush`, when all writes
   * are durable. The flush is skipped if `isFlushedByUpper` is true. Rejects if the flush fails, or
   * if the peer-loss policy suspends I/O before or during the call.
   */
  suspend: { readonly args: { readonly flush: boolean }; readonly value: null };
  resume: { readonly args: null; readonly value: null };
  /**
   * Flushes a suspended device without a mirror before a table swap, unless `isFlushedByUpper` is
   * true. Rejects if the flush fails. With `allowDataLoss`, returns the errno instead, so that a dead
   * backing device can be replaced.
   */
  'flush-suspended': { readonly args: { readonly allowDataLoss: boolean }; readonly value: number };
  /**
   * Returns the leg states that the next superblock update would store, or null if the device is
   * not a mirror.
   */
  'get-leg-states': { readonly args: null; readonly value: SuperblockUpdate | null };
  /** Submits one bio to the device on behalf of another thread. See legs/proxy-device.ts. */
  block: { readonly args: BlockCommand; readonly value: BlockResult };
  /**
   * Sets whether an upper device uses this device as a leg, which makes the export read-only.
   * Returns the updated export properties.
   */
  'set-held-as-leg': {
    readonly args: { readonly isHeldAsLeg: boolean };
    readonly value: ExportInfo;
  };
  /** Gives the export to a mirror that uses it as a leg. See `ServedExport.handOver`. */
  'hand-over': { readonly args: { readonly activation: string }; readonly value: boolean };
  /**
   * Sends a message to the target that maps `sector`, like `dmsetup message`, and returns the
   * response.
   */
  message: {
    readonly args: { readonly sector: number; readonly words: readonly string[] };
    readonly value: string;
  };
}

export type CallName = keyof DeviceCalls;
export type CallArgs<C extends CallName> = DeviceCalls[C]['args'];
export type CallValue<C extends CallName> = DeviceCalls[C]['value'];

type Handlers = {
  /** A handler may throw a ControlError instead of calling `reply.reject`. */
  readonly [C in CallName]: (
    parts: BuiltDevice,
    args: CallArgs<C>,
    reply: RpcReply<CallValue<C>>,
  ) => void;
};

/**
 * Returns true if this device is not a mirror and is the leg of an upper device. Flushing is then
 * left to the upper device, because a flush error is reported only once, and the upper device must
 * see that error to know that writes were lost.
 */
function isFlushedByUpper({ mirror, exported }: Pick<BuiltDevice, 'mirror' | 'exported'>): boolean {
  return mirror === null && exported.isStackedOn;
}

/** The handler of each call. `DeviceCalls` describes what the calls do. */
const HANDLERS: Handlers = {
  status: (parts, args, reply) => {
    reply.done(getRuntimeStatus(parts, args?.cells ?? 0));
  },
  'check-not-awaiting-peer': ({ mirror }, _, reply) => {
    checkIoNotSuspended(mirror);
    reply.done(null);
  },
  'abort-wait-for-last-legs': ({ mirror }, _, reply) => {
    for (const { device } of mirror?.peerLossGate.awaitedLastLegs ?? [])
      device?.remote?.abort('the mirror is being removed');
    reply.done(null);
  },
  suspend: ({ mapped, mirror, exported }, { flush }, reply) => {
    checkIoNotSuspended(mirror);
    // If the peer-loss policy suspends I/O during this call, cancel the suspend. Otherwise it would
    // deadlock: the requests in flight wait for the lost leg, and the leg cannot be re-added until
    // this call has completed.
    if (mirror !== null) {
      mirror.peerLossGate.onSuspend = () => {
        const error = ioSuspendedError(mirror);
        if (error !== null && mapped.cancelSuspend()) reply.reject(error);
      };
    }
    suspend(mapped, flush && !isFlushedByUpper({ mirror, exported }), (errno) => {
      if (errno === 0) reply.done(null);
      else
        reply.reject(ioSuspendedError(mirror) ?? flushFailedError(mapped.name, 'suspend', errno));
    });
  },
  resume: ({ mapped }, _, reply) => {
    if (mapped.isSuspended) resume(mapped);
    reply.done(null);
  },
  'flush-suspended': (parts, { allowDataLoss }, reply) => {
    const onFlushed = (errno: number): void => {
      if (errno === 0 || allowDataLoss) reply.done(errno);
      else reply.reject(flushFailedError(parts.mapped.name, 'replace the table of', errno));
    };
    if (isFlushedByUpper(parts)) onFlushed(0);
    else flushSuspended(parts.mapped, onFlushed);
  },
  'get-leg-states': ({ mirror }, _, reply) => {
    reply.done(mirror === null ? null : mirror.buildUpdate());
  },
  block: ({ top }, command, reply) => {
    submitBlockCommand(top, command, (result) => reply.done(result));
  },
  'set-held-as-leg': (parts, { isHeldAsLeg }, reply) => {
    parts.exported.isStackedOn = isHeldAsLeg;
    reply.done(getExportInfo(parts));
  },
  'hand-over': ({ exported }, { activation }, reply) => {
    reply.done(exported.handOverSync(activation));
  },
  message: ({ mapped }, { sector, words }, reply) => {
    reply.done(message(mapped, sector, words));
  },
  ...CHANGE_HANDLERS,
  ...HANDOVER_HANDLERS,
  ...LEG_HANDLERS,
  ...SNAPSHOT_HANDLERS,
  scrub: (parts, command, reply) => {
    reply.done(runScrubCommand(parts, command));
  },
  resync: (parts, command, reply) => {
    reply.done(runResyncCommand(parts, command));
  },
  stats: (parts, { withLatencies }, reply) => {
    reply.done(getDeviceStats(parts, withLatencies));
  },
};

/** Returns the current properties of the device's export. */
export function getExportInfo({ exported, top }: BuiltDevice): ExportInfo {
  const { sizeBytes, readOnly, transmissionFlags } = exported;
  const { logicalBlockBytes, preferredBlockBytes, contexts } = exported;
  const { sectors, limits } = top;
  return {
    sizeBytes,
    readOnly,
    transmissionFlags,
    logicalBlockBytes,
    preferredBlockBytes,
    contexts,
    checkpoints: top.layer?.checkpoints ?? [],
    sectors,
    limits,
  };
}

/**
 * Returns the error for a failed flush. `outcome` is the operation that is refused, such as
 * "suspend".
 */
function flushFailedError(name: string, outcome: string, errno: number): ControlError {
  const reason = `the final flush or metadata update failed: ${errnoName(errno)}`;
  return new ControlError('io', `cannot ${outcome} device ${name}: ${reason}`);
}

/**
 * Sends a message to the target that maps `sector`, like `dmsetup message`, and returns the
 * response.
 * @throws ControlError with code `bad-argument` or `unsupported`
 */
function message(mapped: MappedDevice, sector: number, words: readonly string[]): string {
  if (sector >= mapped.sectors) {
    throw new ControlError(
      'bad-argument',
      `sector ${sector} is out of range for device ${mapped.name} (0 to ${mapped.sectors - 1})`,
    );
  }
  const { target } = mapped.table.find(sector);
  if (target.message === undefined) {
    const { name } = target.type;
    throw new ControlError(
      'unsupported',
      `device ${mapped.name}: the ${name} target does not support messages`,
    );
  }
  try {
    return target.message(words);
  } catch (error) {
    if (!(error instanceof TableError)) throw error;
    throw new ControlError('bad-argument', `device ${mapped.name}: ${error.message}`);
  }
}

/**
 * Runs a call on a device in the current thread. A ControlError that the handler throws rejects the
 * call.
 */
export function callDevice<C extends CallName>(
  parts: BuiltDevice,
  name: C,
  args: CallArgs<C>,
  reply: RpcReply<CallValue<C>>,
): void {
  try {
    HANDLERS[name](parts, args, reply);
  } catch (error) {
    if (!(error instanceof ControlError)) throw error;
    reply.reject(error);
  }
}
