/**
 * Finds and erases the old content of the legs of a new mirror. Both skip the holes that a leg reports.
 *
 * An erasure that would take long ends early, and the running mirror does the rest (core/mirror/zeroing).
 */
import { ERRNO, errnoName } from '../../core/base/errno.ts';
import { sectorsFloor, sectorsToBytes } from '../../core/base/units.ts';
import type { BlockDevice } from '../../core/block/device.ts';
import { REQ_FLAG, REQ_OP } from '../../core/block/op.ts';
import { ControlError } from '../../core/control/error.ts';
import { isZero } from '../../core/mirror/background/compare-bytes.ts';
import { isTooSlow } from '../../core/mirror/zeroing/policy.ts';
import { skipHoles } from './holes.ts';
import { FLUSH_COMMAND, submitBlockCommand, type BlockCommand } from './proxy-device.ts';
import { readRange } from './sector-io.ts';

const CHUNK_SECTORS = sectorsFloor(2 ** 20);
const CONTIGUOUS_CHUNKS = 256;
const SPREAD_CHUNKS = 64;
/** A request grows only while it takes less than this, so that a slow disk stays within its timeout. */
const FAST_REQUEST_MS = 100;
const MAX_STEP_SECTORS = 1024 * CHUNK_SECTORS;

/**
 * Returns true if the device has a nonzero byte before sector `end`. Reading a whole disk takes hours,
 * so after 256 MiB of zeros, only 64 samples and the last MiB are read.
 * @throws ControlError with code `io`
 */
export async function hasData(device: BlockDevice, end = device.sectors): Promise<boolean> {
  const stride = Math.ceil(end / SPREAD_CHUNKS / CHUNK_SECTORS) * CHUNK_SECTORS;
  let sector = await skipHoles(device, 0, end);
  for (let count = 1; sector < end; count += 1) {
    const bytes = await readRange(device, sector, Math.min(sector + CHUNK_SECTORS, end));
    if (!isZero(bytes, bytes.length)) return true;
    const sample = count < CONTIGUOUS_CHUNKS ? 0 : Math.min(sector + stride, end - CHUNK_SECTORS);
    sector = await skipHoles(device, Math.max(sector + CHUNK_SECTORS, sample), end);
  }
  return false;
}

interface EraseOptions {
  readonly keepsAllocation: boolean;
  /** Called before each request. Throwing ends the erasure. */
  readonly onProgress: () => void;
}

/**
 * Durably zeroes the sectors [from, end), which must be whole logical blocks, unless that would take too
 * long. Returns the end of the zeroed part, which has at least MIN_ZEROED_SECTORS if it is not the whole range.
 * @throws ControlError with code `io` or `no-space`
 */
export async function eraseRange(
  device: BlockDevice,
  from: number,
  end: number,
  { keepsAllocation, onProgress }: EraseOptions,
): Promise<number> {
  let sector = await skipHoles(device, from, end);
  if (sector === end) return end;
  const beginMs = performance.now();
  const zeros = new Uint8Array(sectorsToBytes(CHUNK_SECTORS));
  const flags = keepsAllocation ? REQ_FLAG.NOUNMAP : REQ_FLAG.NONE;
  let step = CHUNK_SECTORS;
  let isRefused = false;
  while (sector < end) {
    onProgress();
    const elapsedMs = performance.now() - beginMs;
    if (isTooSlow({ elapsedMs, doneSectors: sector - from, totalSectors: end - from })) break;
    const { maxSectors, maxWriteZeroesSectors } = device.limits;
    const mustWrite = isRefused || maxWriteZeroesSectors === 0;
    const limits = mustWrite ? [CHUNK_SECTORS, maxSectors] : [step, maxWriteZeroesSectors];
    const sectors = Math.min(end - sector, ...limits);
    const request = mustWrite
      ? {
          op: REQ_OP.WRITE,
          flags: REQ_FLAG.NONE,
          bytes: zeros.subarray(0, sectorsToBytes(sectors)),
        }
      : { op: REQ_OP.WRITE_ZEROES, flags, bytes: null };
    const startMs = performance.now();
    const errno = await submit(device, { ...request, sector, sectors });
    if (errno === ERRNO.EOPNOTSUPP && !mustWrite) {
      isRefused = true;
      continue;
    }
    checkErased(device, errno);
    if (performance.now() - startMs < FAST_REQUEST_MS) step = Math.min(2 * step, MAX_STEP_SECTORS);
    sector = await skipHoles(device, sector + sectors, end);
  }
  checkErased(device, await submit(device, FLUSH_COMMAND));
  return sector;
}

function submit(device: BlockDevice, command: BlockCommand): Promise<number> {
  return new Promise((done) => submitBlockCommand(device, command, ({ errno }) => done(errno)));
}

function checkErased({ name }: BlockDevice, errno: number): void {
  if (errno === ERRNO.OK) return;
  throw new ControlError(
    errno === ERRNO.ENOSPC ? 'no-space' : 'io',
    `leg ${name} cannot be zeroed: ${errnoName(errno)}. Repair or replace it, and repeat the command`,
  );
}
