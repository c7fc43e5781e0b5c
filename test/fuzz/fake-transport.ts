// A connection of a remote device without a network: what the kernel holds, and what has arrived.
import type { Prng } from '../../core/base/prng.ts';
import type { LinkTransport, SegmentSink, RemoteLink } from '../../core/remote/link.ts';
import { concatBytes } from '../support/util/hex.ts';
import { RequestReader, type ReceivedRequest } from '../support/nbd/request-reader.ts';
import { assertThat, type FuzzStats } from './finding.ts';

export class FakeTransport implements LinkTransport, SegmentSink {
  readonly link: RemoteLink;
  /** Arrived whole, in order; the server has not looked at them yet. */
  receivedRequests: ReceivedRequest[] = [];
  isAbandoned = false;
  isReleased = false;
  /** Something damaged was sent: where the next reply begins nobody knows. */
  isDesynced = false;
  private readonly prng: Prng;
  private readonly isCompletedPage: (page: Uint8Array) => boolean;
  /** What the kernel still reads of: it was gathered, and `sent` was not said. */
  private gathered: { readonly page: Uint8Array; readonly bytes: Uint8Array }[] = [];
  private acceptedBytes = 0;
  private readonly reader = new RequestReader();

  /** `isEnded`: memory of a bio that has ended, which nobody may touch. */
  constructor(link: RemoteLink, prng: Prng, isCompletedPage: (page: Uint8Array) => boolean) {
    this.link = link;
    this.prng = prng;
    this.isCompletedPage = isCompletedPage;
    link.attach(this);
  }

  sendSoon(): void {
    if (this.prng.ratio(1, 2)) this.startSend();
  }

  /** Asks for what is to be sent; the kernel takes some of it, and has read it only with `settle`. */
  startSend(): void {
    const { link, prng } = this;
    if (this.acceptedBytes > 0 || this.isAbandoned || !link.hasUnsent) return;
    const total = link.gather(this);
    assertThat(
      total === this.gathered.reduce((sum, { bytes }) => sum + bytes.length, 0),
      'gather counts wrong',
    );
    this.acceptedBytes = prng.ratio(1, 2) ? total : prng.between(1, total);
    const bytes = concatBytes(...this.gathered.map(({ bytes }) => bytes));
    this.receivedRequests.push(...this.reader.feed(bytes.subarray(0, this.acceptedBytes)));
  }

  addSegment(page: Uint8Array, offset: number, length: number): boolean {
    if (this.gathered.length === 9) return false;
    assertThat(!this.isCompletedPage(page), 'memory of an ended bio was sent');
    this.gathered.push({ page, bytes: page.slice(offset, offset + length) });
    return true;
  }

  /** The kernel has read what it took. */
  completeSend(): void {
    if (this.acceptedBytes === 0) return;
    for (const { page } of this.gathered) {
      assertThat(!this.isCompletedPage(page), 'a bio ended while its memory was being sent');
    }
    const bytes = this.acceptedBytes;
    this.gathered = [];
    this.acceptedBytes = 0;
    if (this.isAbandoned) this.release();
    else this.link.onSent(bytes);
  }

  abandon(): void {
    this.isAbandoned = true;
    if (this.acceptedBytes === 0 && this.prng.ratio(1, 2)) this.release();
  }

  release(): void {
    if (this.isReleased || this.acceptedBytes > 0) return;
    this.isReleased = true;
    this.link.onReleased();
  }

  /** Bytes of the server, in pieces; data perhaps straight to where it belongs. */
  deliver(bytes: Uint8Array, stats: FuzzStats): void {
    const { link, prng } = this;
    stats.bytes += bytes.length;
    const maxChunkBytes = prng.pick([1, 7, 100, 5000]);
    for (let position = 0; position < bytes.length && !link.isLost;) {
      const end = Math.min(bytes.length, position + prng.between(1, maxChunkBytes));
      if (link.dataWanted > 0 && prng.ratio(1, 2)) {
        link.locateReadBuffer();
        assertThat(!this.isCompletedPage(link.page), 'data for memory of an ended bio');
        const count = Math.min(link.pageBytes, end - position);
        link.page.set(bytes.subarray(position, position + count), link.pageOffset);
        link.onDataReceived(count);
        position += count;
      } else {
        link.consume(bytes, position, end);
        position = end;
      }
    }
  }
}
