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
import type { MirrorRecord } from '../../core/mirror/superblock/update.ts';
import type { Assembled } from './build-device.ts';
import { orderBlock, type BlockAnswer, type BlockOrder } from '../legs/proxy-device.ts';
import { heldError, refuseWhileHeld } from './peer-loss.ts';
import { LEG_HANDLERS, type LegCalls, type Answer } from './rpc-legs.ts';
import { orderResync, orderScrub, statsOf } from './rpc-sync.ts';
import type { DeviceStats, ResyncOrder, ScrubOrder, UpkeepAnswer } from './rpc-sync.ts';
import type { QueueLimits } from '../../core/block/limits.ts';
import { snapshotOf, type DeviceSnapshot } from './status.ts';

/** What clients negotiate about; the device itself is in the worker. */
export interface ExportFacts {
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
  snapshot: { readonly args: { readonly cells: number } | null; readonly value: DeviceSnapshot };
  scrub: { readonly args: ScrubOrder; readonly value: UpkeepAnswer };
  resync: { readonly args: ResyncOrder; readonly value: UpkeepAnswer };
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
  freeze: { readonly args: { readonly mayLose: boolean }; readonly value: FrozenMirror };
  /** It keeps its table after all. */
  thaw: { readonly args: null; readonly value: null };
  /** Who is in sync, as it would be recorded; null for a table without a mirror. */
  'mirror-record': { readonly args: null; readonly value: MirrorRecord | null };
  /** For a device above that lives elsewhere: legs/proxy-device.ts. */
  block: { readonly args: BlockOrder; readonly value: BlockAnswer };
  /** Lent to a device that stands on it, or not any more; what its clients are told from now on. */
  lend: { readonly args: { readonly isLent: boolean }; readonly value: ExportFacts };
  'has-other-writer': { readonly args: { readonly id: string }; readonly value: boolean };
  message: {
    readonly args: { readonly sector: number; readonly words: readonly string[] };
    readonly value: string;
  };
}

interface FrozenMirror {
  readonly record: MirrorRecord | null;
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
    parts: Assembled,
    args: CallArgs<C>,
    answer: Answer<CallValue<C>>,
  ) => void;
};

/** The device that stands on this one flushes what it wrote, and is the one to hear of an error. */
function isFlushedAbove({ mirror, exported }: Pick<Assembled, 'mirror' | 'exported'>): boolean {
  return mirror === null && exported.isLent;
}

const HANDLERS: Handlers = {
  snapshot: (parts, args, answer) => {
    answer.done(snapshotOf(parts, args?.cells ?? 0));
  },
  'check-not-held': ({ mirror }, _, answer) => {
    refuseWhileHeld(mirror);
    answer.done(null);
  },
  suspend: ({ mapped, mirror, exported }, { flush }, answer) => {
    refuseWhileHeld(mirror);
    // Requests under way would not end, and the leg that they wait for cannot come back before this has.
    if (mirror !== null) {
      mirror.hold.onBegin = () => {
        const error = heldError(mirror);
        if (error !== null && mapped.cancelHold()) answer.refuse(error);
      };
    }
    suspend(mapped, flush && !isFlushedAbove({ mirror, exported }), (errno) => {
      if (errno === 0) answer.done(null);
      else answer.refuse(heldError(mirror) ?? notDurable(mapped.name, 'suspend', errno));
    });
  },
  resume: ({ mapped }, _, answer) => {
    resume(mapped);
    answer.done(null);
  },
  freeze: ({ mapped, mirror, exported }, { mayLose }, answer) => {
    if (isFlushedAbove({ mirror, exported })) {
      answer.done({ record: null, eventNr: 0, errno: 0 });
      return;
    }
    flushSuspended(mapped, (errno) => {
      // One that waited for a record is gone now.
      const [leaving] = mirror?.leaving ?? [];
      if (mirror === null && (errno === 0 || mayLose)) {
        answer.done({ record: null, eventNr: 0, errno });
      } else if (mirror === null || errno !== 0) {
        answer.refuse(heldError(mirror) ?? notDurable(mapped.name, 'replace the table of', errno));
      } else if (leaving !== undefined) {
        const why = `leg ${leaving.name} of ${mapped.name} is being removed`;
        answer.refuse(new ControlError('busy', why));
      } else {
        mirror.lifecycle.freeze((record) => {
          if (!mirror.hasLate()) {
            answer.done({ record, eventNr: mirror.eventNr, errno });
            return;
          }
          // The next table would take the leg in while old writes may still land there.
          mirror.lifecycle.thaw();
          const late = mirror.legs.find(({ inFlight }) => inFlight > 0)?.name ?? '(being removed)';
          answer.refuse(busyLeg(mapped.name, late));
        });
      }
    });
  },
  thaw: ({ mirror }, _, answer) => {
    mirror?.lifecycle.thaw();
    answer.done(null);
  },
  'mirror-record': ({ mirror }, _, answer) => {
    answer.done(mirror === null ? null : mirror.record());
  },
  block: ({ mapped }, order, answer) => {
    orderBlock(mapped, order, (ended) => answer.done(ended));
  },
  lend: (parts, { isLent }, answer) => {
    parts.exported.isLent = isLent;
    answer.done(offerFacts(parts));
  },
  'has-other-writer': ({ exported }, { id }, answer) => {
    answer.done(exported.isWrittenBeside(id));
  },
  message: ({ mapped }, { sector, words }, answer) => {
    answer.done(message(mapped, sector, words));
  },
  ...LEG_HANDLERS,
  scrub: (parts, order, answer) => {
    answer.done(orderScrub(parts, order));
  },
  resync: (parts, order, answer) => {
    answer.done(orderResync(parts, order));
  },
  stats: (parts, { withLatencies }, answer) => {
    answer.done(statsOf(parts, withLatencies));
  },
};

export function offerFacts({ exported, mapped }: Assembled): ExportFacts {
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

function busyLeg(name: string, leg: string): ControlError {
  const why = 'has timed-out requests that are still in flight';
  return new ControlError('busy', `cannot replace the table of ${name}: leg ${leg} ${why}`);
}

function notDurable(name: string, what: string, errno: number): ControlError {
  const why = `the final flush or metadata update failed: ${errnoName(errno)}`;
  return new ControlError('io', `cannot ${what} device ${name}: ${why}`);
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
  parts: Assembled,
  name: C,
  args: CallArgs<C>,
  answer: Answer<CallValue<C>>,
): void {
  try {
    HANDLERS[name](parts, args, answer);
  } catch (error) {
    if (!(error instanceof ControlError)) throw error;
    answer.refuse(error);
  }
}
