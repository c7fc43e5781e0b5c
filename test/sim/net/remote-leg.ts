// A leg that another server serves: core/remote unmodified, between the mirror and a simulated disk
// behind a simulated network. Connecting and fencing are here what daemon/remote does with sockets.
import { ERRNO } from '../../../core/base/errno.ts';
import { SILENT_LOG } from '../../../core/base/ports.ts';
import type { Prng } from '../../../core/base/prng.ts';
import { Bio } from '../../../core/block/bio.ts';
import { REQ_OP } from '../../../core/block/op.ts';
import { Loop, type Completion } from '../../../core/block/loop.ts';
import { RemoteDevice } from '../../../core/remote/device.ts';
import { RemoteLink } from '../../../core/remote/link.ts';
import type { SavedFingerprint } from '../../../core/remote/fingerprints.ts';
import { reconnectWhenIdle } from '../../../core/remote/reconnect.ts';
import { RemoteLegLogger } from '../../../core/remote/logger.ts';
import type { SimClock } from '../harness/clock.ts';
import type { SimDisk } from '../devices/disk.ts';
import { ZEROS } from '../model/content.ts';
import { SimFailure } from '../harness/failure.ts';
import type { RemoteConfig } from '../harness/options.ts';
import { SimTransport } from './link.ts';
import { SimServer } from './server.ts';

/** As daemon/remote: after a server has ended a connection, and after the network has. */
const FENCE_AFTER_CLOSE_MS = 500;
const FENCE_AFTER_PARTITION_MS = 60_000;
/** How long a server that died is away. */
const DOWNTIMES_MS = [1, 50, 1000, 8000];
const INITIAL_BACKOFF_MS = 100;
const MAX_BACKOFF_MS = 5000;
/** A request that is given up ends when its memory has been let go of. */
const ABANDON_GRACE_MS = 50;
/** Legs with this time-out, a third of them, flush by themselves after so much. */
const UNFLUSHED_TIMEOUT_MS = 2000;
const UNFLUSHED_BYTES = 8192;

/** The loop a device defers its ends to: sees that every bio ends once, and in time. */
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

/** The place of a remote leg: its server, which outlives daemons, and what one daemon has of it. */
export class RemoteSite {
  readonly server: SimServer;
  /** The server has lost what its cache held, and the mirror has not put the leg out since. */
  hasLostCache = false;
  device: RemoteDevice | null = null;
  /**
   * What a failed flush has lost is shown as before also by the next process of the server: without a
   * good copy to compare it with nobody could have it back.
   */
  keepsCache = false;
  /** Told of each bio that the mirror sends to the leg. */
  onSubmit: ((bio: Bio) => void) | null = null;
  private readonly options: RemoteConfig;
  private readonly clock: SimClock;
  private readonly prng: Prng;
  private readonly log: (line: () => string) => void;
  /** By slot: the connection in use. */
  private readonly transports = new Map<number, SimTransport>();
  private readonly inFlight = new Set<Bio>();
  private unfencedCount = 0;
  /** What the export held when another content took its place; null: it is in its place. */
  private originalImage: Uint32Array | null = null;
  /**
   * Since the leg was opened there was another content, or none any more of what a failed flush had lost and
   * was still shown: its device may say so.
   */
  private hasChanged = false;
  /** What the platter held at some time. */
  private readonly images: Uint32Array[] = [];
  /** The worst moment to lose power: a flush has just been answered. */
  private losesPowerAtNextFlush = false;
  /** Openings of the leg: what belongs to an earlier one is not for this one. */
  private openSerial = 0;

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
  }

  private get name(): string {
    return this.server.disk.name;
  }

  /** The machine of the server is there when a daemon starts. */
  start(loop: Loop, isTrusted: boolean): RemoteDevice {
    this.unfencedCount = 0;
    this.losesPowerAtNextFlush = false;
    this.hasLostCache = false;
    this.transports.clear();
    this.device = null;
    this.server.start(isTrusted);
    return this.open(loop);
  }

  /** As in daemon/remote: what is known of it for who opens it again; nothing: it is copied whole. */
  get remembered(): readonly SavedFingerprint[] {
    return this.device === null || this.device.isStale ? [] : this.device.exportFingerprints();
  }

  /** It holds less than the mirror can know, or something else. */
  get mayBeStale(): boolean {
    return this.hasLostCache || this.isContentSwapped;
  }

  get isContentSwapped(): boolean {
    return this.originalImage !== null;
  }

  /** As before a device grows, but at any time. */
  renew(): void {
    if (this.device !== null) reconnectWhenIdle(this.device, this.clock);
  }

  /** May it be opened afresh: reachable, and nothing of an earlier opening can take effect? */
  get canReopen(): boolean {
    return this.server.isUp && this.unfencedCount === 0;
  }

  /** A leg that is out is opened again: a new device on new connections. */
  open(loop: Loop): RemoteDevice {
    const { remembered: savedFingerprints } = this;
    // Copied whole: what it held before counts no more.
    if (savedFingerprints.length === 0) this.originalImage = null;
    this.hasChanged = this.isContentSwapped;
    this.close();
    this.hasLostCache = false;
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
      // Its tick is the world's: the set has no part in it.
      clock: {
        nowMs: () => this.clock.nowMs(),
        after: (ms, fire) => {
          this.clock.schedule(ms * 1000, fire);
          return { cancel: () => undefined };
        },
      },
      logger: new RemoteLegLogger(this.name, SILENT_LOG),
      savedFingerprints,
      // Some flush by themselves all the time.
      ...(timeoutMs === UNFLUSHED_TIMEOUT_MS && { unflushedBytes: UNFLUSHED_BYTES }),
      connector: {
        connect: (slot) => this.connect(openSerial, slot, INITIAL_BACKOFF_MS),
        fence: (link) => this.fence(openSerial, link),
      },
    });
    this.device = device;
    this.instrument(device);
    this.establish(0);
    for (let slot = 1; slot < links; slot += 1) this.connect(openSerial, slot, INITIAL_BACKOFF_MS);
    return device;
  }

  /** What it does not end when it is given up is a law broken. */
  private instrument(device: RemoteDevice): void {
    const giveUp = device.abort.bind(device);
    device.abort = (reason): void => {
      giveUp(reason);
      const abandoned = [...this.inFlight];
      this.clock.schedule(ABANDON_GRACE_MS * 1000, () => {
        const remaining = abandoned.filter((bio) => this.inFlight.has(bio)).length;
        if (remaining === 0) return;
        throw new SimFailure('I14', `${this.name}: given up, and ${remaining} requests go on`);
      });
    };
    const submit = device.submit.bind(device);
    device.submit = (bio: Bio): void => {
      this.onSubmit?.(bio);
      this.inFlight.add(bio);
      submit(bio);
    };
  }

  private onBioDone(bio: Bio): void {
    if (!this.inFlight.delete(bio)) {
      throw new SimFailure('endings', `${this.name}: a bio ended twice`);
    }
    if (this.losesPowerAtNextFlush && bio.op === REQ_OP.FLUSH && this.server.isUp) {
      this.losesPowerAtNextFlush = false;
      this.clock.schedule(1, () => this.crashServer(true, 50));
    }
    const { disk } = this.server;
    // A remote leg ends by its own time-out what its server is too slow for, also as the last one.
    if (bio.error === ERRNO.ETIMEDOUT && disk.hasBeenSlow) disk.lastFaultStep = disk.getStep();
  }

  /** Nothing of the daemon is under way: it closes its connections, softly. */
  private close(): void {
    for (const { connection } of this.transports.values())
      connection.toServer.end('by the other side');
    this.transports.clear();
    this.device = null;
  }

  // --- connecting

  private connect(openSerial: number, slot: number, backoffMs: number): void {
    const { prng } = this;
    const latencyMs = 0.1 + prng.below(1000) / 1000;
    this.clock.schedule(latencyMs * 1000, () => {
      if (openSerial !== this.openSerial) return;
      if (this.server.isUp && !prng.ratio(1, 5)) {
        this.establish(slot);
        return;
      }
      // An attempt that the client gave up: the server may have taken it all the same.
      if (this.server.isUp && prng.ratio(1, 2)) this.server.accept().partition();
      this.clock.schedule(backoffMs * 1000, () => {
        this.connect(openSerial, slot, Math.min(2 * backoffMs, MAX_BACKOFF_MS));
      });
    });
  }

  private establish(slot: number): void {
    const { device, server } = this;
    if (device === null) return;
    const connection = server.accept();
    const link = new RemoteLink(slot, device, server.info.isStructured);
    this.transports.set(slot, new SimTransport(link, connection, this.clock, this.prng));
    this.log(() => `net: ${this.name} connection ${slot}`);
    device.onConnected(link);
  }

  // --- fencing

  private fence(openSerial: number, link: RemoteLink): void {
    // Who has lost only what was not flushed comes back.
    if (this.device?.isStale === true && !this.hasChanged) {
      throw new SimFailure('refusal', `${this.name}: refused as another content, which it is not`);
    }
    const transport = this.transports.get(link.slot);
    if (transport?.link !== link) {
      // Closed with its device: nothing was under way on it.
      return;
    }
    this.transports.delete(link.slot);
    this.unfencedCount += 1;
    const onConnectionEnd = (cause: string): void => {
      const waitMs =
        cause === 'by the other side' ? FENCE_AFTER_CLOSE_MS : FENCE_AFTER_PARTITION_MS;
      const isDrained = this.server.disk.trackInFlight();
      const completeFence = (): void => {
        // Out of sight: that a disk takes no longer is an assumption (daemon/remote), and held here.
        if (cause !== 'by the other side' && !isDrained()) {
          this.clock.schedule(FENCE_AFTER_CLOSE_MS * 1000, completeFence);
          return;
        }
        this.unfencedCount -= 1;
        this.log(() => `net: ${this.name} connection ${link.slot} is fenced`);
        if (openSerial === this.openSerial) this.device?.onFenced(link.slot);
      };
      this.clock.schedule(waitMs * 1000, completeFence);
    };
    if (transport.endCause !== null) onConnectionEnd(transport.endCause);
    else transport.onEnd = () => onConnectionEnd(transport.endCause ?? 'out of sight');
  }

  // --- what can happen to it

  /** Returns what, for the trace. */
  injectFault(prng: Prng, mayLoseData: boolean): string {
    const { server } = this;
    if (!server.isUp) return 'nothing';
    if (this.options.swapsContent) this.captureImage();
    const isSwap = mayLoseData && this.options.swapsContent && prng.ratio(1, 2);
    const worstFault = isSwap ? 'swap' : mayLoseData ? 'power' : 'die';
    const fault = prng.pick(['stall', 'stall', 'close', 'blind', 'die', worstFault] as const);
    switch (fault) {
      case 'stall': {
        const ms = prng.pick([1, 20, 300, 3000, 20_000]);
        for (const { connection } of server.connections) connection.stall(ms * 1000);
        return `stalls ${ms} ms`;
      }
      case 'close': {
        const services = [...server.connections];
        if (services.length === 0) return 'nothing';
        const { latencyFactor, stallUs } = server.disk.faults;
        const closesEarly = latencyFactor === 1 && prng.ratio(1, 2) && stallUs === 0;
        const closeMode = closesEarly ? 'closes before they have ended' : 'waits for its requests';
        prng.pick(services).close(closeMode);
        return `a connection closes, ${closeMode}`;
      }
      case 'blind': {
        const services = [...server.connections];
        if (services.length === 0) return 'nothing';
        const { connection } = prng.pick(services);
        const us = 1000 * prng.pick([1, 20, 300, 3000]);
        connection.stall(us);
        // What is sent until then is on its way, and arrives after the client has given up.
        this.clock.schedule(us / 2, () => connection.partition());
        return 'a connection goes out of sight';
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

  private captureImage(): void {
    this.images.push(this.server.disk.medium.durable.slice());
  }

  /** Its machine is set up anew, or put back to an earlier day. */
  private swapContent(prng: Prng): string {
    const { disk } = this.server;
    const fingerprints = this.remembered;
    this.crashServer(true, prng.pick(DOWNTIMES_MS));
    const { medium } = disk;
    // Once more: the right content is what it held the first time, and what was written since.
    const currentImage =
      this.originalImage === null
        ? medium.durable.slice()
        : medium.overlayTrackedWrites(this.originalImage);
    const isEmpty = prng.ratio(1, 3);
    const image = isEmpty ? currentImage.map(() => ZEROS) : prng.pick(this.images);
    const isSame = image.every((value, i) => value === currentImage[i]);
    // Where all that the device knows is as it was, nobody can tell (core/remote/README.md).
    const matchesFingerprints = fingerprints.every(({ sector, sectors }) => {
      const end = sector + sectors;
      return image.subarray(sector, end).every((value, i) => value === currentImage[sector + i]);
    });
    if (!isSame && matchesFingerprints && fingerprints.length > 0) return 'loses power';
    this.originalImage = isSame ? null : currentImage;
    this.hasChanged ||= !isSame;
    medium.startTracking();
    medium.restoreImage(image);
    return isEmpty ? 'comes back empty' : 'comes back as it was long ago';
  }

  private crashServer(isPowerCut: boolean, downMs: number): void {
    if (!this.server.isUp) return;
    this.hasChanged ||= this.server.disk.medium.hasLostBlocks;
    this.server.crash(isPowerCut);
    // The reply of the flush that failed may be on its way still.
    if (isPowerCut || (this.server.disk.medium.hasLostBlocks && !this.keepsCache))
      this.hasLostCache = true;
    this.clock.schedule(downMs * 1000, () => {
      if (this.server.isUp) return;
      this.server.start(this.keepsCache);
      this.log(() => `net: ${this.name} is up again`);
    });
  }

  /** Trouble is over: whoever is down comes up. */
  clearFaults(): void {
    this.losesPowerAtNextFlush = false;
    if (!this.server.isUp) this.server.start(this.keepsCache);
  }

  /** The daemon has died; what it had sent and was not done has landed, or not. */
  onDaemonCrash(): void {
    this.server.connections.clear();
    this.openSerial += 1;
    this.transports.clear();
    this.device = null;
    this.inFlight.clear();
    // The next daemon has nothing to know it by: the right content is there again by then.
    const { medium } = this.server.disk;
    if (this.originalImage !== null)
      medium.restoreImage(medium.overlayTrackedWrites(this.originalImage));
    this.originalImage = null;
  }
}
