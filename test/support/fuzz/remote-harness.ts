// Fuzzes the transmission phase of the NBD client (`RemoteDevice` in core/remote, "the device").
// The harness plays both the caller that submits bios to the device and the server that answers it.
// A conforming server always replies correctly. A nonconforming server also returns errors,
// violates the protocol, times out and disconnects.
//
// Terms:
//
// - slot: the index of one of the device's parallel connections.
// - link: the device's protocol state for one connection.
// - transport: the fake socket below a link. The link abandons its transport when it gives up the
//   connection.
// - fence: a confirmation that the requests of a lost connection can no longer take effect. The
//   device asks for one after losing a connection.
// - extent: one of the equal-sized ranges into which the start of the export is divided. Each bio
//   addresses one extent.
import { SILENT_LOG } from '../../../core/base/ports.ts';
import type { Prng } from '../util/prng.ts';
import { SECTOR_SIZE } from '../../../core/base/units.ts';
import { Bio } from '../../../core/block/bio.ts';
import type { Loop } from '../../../core/block/loop.ts';
import { hasData, opName, REQ_FLAG, REQ_OP } from '../../../core/block/op.ts';
import type { ServerInfo } from '../../../core/nbd/client-handshake.ts';
import { COMMAND } from '../../../core/nbd/proto.ts';
import { RemoteDevice } from '../../../core/remote/device.ts';
import { RemoteLink } from '../../../core/remote/link.ts';
import { RemoteLegLogger } from '../../../core/remote/options.ts';
import { ManualClock } from '../fakes/manual-clock.ts';
import type { ReceivedRequest } from '../nbd/request-reader.ts';
import { mutateBytes } from './mutate.ts';
import { FakeTransport } from './fake-transport.ts';
import { assertThat, type FuzzStats } from './finding.ts';
import { genErrorReply, genValidReply, INVALID_REPLIES } from './reply-generator.ts';

const TIMEOUT_MS = 8000;
/**
 * The number of extents that bios address. An extent has at most one bio in flight, so its expected
 * content is unambiguous.
 */
const EXTENT_COUNT = 24;
/** The size of the guard zones around each bio's buffer, which detect out-of-bounds writes. */
const GUARD_BYTES = 64;
const GUARD_PATTERN = 0xc5;
const OPS = [
  REQ_OP.READ,
  REQ_OP.READ,
  REQ_OP.WRITE,
  REQ_OP.WRITE,
  REQ_OP.FLUSH,
  REQ_OP.WRITE_ZEROES,
  REQ_OP.DISCARD,
] as const;

interface TrackedBio {
  readonly bio: Bio;
  readonly page: Uint8Array;
  readonly extent: number;
  readonly pattern: number;
  completions: number;
  /** A copy of the buffer at completion. The buffer must not change afterward. */
  pageAtCompletion: Uint8Array | undefined;
}

/** One remote device with its fake server. */
export class RemoteHarness {
  readonly device: RemoteDevice;
  readonly transports: (FakeTransport | null)[] = [];
  private readonly loop: Loop;
  private readonly prng: Prng;
  private readonly stats: FuzzStats;
  private readonly serverInfo: ServerInfo;
  private readonly isConforming: boolean;
  private readonly clock = new ManualClock();
  private readonly extentBytes: number;
  /** The data that the server stores. */
  private readonly content: Uint8Array;
  private readonly expectedPatterns = new Map<number, number>();
  private readonly trackedBios: TrackedBio[] = [];
  private readonly busyExtents = new Set<number>();
  private readonly completedPages = new Set<Uint8Array>();
  private pendingConnects: number[] = [];
  private pendingFences: number[] = [];

  constructor(
    loop: Loop,
    prng: Prng,
    stats: FuzzStats,
    serverInfo: ServerInfo,
    isConforming: boolean,
  ) {
    this.loop = loop;
    this.prng = prng;
    this.stats = stats;
    this.serverInfo = serverInfo;
    this.isConforming = isConforming;
    const links = isConforming ? 1 : prng.between(1, 3);
    this.device = new RemoteDevice({
      name: 'far',
      serverInfo,
      readOnly: false,
      timeoutMs: TIMEOUT_MS,
      links,
      loop,
      clock: this.clock,
      logger: new RemoteLegLogger('far', SILENT_LOG),
      connector: {
        connect: (slot) => this.pendingConnects.push(slot),
        fence: ({ slot }) => this.pendingFences.push(slot),
      },
    });
    const { logicalBlockSize, maxSectors } = this.device.limits;
    this.extentBytes = Math.max(
      logicalBlockSize,
      Math.min(prng.pick([512, 512, 2048]), maxSectors * SECTOR_SIZE),
    );
    this.content = new Uint8Array(EXTENT_COUNT * this.extentBytes);
    for (let slot = 0; slot < links; slot += 1) this.pendingConnects.push(slot);
    while (this.pendingConnects.length > 0) this.connect();
  }

  /** The smallest export that holds all extents at the largest block size. */
  static readonly MIN_EXPORT_BYTES = EXTENT_COUNT * 65_536;

  /**
   * Performs one random action: submits a bio, advances a send, replies to a request or injects a
   * fault. Faults are injected only for a nonconforming server. In half of the calls, also runs the
   * queued completions.
   */
  step(): void {
    const { prng } = this;
    switch (prng.below(8)) {
      case 0:
      case 1:
      case 2:
        this.submit();
        break;
      case 3:
        this.pickTransport()?.startSend();
        break;
      case 4:
        this.pickTransport()?.completeSend();
        break;
      case 5:
      case 6:
        this.replyToOne();
        break;
      default:
        if (!this.isConforming) this.injectFault();
    }
    if (prng.ratio(1, 2)) this.loop.run();
  }

  private pickTransport(): FakeTransport | null {
    return this.prng.pick(this.transports);
  }

  /**
   * Opens the connection that the device has been waiting for the longest, if any. Usually also
   * calls `serveIdentityCheck` for the new connection.
   */
  private connect(): void {
    const slot = this.pendingConnects.shift();
    if (slot === undefined) return;
    const link = new RemoteLink(slot, this.device, this.serverInfo.isStructured);
    this.transports[slot] = new FakeTransport(link, this.prng, (page) =>
      this.completedPages.has(page),
    );
    this.device.onConnected(link);
    this.stats.streams += 1;
    if (this.prng.ratio(15, 16)) this.serveIdentityCheck(slot);
  }

  /**
   * Correctly answers the reads with which the device verifies the export's content on a new
   * connection. Without this, the device would reject most fuzzed servers before sending them any
   * bio.
   */
  private serveIdentityCheck(slot: number): void {
    const transport = this.transports[slot] ?? null;
    for (let i = 0; transport !== null && i < 1000 && this.device.isVerifying(slot); i += 1) {
      transport.startSend();
      transport.completeSend();
      const request = transport.receivedRequests.shift();
      if (request === undefined) continue;
      const { isStructured } = this.serverInfo;
      const content = this.executeRequest(request);
      this.sendValidReply(
        transport,
        genValidReply(this.prng, request.header, isStructured, true, content),
      );
    }
  }

  /**
   * Performs one random action: closes a connection, advances the clock so that requests may time
   * out, makes the device reject the server permanently, or fulfills pending requests for fences
   * and connections.
   */
  private injectFault(): void {
    const { prng, stats } = this;
    const transport = this.pickTransport();
    switch (prng.below(8)) {
      case 0:
        if (transport !== null && prng.ratio(1, 4)) {
          transport.link.onClosed('the server has gone');
          stats.count('closed');
        }
        break;
      case 1:
        this.clock.advance(prng.pick([TIMEOUT_MS / 8, TIMEOUT_MS / 8, 2 * TIMEOUT_MS]));
        break;
      case 2:
        if (prng.ratio(1, 12)) {
          this.device.rejectServer('another one', false);
          stats.count('refused');
        }
        break;
      case 3:
        this.fence();
        break;
      case 4:
        this.connect();
        break;
      default:
        while (this.pendingFences.length > 0) this.fence();
        while (this.pendingConnects.length > 0) this.connect();
    }
  }

  /** Releases all abandoned transports, and then confirms the oldest pending fence, if any. */
  private fence(): void {
    for (const transport of this.transports)
      if (transport?.isAbandoned === true) this.releaseTransport(transport);
    const slot = this.pendingFences.shift();
    if (slot === undefined) return;
    this.transports[slot] = null;
    this.device.onFenced(slot);
  }

  /** Completes any send in flight, and reports to the link that its buffers are free. */
  private releaseTransport(transport: FakeTransport): void {
    transport.completeSend();
    transport.release();
  }

  // --- The caller's side

  /**
   * Submits a random bio for a random extent. Does nothing if that extent already has a bio in
   * flight.
   */
  private submit(): void {
    const { prng, extentBytes, device } = this;
    const extent = prng.below(EXTENT_COUNT);
    if (this.busyExtents.has(extent)) return;
    this.busyExtents.add(extent);
    const bio = new Bio();
    const sectors = extentBytes / SECTOR_SIZE;
    bio.op = prng.pick(OPS);
    bio.flags = bio.op === REQ_OP.READ || prng.ratio(2, 3) ? 0 : REQ_FLAG.FUA;
    const isFlush = bio.op === REQ_OP.FLUSH;
    bio.sector = isFlush ? 0 : extent * sectors;
    bio.sectors = isFlush ? 0 : sectors;
    const page = new Uint8Array(extentBytes + 2 * GUARD_BYTES).fill(GUARD_PATTERN);
    const pattern = prng.between(1, 255);
    if (hasData(bio.op)) this.setBioVecs(bio, page, pattern);
    const tracked: TrackedBio = {
      bio,
      page,
      extent,
      pattern,
      completions: 0,
      pageAtCompletion: undefined,
    };
    this.trackedBios.push(tracked);
    bio.owner = { endIo: () => this.onBioDone(tracked) };
    device.submit(bio);
  }

  /** Fills the buffer with `pattern` and attaches it to the bio as one or two segments. */
  private setBioVecs(bio: Bio, page: Uint8Array, pattern: number): void {
    const { extentBytes, prng } = this;
    page.fill(pattern, GUARD_BYTES, GUARD_BYTES + extentBytes);
    const splitOffset = prng.ratio(1, 2) ? extentBytes : prng.between(1, extentBytes / 512) * 256;
    const vecLengths =
      splitOffset < extentBytes ? [splitOffset, extentBytes - splitOffset] : [extentBytes];
    let position = GUARD_BYTES;
    for (const [i, length] of vecLengths.entries()) {
      Object.assign(bio.ownVec(i), { page, offset: position, length });
      position += length;
    }
    bio.vecCount = vecLengths.length;
  }

  /**
   * Checks that the bio completes only once and that its guard zones are intact. With a conforming
   * server, also checks the data of a READ. Updates the extent's expected content, which is unknown
   * after a DISCARD or a failed write.
   */
  private onBioDone(tracked: TrackedBio): void {
    const { bio, page, extent, pattern } = tracked;
    tracked.completions += 1;
    assertThat(tracked.completions === 1, 'a bio completed twice');
    tracked.pageAtCompletion = page.slice();
    this.completedPages.add(page);
    this.busyExtents.delete(extent);
    this.stats.count(`${opName(bio.op)} ${bio.error === 0 ? 'succeeded' : 'failed'}`);
    this.checkGuardBytes(tracked);
    const isWrite =
      bio.op === REQ_OP.WRITE || bio.op === REQ_OP.WRITE_ZEROES || bio.op === REQ_OP.DISCARD;
    if (bio.op === REQ_OP.READ && bio.error === 0 && this.isConforming) this.checkReadData(tracked);
    if (!isWrite) return;
    if (bio.error !== 0 || bio.op === REQ_OP.DISCARD) this.expectedPatterns.delete(extent);
    else this.expectedPatterns.set(extent, bio.op === REQ_OP.WRITE ? pattern : 0);
  }

  /** Checks that a READ returned the extent's expected content, if that content is known. */
  private checkReadData({ page, extent }: TrackedBio): void {
    const pattern = this.expectedPatterns.get(extent);
    if (pattern === undefined) return;
    const actual = page.subarray(GUARD_BYTES, GUARD_BYTES + this.extentBytes);
    assertThat(
      actual.every((value) => value === pattern),
      'a READ returned other data than was written',
    );
  }

  private checkGuardBytes({ page }: TrackedBio): void {
    const end = GUARD_BYTES + this.extentBytes;
    for (let i = 0; i < GUARD_BYTES; i += 1) {
      assertThat(
        page[i] === GUARD_PATTERN && page[end + i] === GUARD_PATTERN,
        'bytes outside the buffer of a bio were overwritten',
      );
    }
  }

  // --- The server's side

  /**
   * Answers a random received request with a valid reply, an error, a corrupted reply or a protocol
   * violation. A conforming server always sends a valid reply. Does nothing if the randomly chosen
   * connection is abandoned or has no request.
   */
  private replyToOne(): void {
    const { prng, stats } = this;
    const transport = this.pickTransport();
    if (transport === null || transport.isAbandoned || transport.receivedRequests.length === 0)
      return;
    const [request] = transport.receivedRequests.splice(
      prng.below(transport.receivedRequests.length),
      1,
    );
    if (request === undefined) return;
    const { header } = request;
    const { isStructured } = this.serverInfo;
    const isRead = header.type === COMMAND.READ;
    const kind = this.isConforming ? 0 : prng.below(9);
    if (kind === 1) {
      this.sendValidReply(transport, genErrorReply(prng, header, isStructured));
      return;
    }
    const validReply = genValidReply(
      prng,
      header,
      isStructured,
      isRead,
      this.executeRequest(request),
    );
    if (kind === 2) {
      transport.isDesynced = true;
      transport.deliver(mutateBytes(prng, validReply), stats);
    } else if (kind === 3) this.sendInvalidReply(transport, header, isRead);
    else this.sendValidReply(transport, validReply);
  }

  /**
   * Delivers a valid reply and checks that the client keeps the connection. The check is skipped if
   * the connection was already lost or had received a corrupted reply, or if the device has failed.
   */
  private sendValidReply(transport: FakeTransport, bytes: Uint8Array): void {
    const wasLost = transport.link.isLost;
    transport.deliver(bytes, this.stats);
    // Fail if the client closed the link after a valid reply, unless the link was already lost or
    // desynchronized, or the whole device has failed. The device may fail and drop all its links if
    // a FLUSH fails after a lost connection.
    const isExcused = wasLost || transport.isDesynced || this.device.isFailed;
    assertThat(isExcused || !transport.link.isLost, 'a valid reply closed the link');
  }

  /**
   * Delivers a protocol violation and checks that the client drops the connection. Delivers nothing
   * if the connection is abandoned or has received a corrupted reply.
   */
  private sendInvalidReply(
    transport: FakeTransport,
    header: ReceivedRequest['header'],
    isRead: boolean,
  ): void {
    const { prng, stats } = this;
    const { isStructured } = this.serverInfo;
    // Complete the send first, because the client defers a reply that arrives while its request is
    // still being sent.
    transport.completeSend();
    const candidates = Object.entries(INVALID_REPLIES).flatMap(([name, build]) => {
      const bytes = build(header, isRead, isStructured);
      return bytes === undefined ? [] : [{ name, bytes }];
    });
    const { name, bytes } = prng.pick(candidates);
    if (transport.isAbandoned || transport.isDesynced) return;
    stats.count(`invalid reply: ${name}`);
    transport.deliver(bytes, stats);
    assertThat(transport.link.isLost, `the link stayed open after ${name}`);
  }

  /**
   * Applies a WRITE or WRITE_ZEROES to the server's data, and ignores FLUSH and TRIM. Returns the
   * data for a READ, and the request's payload otherwise.
   */
  private executeRequest({ header, payload }: ReceivedRequest): Uint8Array {
    const { offset, lengthBytes, type } = header;
    if (type === COMMAND.READ) {
      // Pad the reply with zeros, because the device also reads parts of the export that lie beyond
      // `content`.
      const data = new Uint8Array(lengthBytes);
      data.set(this.content.subarray(offset, offset + lengthBytes));
      return data;
    }
    if (type === COMMAND.WRITE) this.content.set(payload, offset);
    if (type === COMMAND.WRITE_ZEROES) this.content.fill(0, offset, offset + lengthBytes);
    return payload;
  }

  // --- Final checks

  /**
   * Answers all outstanding requests of a conforming server, and checks that every bio completed
   * once. Only DISCARD and WRITE_ZEROES may have failed.
   */
  checkAllServed(): void {
    for (let rounds = 0; this.device.inFlight > 0; rounds += 1) {
      assertThat(rounds < 10_000, `${this.device.inFlight} bios make no progress`);
      for (const transport of this.transports) {
        transport?.startSend();
        transport?.completeSend();
        while ((transport?.receivedRequests.length ?? 0) > 0) this.replyToOne();
      }
      this.loop.run();
    }
    // Run the loop until it is idle, because completions from the last step may still be queued.
    while (this.loop.run() > 0);
    for (const { bio, completions } of this.trackedBios) {
      const succeeded =
        completions === 1 &&
        (bio.error === 0 || bio.op === REQ_OP.DISCARD || bio.op === REQ_OP.WRITE_ZEROES);
      assertThat(
        succeeded,
        `${opName(bio.op)} to a conforming server: ${completions} completions, errno ${bio.error}`,
      );
    }
  }

  /**
   * Disconnects the server permanently. Checks that every bio completes exactly once, that no
   * buffer changes afterward, and that no timer remains.
   */
  checkTeardown(): void {
    for (const transport of this.transports) {
      if (transport === null) continue;
      if (!transport.link.isLost) transport.link.onClosed('the end');
      this.releaseTransport(transport);
    }
    while (this.pendingFences.length > 0) this.fence();
    for (let i = 0; i < 12; i += 1) {
      this.clock.advance(TIMEOUT_MS / 8);
      this.loop.run();
    }
    while (this.loop.run() > 0);
    const { inFlight } = this.device;
    assertThat(inFlight === 0, `${inFlight} bios never complete`);
    for (const tracked of this.trackedBios) {
      assertThat(tracked.completions === 1, `a bio completed ${tracked.completions} times`);
      const isUnchanged =
        tracked.pageAtCompletion !== undefined &&
        Buffer.compare(tracked.pageAtCompletion, tracked.page) === 0;
      assertThat(isUnchanged, 'a buffer was written after its bio had completed');
    }
    assertThat(this.clock.armedCount === 0, 'a timer is still armed');
  }
}
