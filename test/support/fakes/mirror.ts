/*
 * Helpers that build a real MirrorDevice (RAID 1) on fake legs and submit requests to it. The
 * mirror stores no metadata. It shares the legs' loop, the queue of I/O completions, which runs
 * only when the test or `submitToMirror` runs it.
 */

import { SILENT_LOG, type Clock } from '../../../core/base/ports.ts';
import { Bio } from '../../../core/block/bio.ts';
import { bioError, type BlockDevice } from '../../../core/block/device.ts';
import { BufferRef, type IoOrigin } from '../../../core/block/buffer-ref.ts';
import { REQ_OP, type ReqOp } from '../../../core/block/op.ts';
import { RegionBitset } from '../../../core/mirror/bitset.ts';
import type { LegState } from '../../../core/mirror/legs/leg.ts';
import type { MirrorLegOptions } from '../../../core/mirror/legs/leg.ts';
import type { MirrorOptions } from '../../../core/mirror/options.ts';
import { NullSuperblockStore } from '../../../core/mirror/superblock/store.ts';
import { MirrorDevice } from '../../../core/mirror/mirror.ts';
import { runUntilIdle } from './manual-loop.ts';

/** A clock whose timers never fire. A healthy mirror needs no timer to complete I/O. */
const STOPPED_CLOCK: Clock = { nowMs: () => 0, after: () => ({ cancel: () => undefined }) };

/**
 * Returns one leg per device, starting at sector 0. A leg without an entry in `states` is in sync.
 */
export function makeLegOptions(
  devices: readonly BlockDevice[],
  states: readonly LegState[] = [],
): readonly MirrorLegOptions[] {
  return devices.map((device, i) => ({
    name: device.name,
    device,
    state: states[i] ?? 'in-sync',
  }));
}

/**
 * Creates a mirror with one leg per device, but does not start it. By default, the mirror is as
 * large as the first device and has regions of 64 sectors, all legs are in sync, no superblocks are
 * written, timers never fire, and reads use round-robin.
 */
export function createMirror(
  devices: readonly BlockDevice[],
  options: Partial<MirrorOptions> = {},
): MirrorDevice {
  const [first] = devices;
  if (first === undefined) throw new Error('a mirror needs at least one device');
  const { loop, sectors } = first;
  const mirror = new MirrorDevice({
    name: 'm',
    loop,
    clock: STOPPED_CLOCK,
    log: SILENT_LOG,
    superblockStore: new NullSuperblockStore(),
    sectors,
    regionSectors: 64,
    legs: makeLegOptions(devices),
    generation: 0,
    isClean: true,
    readPolicy: { kind: 'round-robin' },
    ...options,
  });
  // Without a bitmap, a crash may have affected any region.
  if (options.isClean === false) {
    const dirty = new RegionBitset(mirror.regions);
    dirty.setAll();
    mirror.regionStates.onUncleanStart(dirty);
  }
  return mirror;
}

interface RequestOptions {
  readonly sector?: number;
  readonly flags?: number;
  /**
   * The data buffer, in whole sectors. Defaults to one zeroed sector, or to no data for a FLUSH.
   */
  readonly bytes?: Uint8Array;
  /**
   * The client connection that sends the request. The mirror needs it to report a failed flush once
   * to each connection.
   */
  readonly issuer?: IoOrigin;
}

/** The state of a submitted request. `errno` is updated if the request completes later. */
export interface RequestResult {
  /** 0 for success, a positive errno for failure, or -1 while the request is in flight. */
  errno: number;
  readonly bytes: Uint8Array;
}

/**
 * Submits one request to the mirror and runs the loop until the loop is idle. The request may still
 * be in flight on return, for example if a leg is stalled.
 */
export function submitToMirror(
  mirror: MirrorDevice,
  op: ReqOp,
  options: RequestOptions = {},
): RequestResult {
  const { sector = 0, flags = 0, issuer } = options;
  const { bytes = new Uint8Array(op === REQ_OP.FLUSH ? 0 : 512) } = options;
  const result = { errno: -1, bytes };
  const bio = new Bio();
  bio.op = op;
  bio.flags = flags;
  bio.sector = sector;
  bio.sectors = bytes.length / 512;
  if (issuer !== undefined) bio.bufferRef = new BufferRef(issuer);
  bio.setBuffer(bytes, 0, bytes.length);
  bio.owner = { endIo: () => (result.errno = bio.error) };
  mirror.map(bio);
  runUntilIdle(mirror.loop);
  return result;
}

/**
 * Creates and starts a mirror with the defaults of `createMirror`, and wraps it as a BlockDevice.
 */
export function createMirrorBlockDevice(
  legs: readonly BlockDevice[],
  regionSectors = 64,
): BlockDevice {
  const mirror = createMirror(legs, { regionSectors });
  const { loop, sectors, limits } = mirror;
  mirror.start();
  const device: BlockDevice = {
    name: 'm',
    loop,
    sectors,
    limits,
    // Reject invalid bios here, as a mapped device does, because a target does not check bounds.
    submit: (bio) => {
      bio.error = bioError(device, bio);
      if (bio.error === 0) mirror.map(bio);
      else loop.defer(bio);
    },
  };
  return device;
}
