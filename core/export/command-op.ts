import { REQ_FLAG, REQ_OP, type ReqOp } from '../block/op.ts';
import { COMMAND, COMMAND_FLAG } from '../nbd/proto.ts';

/** What the client asked for, whatever it takes. */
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

/** What its flags ask of the device. */
export function toBioFlags(commandFlags: number): number {
  let flags: number = REQ_FLAG.NONE;
  if ((commandFlags & COMMAND_FLAG.FUA) !== 0) flags |= REQ_FLAG.FUA;
  if ((commandFlags & COMMAND_FLAG.NO_HOLE) !== 0) flags |= REQ_FLAG.NOUNMAP;
  return flags;
}
