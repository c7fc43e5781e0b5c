// Parses the requests of an NBD client, for tests that act as the server.

import { COMMAND, SIZE } from '../../../core/nbd/proto.ts';
import { readRequest, RequestHeader } from '../../../core/nbd/wire.ts';
import { concatBytes } from '../util/hex.ts';

/** A complete request. Only a WRITE has a payload. */
export interface ReceivedRequest {
  readonly header: RequestHeader;
  readonly payload: Uint8Array;
}

/** Splits a byte stream into requests. Extended headers are not supported. */
export class RequestReader {
  private buffer: Uint8Array = new Uint8Array(0);

  /**
   * Adds received bytes and returns the requests that they complete.
   * @throws Error if a request has the wrong magic number.
   */
  feed(bytes: Uint8Array): readonly ReceivedRequest[] {
    const combined = concatBytes(this.buffer, bytes);
    const view = new DataView(combined.buffer, combined.byteOffset, combined.length);
    const requests: ReceivedRequest[] = [];
    let offset = 0;
    while (combined.length - offset >= SIZE.REQUEST) {
      const header = new RequestHeader();
      if (!readRequest(view, offset, header))
        throw new Error('received a request with a wrong magic number');
      const end = offset + SIZE.REQUEST + (header.type === COMMAND.WRITE ? header.lengthBytes : 0);
      if (end > combined.length) break;
      requests.push({ header, payload: combined.slice(offset + SIZE.REQUEST, end) });
      offset = end;
    }
    this.buffer = combined.slice(offset);
    return requests;
  }
}
