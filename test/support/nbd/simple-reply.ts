// The client's half of simple replies. Product code reads them by `ReplyFramer`, from any pieces.
import { SIMPLE_REPLY_MAGIC } from '../../../core/nbd/proto.ts';

/** Its header, decoded. */
export class SimpleReplyHeader {
  error = 0;
  cookieHigh = 0;
  cookieLow = 0;
}

/** False: the magic is wrong, and `into` is unchanged. */
export function readSimpleReply(view: DataView, at: number, into: SimpleReplyHeader): boolean {
  if (view.getUint32(at) !== SIMPLE_REPLY_MAGIC) return false;
  into.error = view.getUint32(at + 4);
  into.cookieHigh = view.getUint32(at + 8);
  into.cookieLow = view.getUint32(at + 12);
  return true;
}
