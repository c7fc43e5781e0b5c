// A test fixture: a mirror on in-memory legs, with helpers that inject I/O errors and delays. The
// legs have no on-disk metadata, so tests that restart a mirror use mirror-fixture.ts instead.
// Nothing happens until the fixture runs its manual event loop or advances its manual clock.
import { ERRNO } from '../../../core/base/errno.ts';
import type { Bio } from '../../../core/block/bio.ts';
import { REQ_OP, type ReqOp } from '../../../core/block/op.ts';
import { at } from '../../sim/util/at.ts';
import { pickFailureErrno } from '../../support/disk-errnos.ts';
import { ManualClock } from '../../support/fakes/manual-clock.ts';
import { createManualLoop, runUntilIdle } from '../../support/fakes/manual-loop.ts';
import { MemoryDevice } from '../../support/fakes/memory-device.ts';
import { submitToMirror, createMirror, type RequestResult } from '../../support/fakes/mirror.ts';
import type { MirrorEvent } from '../../../core/mirror/options.ts';

/** The size of a region, which is the range that one bitmap entry covers. */
export const REGION_SECTORS = 1024;
const REGIONS = 32;

/**
 * Makes reads of the given sectors fail until they are overwritten, zeroed or discarded,
 * like bad sectors that a disk remaps on write. Replaces any earlier fault of the device.
 */
export function addBadSectors(device: MemoryDevice, ...sectors: number[]): void {
  const bad = new Set(sectors);
  device.fault = ({ op, sector, sectors: count }) => {
    const hits = [...bad].filter((badSector) => sector <= badSector && badSector < sector + count);
    if (op === REQ_OP.READ) return hits.length > 0 ? ERRNO[pickFailureErrno()] : ERRNO.OK;
    for (const badSector of hits) bad.delete(badSector);
    return ERRNO.OK;
  };
}

/**
 * Makes the next `count` writes that cover `sector` fail. Earlier faults stay in effect.
 */
export function failWrites(device: MemoryDevice, count: number, sector: number): void {
  const { fault } = device;
  let left = count;
  device.fault = (bio) => {
    const isTarget =
      bio.op === REQ_OP.WRITE && bio.sector <= sector && sector < bio.sector + bio.sectors;
    if (!isTarget || left === 0) return fault?.(bio) ?? ERRNO.OK;
    left -= 1;
    return ERRNO[pickFailureErrno()];
  };
}

/**
 * Holds back the next bio with operation `op`, and returns a function that completes that bio and
 * runs the loop. Without an argument, the function executes the bio on the device's contents at
 * that time. With an errno, the bio fails. The function throws if no such bio has arrived.
 *
 * If several interceptors are installed on a device, the newest one catches the first bio.
 */
export function interceptNext(device: MemoryDevice, op: ReqOp): (errno?: number) => void {
  const submit = device.submit.bind(device);
  let intercepted: Bio | null = null;
  device.submit = (bio) => {
    if (intercepted === null && bio.op === op) intercepted = bio;
    else submit(bio);
  };
  return (errno = ERRNO.OK) => {
    if (intercepted === null) throw new Error(`${device.name} has received no bio to intercept`);
    const { fault } = device;
    if (errno !== ERRNO.OK) device.fault = () => errno;
    submit(intercepted);
    device.fault = fault;
    runUntilIdle(device.loop);
  };
}

interface FaultyFixtureOptions {
  /** False simulates a start after a crash, when the legs may differ. The default is true. */
  readonly isClean?: boolean;
  /** The number of legs, at least 2. The default is 2. */
  readonly legs?: number;
  /** Called with each device before the mirror receives it. */
  readonly prepare?: (device: MemoryDevice) => void;
}

/**
 * Creates a mirror of 32 regions without starting it. Every byte of every leg is 7. The legs are
 * named leg0, leg1, and so on, and `a` and `b` are the devices of the first two. Reads alternate
 * between the legs, so a test reads a sector once per leg to reach all of them.
 *
 * `start`, `submit`, `read`, `write` and `flush` run the loop until it is idle. A request that is
 * still pending then has the errno -1. `submit` returns a result that is updated when the request
 * completes, and `flush` returns the errno. `events` collects the mirror's events. `createLeg`
 * returns one more device of the same kind, without adding it to the mirror.
 */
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
  /**
   * Returns the first byte of the sector, or the negated errno if the read fails. A read that is
   * still pending therefore gives 1.
   */
  const read = (sector: number): number => {
    const { errno, bytes } = submit(REQ_OP.READ, sector);
    return errno === 0 ? at(bytes, 0) : -errno;
  };
  /** Fills the sector with the byte `fill` and returns the errno. */
  const write = (sector: number, fill: number): number =>
    submit(REQ_OP.WRITE, sector, new Uint8Array(512).fill(fill)).errno;
  const start = (): void => {
    mirror.start();
    runUntilIdle(loop);
  };
  /** Resumes a paused resync and runs it as far as it can go without advancing the clock. */
  const runResync = (): void => {
    mirror.resync.resumeManually();
    runUntilIdle(loop);
  };
  const flush = (): number => submit(REQ_OP.FLUSH).errno;
  /** Advances the clock one second at a time, and runs the loop after each step. */
  const advanceSeconds = (seconds: number): void => {
    for (let i = 0; i < seconds; i += 1) {
      clock.advance(1000);
      runUntilIdle(loop);
    }
  };
  /** Returns the states of all legs, for example "in-sync failed". */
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

/** Returns a fixture from `createFaultyFixture` whose mirror has been started and is idle. */
export function startFaultyFixture(options: FaultyFixtureOptions = {}): FaultyFixture {
  const fixture = createFaultyFixture(options);
  fixture.start();
  return fixture;
}
