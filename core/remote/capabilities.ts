/*
 * Interprets what an NBD server advertised in its handshake: whether the export can serve as a
 * block device (device.ts), which queue limits that device has, and whether the export is still
 * compatible after a reconnect.
 */

import { MAX_BYTES, SECTOR_SIZE } from '../base/units.ts';
import type { QueueLimits } from '../block/limits.ts';
import type { ServerInfo } from '../nbd/client-handshake.ts';
import { LIMIT, TRANSMISSION_FLAG } from '../nbd/proto.ts';

/**
 * The largest READ or WRITE. 1 MiB keeps the number of requests low, and still lets a large
 * transfer spread over several connections.
 */
const MAX_TRANSFER_BYTES = 2 ** 20;
/** The largest TRIM or WRITE_ZEROES. An NBD length has only 32 bits, and zeroing can be slow. */
const MAX_RANGE_BYTES = 2 ** 30;
const MAX_SEGMENTS = 64;
const MAX_LOGICAL_BLOCK = 65536;

export function hasTransmissionFlag(serverInfo: ServerInfo, flag: number): boolean {
  return (serverInfo.transmissionFlags & flag) !== 0;
}

function logicalBlockBytes(serverInfo: ServerInfo): number {
  return Math.max(SECTOR_SIZE, serverInfo.minimumBlockBytes);
}

/**
 * Returns undefined if the export can be used as a block device. Otherwise returns the reason,
 * worded to follow the export's name in a sentence. `readOnly` is true if the caller will not
 * write.
 */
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
 * Returns the queue limits of a device that is backed by the export.
 *
 * If the server supports WRITE_ZEROES, a DISCARD is sent as a WRITE_ZEROES that may punch holes.
 * Unlike TRIM, that guarantees that the discarded sectors read as zeros, so the legs of a mirror
 * stay identical.
 *
 * @param takesLongRanges False once the server has refused a TRIM or WRITE_ZEROES because of its
 *   length. These requests are then limited to the server's maximum payload size.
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
    // Declare that ENOSPC can come from a flush, in which case earlier writes may have been lost
    // too. When a FUA write fails with ENOSPC, the server does not say whether the write or its
    // flush failed. An export with a write verifier is a dmiod's file or disk, whose syncs fail with EIO.
    flushMayReturnEnospc: serverInfo.verifier === undefined,
  };
}

/**
 * Features that a server must keep offering after a reconnect, because the device relies on them.
 */
const REQUIRED_FEATURES = [
  ['FLUSH', TRANSMISSION_FLAG.SEND_FLUSH],
  ['FUA', TRANSMISSION_FLAG.SEND_FUA],
  ['TRIM', TRANSMISSION_FLAG.SEND_TRIM],
  ['WRITE_ZEROES', TRANSMISSION_FLAG.SEND_WRITE_ZEROES],
] as const;

/**
 * Compares the handshake of a new connection with an earlier one. Returns a description of the
 * first incompatible change, or undefined if there is none.
 *
 * An export is incompatible if it has shrunk, has another name, has become read-only, has stricter
 * request size limits, or has lost a feature in REQUIRED_FEATURES. If `links`, the number of
 * parallel connections, is above 1, the export must also offer CAN_MULTI_CONN. An export that has
 * grown is compatible.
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
  // If the device uses several connections, require CAN_MULTI_CONN, because without that flag a
  // FLUSH on one connection need not cover the writes on another.
  if (links > 1 && !hasTransmissionFlag(current, TRANSMISSION_FLAG.CAN_MULTI_CONN)) {
    return 'it no longer offers CAN_MULTI_CONN';
  }
  const lost = REQUIRED_FEATURES.find(
    ([, flag]) => hasTransmissionFlag(previous, flag) && !hasTransmissionFlag(current, flag),
  );
  return lost === undefined ? undefined : `it no longer offers ${lost[0]}`;
}
