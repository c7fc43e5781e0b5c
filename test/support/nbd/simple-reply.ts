// Decodes the 16-byte header of an NBD simple reply for tests. dmiod's own NBD client uses
// ReplyFramer instead, which also handles headers that arrive in pieces.
import { SIMPLE_REPLY_MAGIC } from '../../../core/nbd/proto.ts';

/** The NBD error number and the two 32-bit halves of the request's cookie. */
export class SimpleReplyHeader {
  error = 0;
  cookieHigh = 0;
  cookieLow = 0;
}

/**
 * Decodes the reply at `offset` into `header`. Returns false, changing nothing, if the magic is
 * wrong.
 */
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
