/*
 * The interfaces of device-mapper targets. As in the kernel, a mapped device is defined by a table,
 * and each table line assigns a range of sectors to one target.
 *
 * A target is created in two steps. `TargetType.parse` validates the line and returns a
 * `TargetSpec`, which lists the required devices. The caller opens those devices, and
 * `TargetSpec.build` then returns the live `Target`.
 */

import type { AllocateBytes, Clock, CompareBytes, Log } from '../base/ports.ts';
import type { Bio } from '../block/bio.ts';
import type { BlockDevice } from '../block/device.ts';
import type { QueueLimits } from '../block/limits.ts';
import type { Loop } from '../block/loop.ts';
import type { ExtentSource } from '../block/extent.ts';

/**
 * Reports an invalid table, target argument or target message. The error text is shown to the user.
 */
export class TableError extends Error {
  override readonly name = 'TableError';
}

/** The services that a target can use. */
export interface TargetEnvironment {
  readonly loop: Loop;
  readonly clock: Clock;
  readonly log: Log;
  /** Allocates aligned buffers for a target's own I/O. */
  readonly allocate?: AllocateBytes;
  readonly compareBytes?: CompareBytes;
}

/** A device that a table line names, and the range of that device that the target will use. */
export interface DeviceReference {
  /**
   * The device as written in the table line: a path, an NBD URI, or `dm:NAME` for another device of
   * the same daemon.
   */
  readonly path: string;
  readonly startSector: number;
  readonly sectors: number;
  readonly writable: boolean;
}

/** A parsed table line, validated as far as possible without opening its devices. */
export interface TargetSpec {
  readonly type: TargetType;
  /** The devices that the target needs, in the order in which `build` expects them. */
  readonly devices: readonly DeviceReference[];
  /**
   * Constructs the target. The caller has opened the devices and checked that they are large
   * enough.
   */
  build(devices: readonly BlockDevice[], environment: TargetEnvironment): Target;
}

/**
 * A type of target, like the kernel's `struct target_type`. `dmio targets` lists the names and
 * versions.
 */
export interface TargetType {
  readonly name: string;
  readonly version: readonly [number, number, number];
  /**
   * Parses the arguments that follow the type name. `startSector` and `sectors` give the target's
   * range in the mapped device.
   *
   * @throws TableError if the arguments are invalid.
   */
  parse(startSector: number, sectors: number, args: readonly string[]): TargetSpec;
}

/**
 * A live target, which serves one range of a mapped device and reaches its underlying devices
 * through dm-io. Except for a FLUSH, which has no range, every bio that a target receives lies
 * entirely within the target's range. `bio.sector` is relative to the start of the mapped device,
 * not of the target.
 */
export interface Target extends ExtentSource {
  readonly type: TargetType;
  readonly limits: QueueLimits;
  /**
   * If defined, READs and WRITEs are split at multiples of this size, counted from the start of the
   * target (the kernel's `max_io_len`).
   */
  readonly maxIoSectors?: number;
  /**
   * Starts the bio. The bio completes exactly once, through the loop (the queue of completion
   * callbacks) and never inside this call.
   */
  map(bio: Bio): void;
  /** Returns the arguments of a table line that would recreate this target. */
  table(): string;
  /**
   * Returns the target-specific part of the `dmsetup status` line, or an empty string if the target
   * has no state.
   */
  status(): string;
  /**
   * Handles a message, like `dmsetup message`. Returns the reply without a trailing newline, or an
   * empty string if there is no reply.
   *
   * @throws TableError if the message is unknown or its arguments are invalid.
   */
  message?(words: readonly string[]): string;
  /**
   * Called when a suspend begins, after which no new bios arrive. The target must forward any bios
   * that it is delaying.
   */
  presuspend?(): void;
  /**
   * Called before each flush of the suspended device, so possibly several times or, with
   * `--noflush`, not at all. The target stops its background I/O until `resume` and then calls
   * `done`, possibly synchronously.
   */
  quiesce?(done: () => void): void;
  /**
   * Called after the suspended device has been flushed, so that the target can record on disk that
   * it is clean, as a mirror does in its write-intent bitmap. Not called if the flush was skipped
   * or failed. `done` receives 0 or an errno.
   */
  postsuspend?(done: (errno: number) => void): void;
  /** Called before the device starts submitting bios again. */
  resume?(): void;
  /**
   * Returns a counter that increases while the underlying disks write back their cache. A caller
   * uses the counter to distinguish a slow flush from a hung one.
   */
  progress?(): number;
}
