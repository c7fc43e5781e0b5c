import { COMMAND, SIZE } from '../../../core/nbd/proto.ts';
import { readRequest, RequestHeader } from '../../../core/nbd/wire.ts';
import { concat } from '../util/hex.ts';

/** A request with its payload, as a server has got it. */
export interface Received {
  readonly header: RequestHeader;
  readonly payload: Uint8Array;
}

/** Cuts requests off a stream of bytes. */
export class RequestReader {
  private rest: Uint8Array = new Uint8Array(0);

  /** Those that are whole with these bytes. @throws at a wrong magic */
  give(bytes: Uint8Array): readonly Received[] {
    const all = concat(this.rest, bytes);
    const view = new DataView(all.buffer, all.byteOffset, all.length);
    const whole: Received[] = [];
    let at = 0;
    while (all.length - at >= SIZE.REQUEST) {
      const header = new RequestHeader();
      if (!readRequest(view, at, header)) throw new Error('a request without its magic was sent');
      const end = at + SIZE.REQUEST + (header.type === COMMAND.WRITE ? header.lengthBytes : 0);
      if (end > all.length) break;
      whole.push({ header, payload: all.slice(at + SIZE.REQUEST, end) });
      at = end;
    }
    this.rest = all.slice(at);
    return whole;
  }
}
