// Maps NBD commands and command flags to the operations and flags of the block layer.

import { REQ_FLAG, REQ_OP, type ReqOp } from '../block/op.ts';
import { COMMAND, COMMAND_FLAG } from '../nbd/proto.ts';

/**
 * Returns the operation under which an NBD command is counted in the I/O statistics. The result
 * reflects what the client requested, not the bios that carried out the request. CACHE counts as a
 * READ, and any command without a matching operation counts as a FLUSH.
 */
export function commandToOp(type: number): ReqOp {
  switch (type) {
    case COMMAND.READ:
    case COMMAND.CACHE:
      return REQ_OP.READ;
    case COMMAND.WRITE:
      return REQ_OP.WRITE;
    case COMMAND.TRIM:
      return REQ_OP.DISCARD;
    case COMMAND.WRITE_ZEROES:
      return REQ_OP.WRITE_ZEROES;
    default:
      return REQ_OP.FLUSH;
  }
}

/** Returns the bio flags for NBD command flags: FUA becomes FUA, and NO_HOLE becomes NOUNMAP. */
export function toBioFlags(commandFlags: number): number {
  let flags: number = REQ_FLAG.NONE;
  if ((commandFlags & COMMAND_FLAG.FUA) !== 0) flags |= REQ_FLAG.FUA;
  if ((commandFlags & COMMAND_FLAG.NO_HOLE) !== 0) flags |= REQ_FLAG.NOUNMAP;
  return flags;
}
