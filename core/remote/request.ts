/*
 * The per-request state of a remote device (device.ts, an NBD client), and the translation of bios
 * into NBD commands. A mutation is a WRITE, WRITE_ZEROES or TRIM.
 */

import { ERRNO } from '../base/errno.ts';
import { sectorsToBytes } from '../base/units.ts';
import type { Bio } from '../block/bio.ts';
import type { ZeroQuery } from '../block/extent.ts';
import { REQ_FLAG, REQ_OP } from '../block/op.ts';
import { ReadCoverage } from '../nbd/coverage.ts';
import type { ServerInfo } from '../nbd/client-handshake.ts';
import { COMMAND, COMMAND_FLAG, TRANSMISSION_FLAG } from '../nbd/proto.ts';
import { Digest } from './digest.ts';
import { hasTransmissionFlag } from './capabilities.ts';

/**
 * One request to the server. The device pools these objects. An object stays with its bio until the
 * bio completes, even if the link is lost and the request is resent on another.
 */
export class RemoteRequest {
  /**
   * The bio to execute. Null if `query` is set, and for a FLUSH that the device sends on its own.
   */
  bio: Bio | null = null;
  /** A zero query, which asks for the ranges that read as zeros and is sent as BLOCK_STATUS. */
  query: ZeroQuery | null = null;
  /**
   * For a READ that verifies a new link (link-verifier.ts), the index of that link. Otherwise -1.
   */
  verifySlot = -1;
  /** For a mutation, the hash of the new contents of its first sector (fingerprints.ts). */
  readonly digest = new Digest();
  /**
   * For a mutation, the device's count of failed flushes when the request was first sent. If the
   * count has changed by the time of the reply, the server may have lost the data.
   */
  epoch = 0;
  /** True once a mutation has been passed to a link, and may therefore have changed the export. */
  wasSubmitted = false;
  /**
   * True if an overlapping mutation was in flight at the same time. The server may apply them in
   * either order.
   */
  hadOverlap = false;
  /** For a zero query, the number of bytes that the reply's extents have covered so far. */
  reportedBytes = 0;
  /** The NBD command to send (COMMAND), with its `flags` (COMMAND_FLAG). */
  type: number = COMMAND.READ;
  flags = 0;
  /**
   * True if a FLUSH must follow this mutation, because the bio requires FUA and the server does not
   * support that flag.
   */
  needsFlush = false;
  /** The tick of the device's timeout clock at which the request was submitted (deadlines.ts). */
  tick = 0;
  isOverdue = false;
  /** For a FLUSH, the device's count of acknowledged writes when the FLUSH was sent. */
  coveredWrites = 0;
  /** True once the current link has passed every byte of the request to the kernel. */
  isSent = false;
  /**
   * The errno of a reply that arrived before `isSent` became true, or -1 if there is none. The
   * request completes only after the send does, because until then the kernel may still read the
   * buffer.
   */
  replyErrno = -1;
  /** The errno from the first error chunk of a structured reply, or 0. */
  error = 0;
  /** For a READ, the byte ranges that the chunks of the reply have covered so far. */
  readonly coverage = new ReadCoverage();
  // The neighbors in the device's AgeList.
  older: RemoteRequest | null = null;
  younger: RemoteRequest | null = null;

  /**
   * Derives the NBD command and flags from the bio or query, and resets `isSent` and `error`. A
   * request with neither becomes a FLUSH. NOUNMAP becomes NO_HOLE. FUA becomes the FUA flag, or
   * `needsFlush` if the server supports only FLUSH, and is dropped if the server supports neither.
   * Called before the first send, and again to resend.
   */
  prepare(serverInfo: ServerInfo): void {
    const bio = this.bio;
    this.isSent = false;
    this.error = 0;
    this.needsFlush = false;
    this.flags = 0;
    if (this.query !== null) {
      this.type = COMMAND.BLOCK_STATUS;
      return;
    }
    this.type = bio === null ? COMMAND.FLUSH : toNbdCommand(bio, serverInfo);
    if (bio === null || this.type === COMMAND.FLUSH || this.type === COMMAND.READ) return;
    if (bio.op === REQ_OP.WRITE_ZEROES && (bio.flags & REQ_FLAG.NOUNMAP) !== 0) {
      this.flags |= COMMAND_FLAG.NO_HOLE;
    }
    if ((bio.flags & REQ_FLAG.FUA) === 0) return;
    if (hasTransmissionFlag(serverInfo, TRANSMISSION_FLAG.SEND_FUA)) this.flags |= COMMAND_FLAG.FUA;
    else this.needsFlush = hasTransmissionFlag(serverInfo, TRANSMISSION_FLAG.SEND_FLUSH);
  }

  get isMutation(): boolean {
    const { type } = this;
    return type !== COMMAND.READ && type !== COMMAND.FLUSH && type !== COMMAND.BLOCK_STATUS;
  }

  /**
   * Returns true if `errno` may mean that the server refused a TRIM or WRITE_ZEROES because of its
   * length, and so changed nothing. The NBD specification ("Size constraints") lets a server refuse
   * such a request if it exceeds the maximum payload size.
   */
  isTooLong({ maximumPayloadBytes }: ServerInfo, errno: number): boolean {
    if (errno !== ERRNO.EINVAL && errno !== ERRNO.EOVERFLOW) return false;
    if (this.type !== COMMAND.WRITE_ZEROES && this.type !== COMMAND.TRIM) return false;
    return sectorsToBytes(this.bio!.sectors) > maximumPayloadBytes;
  }
}

export function isFlushOrFua({ op, flags }: Bio): boolean {
  return op === REQ_OP.FLUSH || (flags & REQ_FLAG.FUA) !== 0;
}

/**
 * Returns the NBD command for a bio. A DISCARD becomes WRITE_ZEROES if the server supports that, so
 * that the range reads as zeros on every leg of a mirror.
 */
function toNbdCommand(bio: Bio, serverInfo: ServerInfo): number {
  switch (bio.op) {
    case REQ_OP.READ:
      return COMMAND.READ;
    case REQ_OP.WRITE:
      return COMMAND.WRITE;
    case REQ_OP.FLUSH:
      return COMMAND.FLUSH;
    case REQ_OP.WRITE_ZEROES:
      return COMMAND.WRITE_ZEROES;
    case REQ_OP.DISCARD:
      return hasTransmissionFlag(serverInfo, TRANSMISSION_FLAG.SEND_WRITE_ZEROES)
        ? COMMAND.WRITE_ZEROES
        : COMMAND.TRIM;
  }
}
