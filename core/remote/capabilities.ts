import { MAX_BYTES, SECTOR_SIZE } from '../base/units.ts';
import type { QueueLimits } from '../block/limits.ts';
import type { ServerInfo } from '../nbd/client-handshake.ts';
import { LIMIT, TRANSMISSION_FLAG } from '../nbd/proto.ts';

/** Longest READ or WRITE: long enough to be one of few, short enough that two links share it. */
const MAX_TRANSFER_BYTES = 2 ** 20;
/** Longest request without payload: an NBD length has 32 bits, and 1 GiB of zeros may be work. */
const MAX_RANGE_BYTES = 2 ** 30;
const MAX_SEGMENTS = 64;
const MAX_LOGICAL_BLOCK = 65536;

export function hasTransmissionFlag(serverInfo: ServerInfo, flag: number): boolean {
  return (serverInfo.transmissionFlags & flag) !== 0;
}

/** Bytes: sector and sectors of a bio are multiples of it. */
function logicalBlockBytes(serverInfo: ServerInfo): number {
  return Math.max(SECTOR_SIZE, serverInfo.minimumBlockBytes);
}

/** Why an export cannot be a device, as the end of a sentence; undefined: it can. */
export function validateRemoteExport(
  serverInfo: ServerInfo,
  readOnly: boolean,
): string | undefined {
  const { sizeBytes, maximumPayloadBytes } = serverInfo;
  const block = logicalBlockBytes(serverInfo);
  if (sizeBytes === 0) return 'is empty';
  if (sizeBytes > MAX_BYTES) return `is too large: ${sizeBytes} bytes (maximum 2^53 - 1)`;
  if (sizeBytes % block !== 0)
    return `has a size of ${sizeBytes} bytes, which is not a multiple of ${block}`;
  if (block > MAX_LOGICAL_BLOCK) return `has a block size of ${block} bytes (maximum 65536)`;
  if (maximumPayloadBytes < block)
    return `limits requests to ${maximumPayloadBytes} bytes, which is less than one block`;
  if (!readOnly && hasTransmissionFlag(serverInfo, TRANSMISSION_FLAG.READ_ONLY))
    return 'is read-only';
  return undefined;
}

/**
 * What a bio to the export may be. A DISCARD is sent as a WRITE_ZEROES that may punch, if there is
 * one: then discarded sectors read as zeros on every leg of a mirror, which a TRIM does not promise.
 * `takesLongRanges`: false once the server has refused a request without payload for its length.
 */
export function toQueueLimits(
  serverInfo: ServerInfo,
  readOnly: boolean,
  takesLongRanges = true,
): QueueLimits {
  const block = logicalBlockBytes(serverInfo);
  const payload = Math.min(serverInfo.maximumPayloadBytes, LIMIT.PAYLOAD_BYTES, MAX_TRANSFER_BYTES);
  const canZero = hasTransmissionFlag(serverInfo, TRANSMISSION_FLAG.SEND_WRITE_ZEROES);
  const canTrim = hasTransmissionFlag(serverInfo, TRANSMISSION_FLAG.SEND_TRIM);
  const range = takesLongRanges ? MAX_RANGE_BYTES : serverInfo.maximumPayloadBytes;
  const rangeSectors = (range - (range % block)) / SECTOR_SIZE;
  return {
    logicalBlockSize: block,
    maxSectors: (payload - (payload % block)) / SECTOR_SIZE,
    maxSegments: MAX_SEGMENTS,
    maxDiscardSectors: canTrim ? rangeSectors : 0,
    maxWriteZeroesSectors: canZero ? rangeSectors : 0,
    discardZeroes: canTrim && canZero,
    readOnly,
    // Of a write with FUA a server does not say which half of it failed.
    flushMayReturnEnospc: true,
  };
}

/** Features whose loss between two connections would break what was promised. */
const REQUIRED_FEATURES = [
  ['FLUSH', TRANSMISSION_FLAG.SEND_FLUSH],
  ['FUA', TRANSMISSION_FLAG.SEND_FUA],
  ['TRIM', TRANSMISSION_FLAG.SEND_TRIM],
  ['WRITE_ZEROES', TRANSMISSION_FLAG.SEND_WRITE_ZEROES],
] as const;

/**
 * What makes a server that came back another one, in words; undefined: it is the same, and may have grown. `links`:
 * connections that are used side by side.
 */
export function findIncompatibleChange(
  previous: ServerInfo,
  current: ServerInfo,
  links: number,
): string | undefined {
  if (current.sizeBytes < previous.sizeBytes) {
    return `its size changed from ${previous.sizeBytes} to ${current.sizeBytes} bytes`;
  }
  if (current.canonicalName !== previous.canonicalName) {
    return `its export name changed from "${previous.canonicalName}" to "${current.canonicalName}"`;
  }
  if (
    hasTransmissionFlag(current, TRANSMISSION_FLAG.READ_ONLY) &&
    !hasTransmissionFlag(previous, TRANSMISSION_FLAG.READ_ONLY)
  ) {
    return 'it has become read-only';
  }
  if (current.minimumBlockBytes > previous.minimumBlockBytes)
    return 'its minimum block size has increased';
  if (current.maximumPayloadBytes < previous.maximumPayloadBytes)
    return 'its maximum request size has decreased';
  // Without it a FLUSH on one connection says nothing of writes on another.
  if (links > 1 && !hasTransmissionFlag(current, TRANSMISSION_FLAG.CAN_MULTI_CONN)) {
    return 'it no longer offers CAN_MULTI_CONN';
  }
  const lost = REQUIRED_FEATURES.find(
    ([, flag]) => hasTransmissionFlag(previous, flag) && !hasTransmissionFlag(current, flag),
  );
  return lost === undefined ? undefined : `it no longer offers ${lost[0]}`;
}
