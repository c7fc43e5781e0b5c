import { assert } from '../base/assert.ts';
import type { NegotiatedOptions } from '../nbd/negotiated.ts';
import { REPLY_STYLE } from '../nbd/chunk.ts';
import { COMMAND, COMMAND_FLAG, LIMIT } from '../nbd/proto.ts';
import { getAllowedFlags } from '../nbd/transmission.ts';
import type { RequestHeader } from '../nbd/wire.ts';
import type { Export } from './export.ts';
import { REJECTION, type Rejection } from './rejections.ts';

/** u64 length and u32 ids: more than there are contexts, so that a wrong list can be named wrong. */
const MAX_STATUS_PAYLOAD = 8 + 4 * 64;

const KNOWN_FLAGS =
  COMMAND_FLAG.FUA |
  COMMAND_FLAG.NO_HOLE |
  COMMAND_FLAG.DF |
  COMMAND_FLAG.REQ_ONE |
  COMMAND_FLAG.FAST_ZERO |
  COMMAND_FLAG.PAYLOAD_LEN;

/**
 * Every mistake a client can make in a request, first come first named. What passes here is
 * asserted further in, never checked again.
 *
 * Not a mistake: a range of no bytes (proto.md leaves it open; it succeeds and does nothing, as with
 * qemu), and offset or length of FLUSH (must be 0, ignored as by all servers but nbdkit).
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
  if ((target.readOnly || negotiated.readOnly) && changesData(header.type))
    return REJECTION.READ_ONLY;
  if (header.type === COMMAND.BLOCK_STATUS) {
    if (negotiated.contexts === 0) return REJECTION.NO_CONTEXT;
    if (header.lengthBytes === 0) return REJECTION.NO_RANGE;
    if ((header.flags & COMMAND_FLAG.PAYLOAD_LEN) !== 0) {
      // Its length is that of its payload; the range is judged when that is here.
      return header.lengthBytes > MAX_STATUS_PAYLOAD ? REJECTION.BAD_CONTEXTS : REJECTION.NONE;
    }
  }
  if (isPayloadFlagMissing(header, negotiated)) return REJECTION.NO_PAYLOAD;
  if (hasPayload(header.type) && header.lengthBytes > LIMIT.PAYLOAD_BYTES)
    return REJECTION.TOO_LONG;
  return isWithinExport(target, header.offset, header.lengthBytes)
    ? REJECTION.NONE
    : isWrite(header.type)
      ? REJECTION.WRITE_PAST_END
      : REJECTION.READ_PAST_END;
}

/** The range is part of the export. */
export function isWithinExport(target: Export, offset: number, lengthBytes: number): boolean {
  const sizeBytes = target.sizeBytes;
  // Not offset + length: that may pass 2^53, and what is read as BEYOND is larger than any size.
  if (offset > sizeBytes || lengthBytes > sizeBytes - offset) return false;
  assert(Number.isSafeInteger(offset + lengthBytes), 'a valid range above 2^53 - 1');
  return true;
}

/** Extended headers: without the flag nobody would know how many bytes follow. */
function isPayloadFlagMissing(header: RequestHeader, negotiated: NegotiatedOptions): boolean {
  if (header.type !== COMMAND.WRITE || negotiated.style !== REPLY_STYLE.EXTENDED) return false;
  return (header.flags & COMMAND_FLAG.PAYLOAD_LEN) === 0;
}

function changesData(type: number): boolean {
  return type === COMMAND.WRITE || type === COMMAND.WRITE_ZEROES || type === COMMAND.TRIM;
}

/** Commands whose bytes travel, one way or the other. */
function hasPayload(type: number): boolean {
  return type === COMMAND.READ || type === COMMAND.WRITE;
}

/** "NBD_ENOSPC" is for those; TRIM past the end is EINVAL as READ is. */
function isWrite(type: number): boolean {
  return type === COMMAND.WRITE || type === COMMAND.WRITE_ZEROES;
}
