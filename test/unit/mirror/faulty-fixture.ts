// A mirror on legs that cannot read, or not write, some sectors.
import { ERRNO } from '../../../core/base/errno.ts';
import type { Bio } from '../../../core/block/bio.ts';
import { REQ_OP, type ReqOp } from '../../../core/block/op.ts';
import { at } from '../../sim/util/at.ts';
import { ManualClock } from '../../support/fakes/manual-clock.ts';
import { createManualLoop, runUntilIdle } from '../../support/fakes/manual-loop.ts';
import { MemoryDevice } from '../../support/fakes/memory-device.ts';
import { submitToMirror, createMirror, type RequestResult } from '../../support/fakes/mirror.ts';
import type { MirrorEvent } from '../../../core/mirror/options.ts';

export const REGION_SECTORS = 1024;
const REGIONS = 32;

/** These sectors cannot be read until they are written. */
export function addBadSectors(device: MemoryDevice, ...sectors: number[]): void {
  const bad = new Set(sectors);
  device.fault = ({ op, sector, sectors: count }) => {
    const hits = [...bad].filter((badSector) => sector <= badSector && badSector < sector + count);
    if (op === REQ_OP.READ) return hits.length > 0 ? ERRNO.EIO : ERRNO.OK;
    for (const badSector of hits) bad.delete(badSector);
    return ERRNO.OK;
  };
}

/** So many writes of the sector fail. */
export function failWrites(device: MemoryDevice, count: number, sector: number): void {
  const { fault } = device;
  let left = count;
  device.fault = (bio) => {
    const isTarget =
      bio.op === REQ_OP.WRITE && bio.sector <= sector && sector < bio.sector + bio.sectors;
    if (!isTarget || left === 0) return fault?.(bio) ?? ERRNO.OK;
    left -= 1;
    return ERRNO.EIO;
  };
}

/** Keeps the next bio of this kind, until it is told to end: well, as the device is by then, or with an errno. */
export function interceptNext(device: MemoryDevice, op: ReqOp): (errno?: number) => void {
  const submit = device.submit.bind(device);
  let intercepted: Bio | null = null;
  device.submit = (bio) => {
    if (intercepted === null && bio.op === op) intercepted = bio;
    else submit(bio);
  };
  return (errno = ERRNO.OK) => {
    if (intercepted === null) throw new Error(`${device.name} was sent nothing of the kind`);
    const { fault } = device;
    if (errno !== ERRNO.OK) device.fault = () => errno;
    submit(intercepted);
    device.fault = fault;
    runUntilIdle(device.loop);
  };
}

interface FaultyFixtureOptions {
  readonly isClean?: boolean;
  readonly legs?: number;
  /** Called with each device before the set gets it. */
  readonly prepare?: (device: MemoryDevice) => void;
}

/** Legs full of sevens, read in turn. */
export function createFaultyFixture({
  isClean = true,
  legs = 2,
  prepare,
}: FaultyFixtureOptions = {}) {
  const loop = createManualLoop();
  const createLeg = (name: string): MemoryDevice => {
    const device = new MemoryDevice({ loop, sectors: REGIONS * REGION_SECTORS, name });
    device.bytes.fill(7);
    prepare?.(device);
    return device;
  };
  const devices = Array.from({ length: legs }, (_, i) => createLeg(`leg${i}`));
  const [a, b] = [at(devices, 0), at(devices, 1)];
  const clock = new ManualClock();
  const events: MirrorEvent[] = [];
  const onEvent = (event: MirrorEvent): unknown => events.push(event);
  const mirror = createMirror(devices, { clock, onEvent, regionSectors: REGION_SECTORS, isClean });
  const submit = (op: ReqOp, sector = 0, bytes?: Uint8Array, flags = 0): RequestResult =>
    submitToMirror(mirror, op, { sector, flags, ...(bytes !== undefined && { bytes }) });
  /** The first byte of the sector, or minus the errno. */
  const read = (sector: number): number => {
    const { errno, bytes } = submit(REQ_OP.READ, sector);
    return errno === 0 ? at(bytes, 0) : -errno;
  };
  const write = (sector: number, fill: number): number =>
    submit(REQ_OP.WRITE, sector, new Uint8Array(512).fill(fill)).errno;
  const start = (): void => {
    mirror.start();
    runUntilIdle(loop);
  };
  /** What legs lack is copied now. */
  const runResync = (): void => {
    mirror.resync.resumeManually();
    runUntilIdle(loop);
  };
  const flush = (): number => submit(REQ_OP.FLUSH).errno;
  /** Time passes, and what it brings comes to rest. */
  const advanceSeconds = (seconds: number): void => {
    for (let i = 0; i < seconds; i += 1) {
      clock.advance(1000);
      runUntilIdle(loop);
    }
  };
  const states = (): string => mirror.legs.map(({ state }) => state).join(' ');
  return {
    a,
    b,
    mirror,
    submit,
    read,
    write,
    flush,
    runResync,
    advanceSeconds,
    start,
    states,
    events,
    createLeg,
  };
}

export type FaultyFixture = ReturnType<typeof createFaultyFixture>;

/** The same, started and at rest. */
export function startFaultyFixture(options: FaultyFixtureOptions = {}): FaultyFixture {
  const fixture = createFaultyFixture(options);
  fixture.start();
  return fixture;
}
