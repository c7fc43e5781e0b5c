/*
 * Validates NBD request headers against the export and the connection's negotiated options. The
 * code that executes requests (request.ts) relies on these checks and does not repeat them.
 */

import { assert } from '../base/assert.ts';
import type { NegotiatedOptions } from '../nbd/negotiated.ts';
import { COMMAND, COMMAND_FLAG, LIMIT } from '../nbd/proto.ts';
import { getAllowedFlags } from '../nbd/transmission.ts';
import type { RequestHeader } from '../nbd/wire.ts';
import type { Export } from './export.ts';
import { REJECTION, type Rejection } from './rejections.ts';

/**
 * The largest BLOCK_STATUS payload: a u64 length and 64 u32 context IDs. That is far more IDs than
 * there are contexts, so that a wrong list can still be parsed and reported.
 */
const MAX_STATUS_PAYLOAD = 8 + 4 * 64;

const KNOWN_FLAGS =
  COMMAND_FLAG.FUA |
  COMMAND_FLAG.NO_HOLE |
  COMMAND_FLAG.DF |
  COMMAND_FLAG.REQ_ONE |
  COMMAND_FLAG.FAST_ZERO |
  COMMAND_FLAG.PAYLOAD_LEN;

/**
 * Returns the first reason to reject the request, or REJECTION.NONE if the request is valid.
 *
 * Two irregularities are accepted. A zero-length range succeeds and does nothing (except in
 * BLOCK_STATUS), as in qemu, because the NBD specification leaves that case open. The offset and
 * length of a FLUSH must be 0 according to the specification, but are ignored, as in most other
 * servers (nbdkit is the exception).
 */
export function validateRequest(
  header: RequestHeader,
  target: Export,
  negotiated: NegotiatedOptions,
): Rejection {
  const allowed = getAllowedFlags(header.type, negotiated.style);
  if (target.isShuttingDown) return REJECTION.SHUTTING_DOWN;
  if (allowed < 0) return REJECTION.UNKNOWN_COMMAND;
  if ((header.flags & ~KNOWN_FLAGS) !== 0) return REJECTION.UNKNOWN_FLAG;
  if ((header.flags & ~allowed) !== 0) return REJECTION.WRONG_FLAG;
  if (header.type === COMMAND.FLUSH) return REJECTION.NONE;
  const isFenced = negotiated.needsTakeover === true && negotiated.activation !== target.owner;
  if ((target.readOnly || negotiated.readOnly || isFenced) && changesData(header.type))
    return REJECTION.READ_ONLY;
  if (header.type === COMMAND.BLOCK_STATUS) {
    if (negotiated.contexts === 0) return REJECTION.NO_CONTEXT;
    if (header.lengthBytes === 0) return REJECTION.NO_RANGE;
    if ((header.flags & COMMAND_FLAG.PAYLOAD_LEN) !== 0) {
      // With PAYLOAD_LEN, check only the size of the payload, because the header's length is then
      // the payload's length and not the range's. block-status.ts checks the range once the payload
      // arrives.
      return header.lengthBytes > MAX_STATUS_PAYLOAD ? REJECTION.BAD_CONTEXTS : REJECTION.NONE;
    }
  }
  if (hasPayload(header.type) && header.lengthBytes > LIMIT.PAYLOAD_BYTES)
    return REJECTION.TOO_LONG;
  return isWithinExport(target, header.offset, header.lengthBytes)
    ? REJECTION.NONE
    : failsWithEnospcPastEnd(header.type)
      ? REJECTION.WRITE_PAST_END
      : REJECTION.READ_PAST_END;
}

/** Returns true if the byte range lies entirely inside the export. */
export function isWithinExport(target: Export, offset: number, lengthBytes: number): boolean {
  const sizeBytes = target.sizeBytes;
  // Avoid offset + lengthBytes, which could exceed 2^53 and lose precision. A field above 2^53 - 1
  // is decoded as Infinity and fails this check.
  if (offset > sizeBytes || lengthBytes > sizeBytes - offset) return false;
  assert(Number.isSafeInteger(offset + lengthBytes), 'a valid range above 2^53 - 1');
  return true;
}

function changesData(type: number): boolean {
  return type === COMMAND.WRITE || type === COMMAND.WRITE_ZEROES || type === COMMAND.TRIM;
}

function hasPayload(type: number): boolean {
  return type === COMMAND.READ || type === COMMAND.WRITE;
}

function failsWithEnospcPastEnd(type: number): boolean {
  return type === COMMAND.WRITE || type === COMMAND.WRITE_ZEROES;
}
