// The client's half of simple replies. Product code reads them by `ReplyFramer`, from any pieces.
import { SIMPLE_REPLY_MAGIC } from '../../../core/nbd/proto.ts';

/** Its header, decoded. */
export class SimpleReplyHeader {
  error = 0;
  cookieHigh = 0;
  cookieLow = 0;
}

/** False: the magic is wrong, and `into` is unchanged. */
export function readSimpleReply(
  view: DataView,
  offset: number,
  header: SimpleReplyHeader,
): boolean {
  if (view.getUint32(offset) !== SIMPLE_REPLY_MAGIC) return false;
  header.error = view.getUint32(offset + 4);
  header.cookieHigh = view.getUint32(offset + 8);
  header.cookieLow = view.getUint32(offset + 12);
  return true;
}
