import { SILENT_LOG, type Clock } from '../../../core/base/ports.ts';
import { Bio } from '../../../core/block/bio.ts';
import { bioError, type BlockDevice } from '../../../core/block/device.ts';
import { BufferRef, type IoOrigin } from '../../../core/block/buffer-ref.ts';
import { REQ_OP, type ReqOp } from '../../../core/block/op.ts';
import type { LegState } from '../../../core/mirror/legs/leg.ts';
import type { MirrorLegOptions, MirrorOptions } from '../../../core/mirror/options.ts';
import { NullSuperblockStore } from '../../../core/mirror/superblock/store.ts';
import { MirrorDevice } from '../../../core/mirror/mirror.ts';
import { runUntilIdle } from './manual-loop.ts';

/** Time that stands still: nothing a healthy mirror does waits for it. */
const STOPPED_CLOCK: Clock = { nowMs: () => 0, after: () => ({ cancel: () => undefined }) };

/** Whole devices as the legs of a set, in sync where no other state is given. */
export function makeLegOptions(
  devices: readonly BlockDevice[],
  states: readonly LegState[] = [],
): readonly MirrorLegOptions[] {
  return devices.map((device, i) => ({
    name: device.name,
    startSector: 0,
    device,
    state: states[i] ?? 'in-sync',
  }));
}

/** A set on whole devices that has not started. Of what `options` leave out: equal members, no record, read in turn. */
export function createMirror(
  devices: readonly BlockDevice[],
  options: Partial<MirrorOptions> = {},
): MirrorDevice {
  const [first] = devices;
  if (first === undefined) throw new Error('a mirror of nothing');
  const { loop, sectors } = first;
  return new MirrorDevice({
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
}

interface RequestOptions {
  readonly sector?: number;
  readonly flags?: number;
  /** Whole sectors; left out: one of zeros, and none for a FLUSH. */
  readonly bytes?: Uint8Array;
  readonly issuer?: IoOrigin;
}

/** A request of a client, as far as it gets before the loop is at rest. */
export interface RequestResult {
  /** -1: it has not ended. */
  errno: number;
  readonly bytes: Uint8Array;
}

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

/** A mirror of equal legs as a block device, read from one after another. */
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
    // As a mapped device does for its targets: they get no bio that lies outside.
    submit: (bio) => {
      bio.error = bioError(device, bio);
      if (bio.error === 0) mirror.map(bio);
      else loop.defer(bio);
    },
  };
  return device;
}
