// A simulated remote leg. The unmodified NBD client (core/remote) runs between the mirror and a
// simulated server, network and disk. This module takes the place of daemon/nbd/remote, which connects
// and fences with real sockets.
//
// Terms:
//
// - slot: the position of one of the leg's parallel connections.
// - fence: to wait until no request of a lost connection can still take effect on the server.
// - fingerprint: the client's record of the content of a few blocks, with which it recognizes the
//   export after a reconnect.
// - content swap: a fault in which the server restarts with an empty or older disk image.
import { ERRNO } from '../../../core/base/errno.ts';
import { SILENT_LOG, type Clock } from '../../../core/base/ports.ts';
import type { Prng } from '../../support/util/prng.ts';
import { Bio } from '../../../core/block/bio.ts';
import type { ServerInfo } from '../../../core/nbd/client-handshake.ts';
import { REQ_OP } from '../../../core/block/op.ts';
import { Loop, type Completion } from '../../../core/block/loop.ts';
import { RemoteDevice } from '../../../core/remote/device.ts';
import { KnownServer } from '../../../core/remote/known-server.ts';
import { RemoteLink } from '../../../core/remote/link.ts';
import type { SavedFingerprint } from '../../../core/remote/fingerprints.ts';
import { reconnectWhenIdle } from '../../../core/remote/reconnect.ts';
import { RemoteLegLogger } from '../../../core/remote/options.ts';
import type { SimClock } from '../harness/clock.ts';
import type { SimDisk } from '../devices/disk.ts';
import { ZEROS } from '../model/content.ts';
import { SimFailure } from '../harness/failure.ts';
import type { RemoteConfig } from '../harness/options.ts';
import { negotiate } from './handshake.ts';
import { SimTransport } from './link.ts';
import { SimServer } from './server.ts';

/**
 * How long daemon/nbd/remote waits for a server that cannot confirm a fence. The first delay
 * applies if the server closed the connection, and the second after a network partition.
 */
const FENCE_AFTER_CLOSE_MS = 500;
const FENCE_AFTER_PARTITION_MS = 60_000;
/** The possible downtimes of a crashed server. */
const DOWNTIMES_MS = [1, 50, 1000, 8000];
const INITIAL_BACKOFF_MS = 100;
const MAX_BACKOFF_MS = 5000;
/**
 * The maximum time that a bio may remain in flight after the device was aborted. The bio completes
 * as soon as its connection has released the bio's buffer.
 */
const ABANDON_GRACE_MS = 50;
/**
 * A leg whose request timeout has this value flushes automatically after `UNFLUSHED_BYTES` of
 * writes. The timeout only serves to select about a third of the legs.
 */
const AUTO_FLUSH_LEG_TIMEOUT_MS = 2000;
const UNFLUSHED_BYTES = 8192;

/**
 * Forwards completions to another loop and reports each completed bio, so that missing and double
 * completions are detected.
 */
class ObservedLoop extends Loop {
  private readonly inner: Loop;
  private readonly onBioDone: (bio: Bio) => void;

  constructor(inner: Loop, onBioDone: (bio: Bio) => void) {
    super({ wake: () => undefined, block: () => false });
    this.inner = inner;
    this.onBioDone = onBioDone;
  }

  override get isRunning(): boolean {
    return this.inner.isRunning;
  }

  override defer(completion: Completion): void {
    if (completion instanceof Bio) this.onBioDone(completion);
    this.inner.defer(completion);
  }
}

/**
 * One remote leg: the server, which outlives daemon restarts, and the current daemon's client
 * device and connections.
 */
export class RemoteSite {
  readonly server: SimServer;
  /** Whether the server has lost cached writes since the leg was last opened. */
  hasLostCache = false;
  /** Whether the server has been unreachable, or has failed metadata I/O, since the leg was last opened. */
  mayMissNotice = false;
  device: RemoteDevice | null = null;
  /**
   * Whether the blocks that a failed flush did not make durable stay readable after the server
   * restarts. Runs without a fault-free leg need this, because no mirror could recover such blocks
   * without another copy.
   */
  keepsCache = false;
  /** Called for each bio that the mirror submits to the leg. */
  onSubmit: ((bio: Bio) => void) | null = null;
  private readonly options: RemoteConfig;
  private readonly clock: SimClock;
  // The device's timers are scheduled as plain simulation events, so that the check for leaked
  // timers does not count them as timers of the mirror. They cannot be canceled.
  private readonly deviceClock: Clock = {
    nowMs: () => this.clock.nowMs(),
    after: (ms, fire) => {
      this.clock.schedule(ms * 1000, fire);
      return { cancel: () => undefined };
    },
  };
  private readonly prng: Prng;
  /** Adds a line to the simulation's trace. */
  private readonly log: (line: () => string) => void;
  /** The current connection of each slot. */
  private readonly transports = new Map<number, SimTransport>();
  private readonly inFlight = new Set<Bio>();
  private unfencedCount = 0;
  /**
   * The export's correct content at the time of a content swap, or null if the content is not
   * swapped.
   */
  private originalImage: Uint32Array | null = null;
  /**
   * Whether the export's content may have changed since the leg was opened, so that a fingerprint
   * mismatch is legitimate. The cause is a content swap, or a server restart that dropped blocks
   * which a failed flush had not made durable.
   */
  private hasChanged = false;
  /** Earlier images of the disk, from which content swaps choose. */
  private readonly images: Uint32Array[] = [];
  /** Makes the server lose power at the worst moment, just after a flush has been answered. */
  private losesPowerAtNextFlush = false;
  /** Increases each time the leg is opened, so that callbacks from an earlier open are ignored. */
  private openSerial = 0;
  private known = new KnownServer(false);
  /** The server to which a relay delivers the leg's new connections, and for how long. */
  private misdirection: { readonly server: SimServer; readonly untilMs: number } | null = null;

  constructor(
    disk: SimDisk,
    options: RemoteConfig,
    clock: SimClock,
    prng: Prng,
    log: (line: () => string) => void,
  ) {
    this.options = options;
    this.clock = clock;
    this.prng = prng;
    this.log = log;
    this.server = new SimServer(disk, clock, prng);
    this.server.isDmiod = options.isDmiod === true;
  }

  private get name(): string {
    return this.server.disk.name;
  }

  /**
   * Starts the server and opens the leg for a new daemon. `isTrusted` says whether the metadata
   * lists the leg as in sync.
   */
  start(loop: Loop, isTrusted: boolean): RemoteDevice {
    this.unfencedCount = 0;
    this.losesPowerAtNextFlush = false;
    this.hasLostCache = false;
    this.transports.clear();
    this.device = null;
    this.server.start(isTrusted);
    return this.open(loop);
  }

  /**
   * The fingerprints to pass to the new client device when the leg is opened again. If there are
   * none, the leg needs a full resync.
   */
  get inheritedFingerprints(): readonly SavedFingerprint[] {
    return this.device === null || this.device.isStale ? [] : this.device.exportFingerprints();
  }

  /** Whether the server may hold older or different data without the mirror being able to know. */
  get mayBeStale(): boolean {
    return this.hasLostCache || this.isContentSwapped;
  }

  get isContentSwapped(): boolean {
    return this.originalImage !== null;
  }

  /**
   * Replaces the connections once the device is idle. The daemon does this before growing a mirror.
   */
  renew(): void {
    if (this.device !== null) reconnectWhenIdle(this.device, this.deviceClock);
  }

  /** Whether the leg may be opened again: the server is up and all lost connections are fenced. */
  get canReopen(): boolean {
    return this.server.isUp && this.unfencedCount === 0;
  }

  /**
   * Opens the leg with a new client device and new connections, and closes the previous ones. The
   * new device inherits the previous device's fingerprints. Slot 0 is connected at once, and the
   * other slots connect asynchronously.
   */
  open(loop: Loop): RemoteDevice {
    const { inheritedFingerprints: savedFingerprints } = this;
    // If the new device inherits no fingerprints, forget the leg's original content, because the
    // leg will be fully resynced.
    if (savedFingerprints.length === 0) this.originalImage = null;
    this.hasChanged = this.isContentSwapped;
    this.close();
    this.hasLostCache = false;
    this.mayMissNotice = false;
    this.openSerial += 1;
    this.inFlight.clear();
    const { openSerial } = this;
    const { links, timeoutMs } = this.options;
    const observedLoop = new ObservedLoop(loop, (bio) => this.onBioDone(bio));
    const device = new RemoteDevice({
      name: this.name,
      serverInfo: this.server.info,
      readOnly: false,
      timeoutMs,
      links,
      loop: observedLoop,
      clock: this.deviceClock,
      logger: new RemoteLegLogger(this.name, SILENT_LOG),
      savedFingerprints,
      // On legs that test automatic flushing, set a small limit on unflushed bytes, so that they
      // flush very often.
      ...(timeoutMs === AUTO_FLUSH_LEG_TIMEOUT_MS && { unflushedBytes: UNFLUSHED_BYTES }),
      connector: {
        connect: (slot) => this.connect(openSerial, slot, INITIAL_BACKOFF_MS),
        fence: (link) => this.fence(openSerial, link),
      },
    });
    this.device = device;
    this.instrument(device);
    this.known = new KnownServer(this.options.relay === 'server IDs');
    // The simulator does not cover a misdirected first connection, which the leg's superblock reveals.
    this.misdirection = null;
    this.establish(0);
    for (let slot = 1; slot < links; slot += 1) this.connect(openSerial, slot, INITIAL_BACKOFF_MS);
    return device;
  }

  /**
   * Wraps the device's `submit` to track bios, and its `abort` to check that aborted bios complete
   * promptly.
   */
  private instrument(device: RemoteDevice): void {
    const abort = device.abort.bind(device);
    device.abort = (reason): void => {
      abort(reason);
      const abandoned = [...this.inFlight];
      this.clock.schedule(ABANDON_GRACE_MS * 1000, () => {
        const remaining = abandoned.filter((bio) => this.inFlight.has(bio)).length;
        if (remaining === 0) return;
        throw new SimFailure('I14', `${this.name}: ${remaining} requests outlive the abort`);
      });
    };
    const submit = device.submit.bind(device);
    device.submit = (bio: Bio): void => {
      this.onSubmit?.(bio);
      this.inFlight.add(bio);
      submit(bio);
    };
  }

  /**
   * Fails the run if the bio has already completed. After a FLUSH, triggers a pending power cut of
   * the server. Records a timeout on a slow disk as an injected fault.
   */
  private onBioDone(bio: Bio): void {
    if (!this.inFlight.delete(bio)) {
      throw new SimFailure('endings', `${this.name}: a bio completed twice`);
    }
    if (this.losesPowerAtNextFlush && bio.op === REQ_OP.FLUSH && this.server.isUp) {
      this.losesPowerAtNextFlush = false;
      this.clock.schedule(1, () => this.crashServer(true, 50));
    }
    const { disk } = this.server;
    if (bio.error === ERRNO.DISCONNECTED || bio.error === ERRNO.TIMED_OUT)
      this.mayMissNotice = true;
    if (bio.error !== ERRNO.OK && bio.sector >= disk.metadataStart) this.mayMissNotice = true;
    // Requests to a slow server time out even if this is the mirror's last leg. Record the timeout
    // as an injected fault, so that the checkers accept the resulting I/O error.
    if (bio.error === ERRNO.TIMED_OUT && disk.hasBeenSlow) disk.lastFaultStep = disk.getStep();
  }

  /** Closes the connections gracefully. The daemon must have no request in flight. */
  private close(): void {
    for (const { connection } of this.transports.values())
      connection.toServer.end('closed by peer');
    this.transports.clear();
    this.device = null;
  }

  // --- Connecting

  /**
   * Tries to connect a slot, with exponential backoff. One in five attempts fails even if the
   * server is up.
   */
  private connect(openSerial: number, slot: number, backoffMs: number): void {
    const { prng } = this;
    const latencyMs = 0.1 + prng.below(1000) / 1000;
    this.clock.schedule(latencyMs * 1000, () => {
      if (openSerial !== this.openSerial) return;
      if (this.server.isUp && !prng.ratio(1, 5) && this.establish(slot)) return;
      // Sometimes leave a partitioned connection on the server, as if the server had accepted an
      // attempt that the client abandoned.
      if (this.server.isUp && prng.ratio(1, 2)) this.server.accept().partition();
      this.clock.schedule(backoffMs * 1000, () => {
        this.connect(openSerial, slot, Math.min(2 * backoffMs, MAX_BACKOFF_MS));
      });
    });
  }

  /**
   * Returns the server that a new connection reaches, with the result of the handshake. Returns null if that
   * server is down, or the client rejects it.
   */
  private dial(): { server: SimServer; serverInfo: ServerInfo } | null {
    const { misdirection } = this;
    const isMisdirected = misdirection !== null && this.clock.nowMs() < misdirection.untilMs;
    const server = isMisdirected ? misdirection.server : this.server;
    if (!server.isUp) return null;
    const peerName = this.options.relay === 'peer names' ? this.name : undefined;
    const serverInfo = server.isDmiod
      ? negotiate(server, { peerName, serverId: this.known.id })
      : server.info;
    return serverInfo === undefined ? null : { server, serverInfo };
  }

  /**
   * Connects a slot at once, and hands the connection to the device. Returns false if the attempt has to be
   * repeated. Does nothing if the leg is not open.
   */
  private establish(slot: number): boolean {
    const { device } = this;
    if (device === null) return true;
    const dialed = this.dial();
    if (dialed === null) return false;
    const { server, serverInfo } = dialed;
    this.known.onConnected(slot, serverInfo);
    const connection = server.accept();
    const link = new RemoteLink(slot, device, server.info.isStructured, null, server.verifier);
    this.transports.set(slot, new SimTransport(link, connection, this.clock, this.prng));
    this.log(() => `net: ${this.name} connection ${slot}`);
    device.onConnected(link);
    return true;
  }

  // --- Fencing

  /**
   * Asks the server to fence the lost `link`, or else waits for the connection to end and for the fencing
   * delay. Then notifies the device, unless the leg has been reopened since. Fails the run if the device has rejected
   * the server for having different content although the content has not changed.
   */
  private fence(openSerial: number, link: RemoteLink): void {
    // A server that lost only unflushed writes must not be rejected as having different content.
    if (this.device?.isStale === true && !this.hasChanged) {
      throw new SimFailure('refusal', `${this.name}: rejected although its content is unchanged`);
    }
    const transport = this.transports.get(link.slot);
    if (transport?.link !== link) {
      // Ignore a link that no longer has a transport. Such a link was closed together with its
      // device and had no request in flight.
      return;
    }
    this.transports.delete(link.slot);
    this.unfencedCount += 1;
    const onFenced = (): void => {
      this.unfencedCount -= 1;
      this.log(() => `net: ${this.name} connection ${link.slot} is fenced`);
      if (openSerial === this.openSerial) this.device?.onFenced(link.slot);
    };
    const onConnectionEnd = (cause: string): void => {
      const waitMs = cause === 'closed by peer' ? FENCE_AFTER_CLOSE_MS : FENCE_AFTER_PARTITION_MS;
      const isDrained = this.server.disk.trackInFlight();
      const completeFence = (): void => {
        // After a partition, daemon/nbd/remote assumes that the server finishes the old connection's
        // requests within the fencing delay. If the simulated server has not finished them, extend
        // the delay.
        if (cause !== 'closed by peer' && !isDrained()) {
          this.clock.schedule(FENCE_AFTER_CLOSE_MS * 1000, completeFence);
          return;
        }
        onFenced();
      };
      this.clock.schedule(waitMs * 1000, completeFence);
    };
    const askServer = (): void => {
      if (this.dial()?.server.fence(transport.connection) === true) onFenced();
      else this.clock.schedule(FENCE_AFTER_CLOSE_MS * 1000, askServer);
    };
    if (this.known.findSession(link.slot) !== undefined) this.clock.schedule(1000, askServer);
    else if (transport.endCause !== null) onConnectionEnd(transport.endCause);
    else transport.onEnd = () => onConnectionEnd(transport.endCause ?? 'timed out');
  }

  // --- Faults

  /**
   * Injects a random network or server fault and returns a description for the trace. Power cuts
   * and content swaps happen only if `mayLoseData` is set. Returns "nothing" if the server is down
   * or has no connection to disturb.
   */
  injectFault(prng: Prng, mayLoseData: boolean): string {
    const { server } = this;
    if (!server.isUp) return 'nothing';
    if (this.options.swapsContent) this.captureImage();
    const isSwap = mayLoseData && this.options.swapsContent && prng.ratio(1, 2);
    const worstFault = isSwap ? 'swap' : mayLoseData ? 'power' : 'die';
    const fault = prng.pick(['stall', 'stall', 'close', 'partition', 'die', worstFault] as const);
    switch (fault) {
      case 'stall': {
        const ms = prng.pick([1, 20, 300, 3000, 20_000]);
        for (const { connection } of server.connections) connection.stall(ms * 1000);
        return `stalls ${ms} ms`;
      }
      case 'close': {
        const sessions = [...server.connections];
        if (sessions.length === 0) return 'nothing';
        const { latencyFactor, stallUs } = server.disk.faults;
        const closesEarly =
          latencyFactor === 1 && prng.ratio(1, 2) && stallUs === 0 && !server.isDmiod;
        const closeMode = closesEarly ? 'without draining' : 'after draining';
        prng.pick(sessions).close(closeMode);
        return `a connection closes ${closeMode}`;
      }
      case 'partition': {
        const sessions = [...server.connections];
        if (sessions.length === 0) return 'nothing';
        const { connection } = prng.pick(sessions);
        const us = 1000 * prng.pick([1, 20, 300, 3000]);
        connection.stall(us);
        // Partition the connection halfway through the stall, so that requests sent before the
        // partition arrive after the client has abandoned the connection.
        this.clock.schedule(us / 2, () => connection.partition());
        return 'a connection is partitioned';
      }
      case 'power':
        if (prng.ratio(1, 2)) {
          this.losesPowerAtNextFlush = true;
          return 'loses power at the next flush';
        }
        this.crashServer(true, prng.pick(DOWNTIMES_MS));
        return 'loses power';
      case 'swap':
        return this.swapContent(prng);
      case 'die':
        this.crashServer(false, prng.pick(DOWNTIMES_MS));
        return 'is killed';
    }
  }

  /**
   * Lets a relay forge the close of some connections while it holds back their requests. In half of the
   * cases, the relay also delivers new connections to `other` for a while. Returns a description for the trace.
   */
  injectRelayFault(prng: Prng, other: SimServer): string {
    const holdMs = prng.pick([20, 700, 1500, 3000]);
    const closeUs = prng.pick([100, 2000, 10_000]);
    const closesAll = prng.ratio(2, 3);
    for (const { connection } of this.server.connections)
      if (closesAll || prng.ratio(1, 2)) connection.forgeClose(closeUs, holdMs * 1000);
    const description = `gets forged closes, with requests held for ${holdMs} ms`;
    if (prng.ratio(1, 2)) return description;
    this.misdirection = { server: other, untilMs: this.clock.nowMs() + prng.pick([50, 2000]) };
    return `${description}, and new connections go to ${other.disk.name}`;
  }

  /** Saves a copy of the disk's durable content, which a later content swap may restore. */
  private captureImage(): void {
    this.images.push(this.server.disk.medium.durable.slice());
  }

  /**
   * Cuts the server's power and replaces its disk content with zeros or an older image. Returns a
   * description for the trace. Only the power cut happens if the client's fingerprints could not
   * reveal the swap.
   */
  private swapContent(prng: Prng): string {
    const { disk } = this.server;
    const fingerprints = this.inheritedFingerprints;
    this.crashServer(true, prng.pick(DOWNTIMES_MS));
    const { medium } = disk;
    // After an earlier swap, the correct content is the original image plus all writes since.
    const currentImage =
      this.originalImage === null
        ? medium.durable.slice()
        : medium.overlayTrackedWrites(this.originalImage);
    const isEmpty = prng.ratio(1, 3);
    const image = isEmpty ? currentImage.map(() => ZEROS) : prng.pick(this.images);
    const isSame = image.every((value, i) => value === currentImage[i]);
    // The client cannot detect a swap that leaves all fingerprinted blocks unchanged
    // (core/remote/device.ts), so skip such a swap.
    const matchesFingerprints = fingerprints.every(({ sector, sectors }) => {
      const end = sector + sectors;
      return image.subarray(sector, end).every((value, i) => value === currentImage[sector + i]);
    });
    if (!isSame && matchesFingerprints && fingerprints.length > 0) return 'loses power';
    this.originalImage = isSame ? null : currentImage;
    this.hasChanged ||= !isSame;
    medium.startTracking();
    medium.restoreImage(image);
    return isEmpty ? 'restarts with an empty disk' : 'restarts with an old image';
  }

  /**
   * Kills the server or cuts its power, and restarts it after `downMs`. Does nothing if the server
   * is already down. Records in `hasLostCache` and `hasChanged` whether data may have been lost.
   */
  crashServer(isPowerCut: boolean, downMs: number): void {
    if (!this.server.isUp) return;
    this.hasChanged ||= this.server.disk.medium.hasLostBlocks;
    this.server.crash(isPowerCut);
    // Record a cache loss after a power cut, or if the restart drops blocks that a failed flush did
    // not make durable. The mirror may not know of those blocks, because the client may not have
    // received the reply to the flush yet.
    if (isPowerCut || (this.server.disk.medium.hasLostBlocks && !this.keepsCache))
      this.hasLostCache = true;
    this.clock.schedule(downMs * 1000, () => {
      if (this.server.isUp) return;
      this.server.start(this.keepsCache);
      this.log(() => `net: ${this.name} is up again`);
    });
  }

  /** Cancels a pending power cut and restarts the server if it is down. */
  clearFaults(): void {
    this.losesPowerAtNextFlush = false;
    this.misdirection = null;
    if (!this.server.isUp) this.server.start(this.keepsCache);
  }

  /**
   * Drops all connections and client state after the daemon has crashed. Also undoes a content
   * swap.
   */
  onDaemonCrash(): void {
    this.server.connections.clear();
    this.openSerial += 1;
    this.transports.clear();
    this.device = null;
    this.inFlight.clear();
    // The next daemon has no fingerprints with which to detect a content swap, so restore the
    // correct content.
    const { medium } = this.server.disk;
    if (this.originalImage !== null)
      medium.restoreImage(medium.overlayTrackedWrites(this.originalImage));
    this.originalImage = null;
  }
}
