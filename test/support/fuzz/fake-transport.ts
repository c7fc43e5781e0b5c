// An in-memory replacement for the socket of one NBD client connection. The fuzzer decides when
// sends start and complete and how replies are split.
//
// The link (`RemoteLink`) is the client's protocol state for the connection, and the transport is
// the fake socket below the link. The transport checks that the link never touches the memory of a
// completed bio.
//
// When the link gives up the connection, it "abandons" the transport. The transport then "releases"
// the link, which means reporting that no send uses the link's buffers anymore.
import type { Prng } from '../util/prng.ts';
import type { LinkTransport, SegmentSink, RemoteLink } from '../../../core/remote/link.ts';
import { concatBytes } from '../util/hex.ts';
import { RequestReader, type ReceivedRequest } from '../nbd/request-reader.ts';
import { assertThat, type FuzzStats } from './finding.ts';

export class FakeTransport implements LinkTransport, SegmentSink {
  readonly link: RemoteLink;
  /** The complete requests that the fake server has not handled yet, oldest first. */
  receivedRequests: ReceivedRequest[] = [];
  isAbandoned = false;
  isReleased = false;
  /**
   * Whether a corrupted reply was delivered, so that the client may have lost the message
   * boundaries.
   */
  isDesynced = false;
  private readonly prng: Prng;
  private readonly isCompletedPage: (page: Uint8Array) => boolean;
  /** The segments of the current send, which the kernel may read until `completeSend`. */
  private gathered: { readonly page: Uint8Array; readonly bytes: Uint8Array }[] = [];
  private acceptedBytes = 0;
  private readonly reader = new RequestReader();

  /** `isCompletedPage` returns whether a buffer belongs to a bio that has already completed. */
  constructor(link: RemoteLink, prng: Prng, isCompletedPage: (page: Uint8Array) => boolean) {
    this.link = link;
    this.prng = prng;
    this.isCompletedPage = isCompletedPage;
    link.attach(this);
  }

  /**
   * Starts a send in half of the calls. Otherwise the data waits until the fuzzer calls
   * `startSend`.
   */
  sendSoon(): void {
    if (this.prng.ratio(1, 2)) this.startSend();
  }

  /**
   * Starts a send of the link's queued data, unless one is in flight. The server receives all of it
   * or a random prefix. Does nothing if the transport is abandoned.
   */
  startSend(): void {
    const { link, prng } = this;
    if (this.acceptedBytes > 0 || this.isAbandoned || !link.hasUnsent) return;
    const total = link.gather(this);
    assertThat(
      total === this.gathered.reduce((sum, { bytes }) => sum + bytes.length, 0),
      'gather returned a wrong byte count',
    );
    this.acceptedBytes = prng.ratio(1, 2) ? total : prng.between(1, total);
    const bytes = concatBytes(...this.gathered.map(({ bytes }) => bytes));
    this.receivedRequests.push(...this.reader.feed(bytes.subarray(0, this.acceptedBytes)));
  }

  /**
   * Copies a segment into the current send. Returns false if the send already has nine segments.
   * Throws if the buffer belongs to a completed bio.
   */
  addSegment(page: Uint8Array, offset: number, length: number): boolean {
    if (this.gathered.length === 9) return false;
    assertThat(!this.isCompletedPage(page), 'the buffer of a completed bio was sent');
    this.gathered.push({ page, bytes: page.slice(offset, offset + length) });
    return true;
  }

  /**
   * Completes the send in flight, if any, and notifies the link. If the transport is abandoned,
   * releases the link instead. Throws if a bio completed while its buffer was being sent.
   */
  completeSend(): void {
    if (this.acceptedBytes === 0) return;
    for (const { page } of this.gathered) {
      assertThat(!this.isCompletedPage(page), 'a bio completed while its buffer was being sent');
    }
    const bytes = this.acceptedBytes;
    this.gathered = [];
    this.acceptedBytes = 0;
    if (this.isAbandoned) this.release();
    else this.link.onSent(bytes);
  }

  /**
   * Stops further sends. If no send is in flight, releases the link at once in half of the calls.
   */
  abandon(): void {
    this.isAbandoned = true;
    if (this.acceptedBytes === 0 && this.prng.ratio(1, 2)) this.release();
  }

  /**
   * Notifies the link that its buffers are free. Does nothing if a send is in flight or the link
   * has already been released.
   */
  release(): void {
    if (this.isReleased || this.acceptedBytes > 0) return;
    this.isReleased = true;
    this.link.onReleased();
  }

  /**
   * Delivers server bytes in random pieces. Read data sometimes goes directly into the bio's
   * buffer. Stops if the link drops the connection.
   */
  deliver(bytes: Uint8Array, stats: FuzzStats): void {
    const { link, prng } = this;
    stats.bytes += bytes.length;
    const maxChunkBytes = prng.pick([1, 7, 100, 5000]);
    for (let position = 0; position < bytes.length && !link.isLost;) {
      const end = Math.min(bytes.length, position + prng.between(1, maxChunkBytes));
      if (link.dataWanted > 0 && prng.ratio(1, 2)) {
        link.locateReadBuffer();
        assertThat(!this.isCompletedPage(link.page), 'read data targets a completed bio');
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
