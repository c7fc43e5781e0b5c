import { COMMAND, SIZE } from '../../../core/nbd/proto.ts';
import { readRequest, RequestHeader } from '../../../core/nbd/wire.ts';
import { concatBytes } from '../util/hex.ts';

/** A request with its payload, as a server has got it. */
export interface ReceivedRequest {
  readonly header: RequestHeader;
  readonly payload: Uint8Array;
}

/** Cuts requests off a stream of bytes. */
export class RequestReader {
  private buffer: Uint8Array = new Uint8Array(0);

  /** Those that are whole with these bytes. @throws at a wrong magic */
  feed(bytes: Uint8Array): readonly ReceivedRequest[] {
    const combined = concatBytes(this.buffer, bytes);
    const view = new DataView(combined.buffer, combined.byteOffset, combined.length);
    const requests: ReceivedRequest[] = [];
    let offset = 0;
    while (combined.length - offset >= SIZE.REQUEST) {
      const header = new RequestHeader();
      if (!readRequest(view, offset, header))
        throw new Error('a request without its magic was sent');
      const end = offset + SIZE.REQUEST + (header.type === COMMAND.WRITE ? header.lengthBytes : 0);
      if (end > combined.length) break;
      requests.push({ header, payload: combined.slice(offset + SIZE.REQUEST, end) });
      offset = end;
    }
    this.buffer = combined.slice(offset);
    return requests;
  }
}
