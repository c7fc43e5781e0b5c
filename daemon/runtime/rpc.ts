/**
 * What the control plane asks of a device where it lives: in this thread, or in one of its own.
 * Arguments and answers are plain data, for they may cross threads. A handler answers once, at once
 * or later, with callbacks: a data-plane thread never returns to Node's loop, so promises end nowhere.
 */
import { ControlError } from '../../core/control/error.ts';
import { errnoName } from '../../core/base/errno.ts';
import type { MappedDevice } from '../../core/dm/mapped-device.ts';
import { flushSuspended, resume, suspend } from '../../core/dm/suspend.ts';
import { TableError } from '../../core/dm/target.ts';
import type { SuperblockUpdate } from '../../core/mirror/superblock/update.ts';
import type { BuiltDevice } from './build-device.ts';
import { submitBlockCommand, type BlockResult, type BlockCommand } from '../legs/proxy-device.ts';
import { ioSuspendedError, checkIoNotSuspended } from './peer-loss.ts';
import { LEG_HANDLERS, type LegCalls, type RpcReply } from './rpc-legs.ts';
import { runResyncCommand, runScrubCommand, getDeviceStats } from './rpc-sync.ts';
import type { DeviceStats, ResyncCommand, ScrubCommand, SyncCommandResult } from './rpc-sync.ts';
import type { QueueLimits } from '../../core/block/limits.ts';
import { getRuntimeStatus, type RuntimeStatus } from './status.ts';

/** What clients negotiate about; the device itself is in the worker. */
export interface ExportInfo {
  readonly sizeBytes: number;
  readonly readOnly: boolean;
  readonly transmissionFlags: number;
  readonly preferredBlockBytes: number;
  /** Of the device itself, for one that stands on it. */
  readonly sectors: number;
  readonly limits: QueueLimits;
  readonly logicalBlockBytes: number;
  readonly contexts: readonly string[];
}

/** Every call: its arguments and its answer. */
interface DeviceCalls extends LegCalls {
  /** `cells`: width of the region map; 0: none is wanted. */
  snapshot: { readonly args: { readonly cells: number } | null; readonly value: RuntimeStatus };
  scrub: { readonly args: ScrubCommand; readonly value: SyncCommandResult };
  resync: { readonly args: ResyncCommand; readonly value: SyncCommandResult };
  stats: { readonly args: { readonly withLatencies: boolean }; readonly value: DeviceStats };
  /** Refuses while the mirror holds its clients: for who has something to do before he needs a record. */
  'check-not-held': { readonly args: null; readonly value: null };
  /** Answered when nothing is under way; with `flush`, when all is durable. */
  suspend: { readonly args: { readonly flush: boolean }; readonly value: null };
  resume: { readonly args: null; readonly value: null };
  /**
   * A suspended device makes ready for another table: all is durable, its mirror records no more. `mayLose`: without
   * a mirror it does so too when its flush fails, which is the way off a path that is dead.
   */
  freeze: { readonly args: { readonly allowDataLoss: boolean }; readonly value: FreezeResult };
  /** It keeps its table after all. */
  thaw: { readonly args: null; readonly value: null };
  /** Who is in sync, as it would be recorded; null for a table without a mirror. */
  'mirror-record': { readonly args: null; readonly value: SuperblockUpdate | null };
  /** For a device above that lives elsewhere: legs/proxy-device.ts. */
  block: { readonly args: BlockCommand; readonly value: BlockResult };
  /** Lent to a device that stands on it, or not any more; what its clients are told from now on. */
  lend: { readonly args: { readonly isLent: boolean }; readonly value: ExportInfo };
  'has-other-writer': { readonly args: { readonly id: string }; readonly value: boolean };
  message: {
    readonly args: { readonly sector: number; readonly words: readonly string[] };
    readonly value: string;
  };
}

interface FreezeResult {
  readonly record: SuperblockUpdate | null;
  readonly eventNr: number;
  /** Of the flush. */
  readonly errno: number;
}

export type CallName = keyof DeviceCalls;
export type CallArgs<C extends CallName> = DeviceCalls[C]['args'];
export type CallValue<C extends CallName> = DeviceCalls[C]['value'];

type Handlers = {
  /** May also throw a ControlError: the same as `refuse`. */
  readonly [C in CallName]: (
    parts: BuiltDevice,
    args: CallArgs<C>,
    reply: RpcReply<CallValue<C>>,
  ) => void;
};

/** The device that stands on this one flushes what it wrote, and is the one to hear of an error. */
function isFlushedByUpper({ mirror, exported }: Pick<BuiltDevice, 'mirror' | 'exported'>): boolean {
  return mirror === null && exported.isStackedOn;
}

const HANDLERS: Handlers = {
  snapshot: (parts, args, reply) => {
    reply.done(getRuntimeStatus(parts, args?.cells ?? 0));
  },
  'check-not-held': ({ mirror }, _, reply) => {
    checkIoNotSuspended(mirror);
    reply.done(null);
  },
  suspend: ({ mapped, mirror, exported }, { flush }, reply) => {
    checkIoNotSuspended(mirror);
    // Requests under way would not end, and the leg that they wait for cannot come back before this has.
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
    resume(mapped);
    reply.done(null);
  },
  freeze: ({ mapped, mirror, exported }, { allowDataLoss }, reply) => {
    if (isFlushedByUpper({ mirror, exported })) {
      reply.done({ record: null, eventNr: 0, errno: 0 });
      return;
    }
    flushSuspended(mapped, (errno) => {
      // One that waited for a record is gone now.
      const [removingLeg] = mirror?.removingLegs ?? [];
      if (mirror === null && (errno === 0 || allowDataLoss)) {
        reply.done({ record: null, eventNr: 0, errno });
      } else if (mirror === null || errno !== 0) {
        reply.reject(
          ioSuspendedError(mirror) ?? flushFailedError(mapped.name, 'replace the table of', errno),
        );
      } else if (removingLeg !== undefined) {
        const reason = `leg ${removingLeg.name} of ${mapped.name} is being removed`;
        reply.reject(new ControlError('busy', reason));
      } else {
        mirror.lifecycle.freeze((record) => {
          if (!mirror.hasAbandonedIo()) {
            reply.done({ record, eventNr: mirror.eventNr, errno });
            return;
          }
          // The next table would take the leg in while old writes may still land there.
          mirror.lifecycle.thaw();
          const busyLegName =
            mirror.legs.find(({ inFlight }) => inFlight > 0)?.name ?? '(being removed)';
          reply.reject(busyLegError(mapped.name, busyLegName));
        });
      }
    });
  },
  thaw: ({ mirror }, _, reply) => {
    mirror?.lifecycle.thaw();
    reply.done(null);
  },
  'mirror-record': ({ mirror }, _, reply) => {
    reply.done(mirror === null ? null : mirror.buildUpdate());
  },
  block: ({ mapped }, command, reply) => {
    submitBlockCommand(mapped, command, (result) => reply.done(result));
  },
  lend: (parts, { isLent: isStackedOn }, reply) => {
    parts.exported.isStackedOn = isStackedOn;
    reply.done(getExportInfo(parts));
  },
  'has-other-writer': ({ exported }, { id }, reply) => {
    reply.done(exported.hasOtherWriterSync(id));
  },
  message: ({ mapped }, { sector, words }, reply) => {
    reply.done(message(mapped, sector, words));
  },
  ...LEG_HANDLERS,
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

export function getExportInfo({ exported, mapped }: BuiltDevice): ExportInfo {
  const { sizeBytes, readOnly, transmissionFlags } = exported;
  const { logicalBlockBytes, preferredBlockBytes, contexts } = exported;
  const { sectors, limits } = mapped;
  return {
    sizeBytes,
    readOnly,
    transmissionFlags,
    logicalBlockBytes,
    preferredBlockBytes,
    contexts,
    sectors,
    limits,
  };
}

function busyLegError(name: string, leg: string): ControlError {
  const reason = 'has timed-out requests that are still in flight';
  return new ControlError('busy', `cannot replace the table of ${name}: leg ${leg} ${reason}`);
}

function flushFailedError(name: string, outcome: string, errno: number): ControlError {
  const reason = `the final flush or metadata update failed: ${errnoName(errno)}`;
  return new ControlError('io', `cannot ${outcome} device ${name}: ${reason}`);
}

/** @throws ControlError bad-argument, unsupported */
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

/** Runs a call on a device that lives in this thread. */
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
