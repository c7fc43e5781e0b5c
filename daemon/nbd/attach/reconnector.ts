/**
 * Keeps one attached /dev/nbdN connected to this daemon.
 *
 * When a connection dies, because a request timed out or the daemon restarted, the kernel's nbd
 * driver holds I/O for up to the dead-connection timeout (`deadSeconds`). The driver does not
 * reconnect by itself. This module opens replacement connections and
 * passes them to the driver through netlink.
 */
import { errnoName, ERRNO } from '../../../core/base/errno.ts';
import type { Log } from '../../../core/base/ports.ts';
import type { ExportTable } from '../../../core/export/export-table.ts';
import type { NbdServer } from '../server/server.ts';
import type { Reconfigure } from './driver.ts';
import { nbdPath, type NbdSysfs } from './nbd-sysfs.ts';
import type { AttachedDevice } from './attach-state.ts';
import type { IoErrors } from './io-errors.ts';
import { resizeNbdDevice } from './resize.ts';
import { Socket } from 'node:net';
import { CLIENT_FLAG, OPTION, OPTION_MAGIC } from '../../../core/nbd/proto.ts';
import { getSocketFd } from '../server/socket-handoff.ts';
import { systemCalls } from '../../host/os/syscalls.ts';

/**
 * The delay before reconnecting starts here and doubles with each attempt, so that a connection
 * that keeps failing is remade less and less often.
 */
const MIN_BACKOFF_MS = 20;
const MAX_BACKOFF_MS = 5000;
/** The delay returns to its minimum if the last reconnect was longer ago than this. */
const BACKOFF_RESET_MS = 30_000;
/** A missing connection is reported as a problem after this many attempts to replace it. */
const MAX_QUIET_ATTEMPTS = 3;
/** How often sysfs is checked for the last close of a disconnected nbd device. */
const RELEASE_POLL_MS = 500;
/**
 * The number of checks for connections that the kernel has closed, per dead-connection timeout:
 * with a timeout of 300 s, a check runs every 75 s. The daemon's NBD server keeps its end of such a
 * connection open while the connection's requests are stuck in the exported device, so without the
 * check the connection would not be replaced.
 */
const POLLS_PER_DEAD_TIMEOUT = 4;

export interface ReconnectorOptions {
  readonly server: NbdServer;
  readonly exports: ExportTable;
  readonly sysfs: NbdSysfs;
  readonly log: Log;
  readonly ioErrors: Pick<IoErrors, 'checkOutage' | 'recordConnected'>;
  readonly reconfigure: Reconfigure;
  /** Called when `Reconnector.attached` has changed, so that the change can be saved. */
  onChange(): void;
  /** Called when the kernel no longer has the attachment. The callee must call `stop`. */
  onGone(): void;
  /** Called when another program has disconnected `nbd`, the /dev/nbdN of the device `name`. */
  onForeignDisconnect(name: string, nbd: string): void;
}

/**
 * Replaces the dead connections of one attachment, and keeps the size of the nbd device up to date.
 */
export class Reconnector {
  /**
   * The attachment's settings, such as the N of /dev/nbdN, the export name, the size and the number
   * of connections. `updateSize` replaces this object.
   */
  attached: AttachedDevice;
  /**
   * Whether another program has disconnected the nbd device. That is final, although sysfs shows the
   * nbd device as connected for as long as it is mounted or open.
   */
  isDisconnected = false;
  private readonly options: ReconnectorOptions;
  private timer: NodeJS.Timeout | null = null;
  private readonly pollTimer: NodeJS.Timeout;
  private backoffMs = MIN_BACKOFF_MS;
  /** The time (`performance.now()`) at which the kernel was last offered connections. */
  private offeredAtMs = 0;
  /** The attempts to reconnect to the running export since the last one that succeeded. */
  private attempts = 0;
  private isReconnecting = false;
  /** Set if no reconnect can succeed. The reconnector then only waits for the attachment to end. */
  private hasGivenUp = false;
  private isStopped = false;
  /** The result of the `updateSize` that is in progress. */
  private resizing: Promise<number> | null = null;

  /**
   * Starts a timer that periodically aborts the server's end of each connection that the kernel has
   * closed, so that the connection is replaced. Does not reconnect until `scheduleReconnect` is
   * called.
   */
  constructor(attached: AttachedDevice, options: ReconnectorOptions) {
    this.attached = attached;
    this.options = options;
    const { index, deadSeconds } = attached;
    void options.sysfs.refreshIoStatsSetting(index);
    const poll = (): void => {
      void options.sysfs.refreshIoStatsSetting(index);
      this.checkIo();
      options.server.dropHungUp(nbdPath(index));
    };
    this.pollTimer = setInterval(poll, (deadSeconds * 1000) / POLLS_PER_DEAD_TIMEOUT).unref();
  }

  get hasConnection(): boolean {
    // The server also counts the connections of an attempt that the kernel has not accepted.
    return this.attempts === 0 && this.missingConnections < this.attached.connections;
  }

  /** True while a missing connection is no cause for alarm, because it is about to be replaced. */
  get isReconnectExpected(): boolean {
    if (this.isStopped || this.isDisconnected || this.hasGivenUp) return false;
    return this.attempts <= MAX_QUIET_ATTEMPTS;
  }

  /** Looks for I/O that has timed out in the kernel, and renews the sample for the next check. */
  checkIo(): void {
    const { ioErrors } = this.options;
    ioErrors.checkOutage(this.attached);
    if (this.hasConnection) ioErrors.recordConnected(this.attached);
  }

  /**
   * Schedules a check that replaces any missing connections after the backoff delay, and doubles
   * the delay for next time. Call this whenever a connection has ended or may have ended. Does
   * nothing after `stop`, or while a check is already scheduled or running.
   */
  scheduleReconnect(): void {
    if (this.isStopped || this.timer !== null || this.isReconnecting) return;
    if (performance.now() - this.offeredAtMs > BACKOFF_RESET_MS) this.backoffMs = MIN_BACKOFF_MS;
    const delayMs = this.isDisconnected ? RELEASE_POLL_MS : this.backoffMs;
    this.timer = setTimeout(() => {
      this.timer = null;
      void this.reconnect();
    }, delayMs);
    this.backoffMs = Math.min(2 * this.backoffMs, MAX_BACKOFF_MS);
  }

  /**
   * Handles the end of one connection. `byRequest` means that the kernel sent NBD_CMD_DISC, which
   * it does only when a program disconnects the nbd device.
   */
  onConnectionClosed(byRequest: boolean): void {
    if (byRequest) this.reportDisconnect();
    this.scheduleReconnect();
  }

  /**
   * Reports once that another program has disconnected the nbd device. Does nothing after `stop`,
   * which precedes the daemon's own disconnect.
   */
  reportDisconnect(): void {
    if (this.isStopped || this.isDisconnected) return;
    this.isDisconnected = true;
    this.options.onForeignDisconnect(this.attached.name, nbdPath(this.attached.index));
  }

  stop(): void {
    this.isStopped = true;
    clearInterval(this.pollTimer);
    if (this.timer !== null) clearTimeout(this.timer);
    this.timer = null;
  }

  /** Call this after `stop`. Resolves when no resize is in the kernel, where it would wait for our replies. */
  async waitForResize(): Promise<void> {
    await this.resizing;
  }

  /**
   * Gives the nbd device the size of the export, which can take as long as its I/O stalls (resize.ts). The kernel
   * notifies the users of the nbd device. On success, updates `attached`, calls `onChange` and returns 0. On
   * failure, logs a warning and returns the errno.
   */
  async updateSize(): Promise<number> {
    // The export may have grown again since a resize in progress began.
    while (this.resizing !== null) await this.resizing;
    const sizeBytes = this.exportSizeBytes ?? this.attached.sizeBytes;
    if (sizeBytes === this.attached.sizeBytes) return ERRNO.OK;
    this.resizing = this.resize(sizeBytes).finally(() => (this.resizing = null));
    return this.resizing;
  }

  private async resize(sizeBytes: number): Promise<number> {
    const { index, name } = this.attached;
    const { server, sysfs, reconfigure, log } = this.options;
    const hasEnded = (): boolean => this.hasEnded() || this.isDisconnected || this.hasGivenUp;
    const hasAllConnections = (): boolean => {
      server.dropHungUp(nbdPath(index));
      return this.attempts === 0 && this.missingConnections <= 0;
    };
    const target = { index, sysfs, reconfigure, hasEnded, hasAllConnections };
    const errno = await resizeNbdDevice(target, sizeBytes);
    if (errno === ERRNO.OK) {
      this.attached = { ...this.attached, sizeBytes };
      this.options.onChange();
    } else {
      const fields = { device: name, nbd: nbdPath(index), errno: errnoName(errno) };
      log.warn(fields, 'cannot resize the nbd device');
    }
    return errno;
  }

  private get exportSizeBytes(): number | undefined {
    const { name, exportName = name } = this.attached;
    return this.options.exports.find(exportName)?.sizeBytes;
  }

  private get isGone(): boolean {
    return this.options.sysfs.readPid(this.attached.index) !== this.attached.pid;
  }

  private hasEnded(): boolean {
    return this.isStopped || this.isGone;
  }

  private async reconnect(): Promise<void> {
    this.isReconnecting = true;
    const outcome = await this.tryReconnect();
    this.isReconnecting = false;
    // Schedule another attempt after a failure, and also after a success if connections are
    // missing, because another connection may have died during the attempt.
    if (outcome === 'retry' || this.missingConnections > 0) this.scheduleReconnect();
  }

  private get missingConnections(): number {
    const { index, connections } = this.attached;
    return connections - this.options.server.countConnectionsFrom(nbdPath(index));
  }

  /**
   * Makes one attempt to open all missing connections and pass them to the kernel. After
   * reconnecting, also enlarges the nbd device if the export has grown. Returns:
   * - `done` if the connections were replaced or none was missing, or if the kernel no longer has
   *   the attachment.
   * - `retry` otherwise. After another program's disconnect, and if the export has shrunk or the daemon is
   *   not permitted to reconfigure the nbd device, the later attempts only look whether the attachment has ended.
   */
  private async tryReconnect(): Promise<'done' | 'retry'> {
    const { attached, options } = this;
    const { index, name } = attached;
    const nbd = nbdPath(index);
    const { log } = options;
    if (this.isGone) {
      options.onGone();
      return 'done';
    }
    if (this.isDisconnected || this.hasGivenUp) return 'retry';
    const { missingConnections } = this;
    if (missingConnections <= 0) return 'done';
    // Retry later if the export is missing. An export is missing if its dmiod device failed to
    // start, and that device may still start while the kernel holds I/O.
    if (this.exportSizeBytes === undefined) return 'retry';
    this.attempts += 1;
    const opened = await this.openConnections(missingConnections);
    try {
      // Read the size again, because the export may have grown while the connections were being
      // opened.
      const sizeBytes = this.exportSizeBytes;
      if (opened.length < missingConnections || this.isStopped || sizeBytes === undefined)
        return 'retry';
      if (sizeBytes < this.attached.sizeBytes) {
        log.error(
          { device: name, nbd, sizeBytes },
          'cannot reconnect the nbd device, because the export has shrunk',
        );
        this.hasGivenUp = true;
        return 'retry';
      }
      const { timeoutSeconds, deadSeconds } = attached;
      const change = { index, timeoutSeconds, deadSeconds, sockets: opened };
      const errno = await options.reconfigure(change, () => {
        if (this.hasEnded()) return false;
        options.ioErrors.checkOutage(this.attached);
        return true;
      });
      this.offeredAtMs = performance.now();
      if (this.hasEnded()) return 'retry';
      // NBD_CMD_DISC is lost if a reply hits the closed socket first, or if no daemon was running.
      // The refusal by nbd_genl_reconfigure is then the only sign of a disconnect.
      if (errno === ERRNO.EINVAL) this.reportDisconnect();
      if (errno !== ERRNO.OK) {
        log.error(
          { device: name, nbd, errno: errnoName(errno) },
          'cannot reconnect the nbd device',
        );
        this.hasGivenUp = errno === ERRNO.EPERM;
        return 'retry';
      }
      this.attempts = 0;
      options.ioErrors.recordConnected(this.attached);
      log.info(
        { device: name, nbd, connections: missingConnections },
        'reconnected the nbd device',
      );
      // The resize may need another reconnect, so this one must not wait for it.
      if (this.resizing === null) void this.updateSize();
      return 'done';
    } finally {
      // A connection that the kernel has taken stays open.
      for (const fd of opened) systemCalls().close(fd);
    }
  }

  private async openConnections(count: number): Promise<readonly number[]> {
    const { server } = this.options;
    const { index, name, exportName = name } = this.attached;
    const opened: number[] = [];
    while (opened.length < count) {
      const fd = await openLoopbackConnection(exportName, (socket) => {
        void server
          .serve(socket, nbdPath(index))
          .then((byRequest) => this.onConnectionClosed(byRequest));
      });
      if (fd === null) break;
      opened.push(fd);
    }
    return opened;
  }
}

// Creates connections from the kernel's nbd driver to this daemon, to replace connections that have
// died. Each one is a Unix socket pair, so no listener is needed. The driver expects a socket that
// is already in the NBD transmission phase, so this module performs the client's side of the
// handshake.

/**
 * The timeout for the handshake with this daemon's own server. It is generous because the event
 * loop may be busy.
 */
const HANDSHAKE_TIMEOUT_MS = 10_000;
/** The size of the server's greeting: NBDMAGIC, IHAVEOPT and the handshake flags. */
const GREETING_BYTES = 18;
/**
 * The size of the reply to NBD_OPT_EXPORT_NAME without the zero padding: the export size and the
 * transmission flags.
 */
const EXPORT_REPLY_BYTES = 10;

/**
 * Opens a connection to the export `exportName` of this daemon. `serve` receives the server's end
 * and must start serving it. Returns the descriptor of the client's end, which the caller must close.
 * Returns null if no socket pair can be created or the handshake fails, for example because the export
 * does not exist.
 */
async function openLoopbackConnection(
  exportName: string,
  serve: (socket: Socket) => void,
): Promise<number | null> {
  const pair = systemCalls().socketPair();
  if (pair === undefined) return null;
  const [serverFd, clientFd] = pair;
  const socket = new Socket({ fd: clientFd, readable: true, writable: true });
  const negotiation = handshake(socket, exportName);
  serve(new Socket({ fd: serverFd, readable: true, writable: true, allowHalfOpen: true }));
  const isNegotiated = await negotiation;
  const fd = getSocketFd(socket);
  // Even a paused socket reads ahead, and would take replies that are meant for the kernel.
  const duplicate = isNegotiated && fd !== undefined ? systemCalls().dup(fd) : -1;
  socket.destroy();
  return duplicate < 0 ? null : duplicate;
}

function handshake(socket: Socket, exportName: string): Promise<boolean> {
  return new Promise((resolve) => {
    const timer = setTimeout(() => done(false), HANDSHAKE_TIMEOUT_MS);
    let received = Buffer.alloc(0);
    let isOptionSent = false;
    const done = (isNegotiated: boolean): void => {
      clearTimeout(timer);
      resolve(isNegotiated);
    };
    socket.on('error', () => done(false));
    socket.on('close', () => done(false));
    socket.on('data', (bytes: Buffer) => {
      received = Buffer.concat([received, bytes]);
      if (!isOptionSent && received.length >= GREETING_BYTES) {
        isOptionSent = true;
        received = received.subarray(GREETING_BYTES);
        socket.write(encodeExportNameOption(exportName));
      }
      if (isOptionSent && received.length >= EXPORT_REPLY_BYTES) done(true);
    });
  });
}

/**
 * Encodes the client flags followed by NBD_OPT_EXPORT_NAME. The reply to this option has a fixed
 * size and no header.
 */
function encodeExportNameOption(exportName: string): Buffer {
  const name = Buffer.from(exportName);
  const bytes = Buffer.alloc(20);
  bytes.writeUInt32BE(CLIENT_FLAG.FIXED_NEWSTYLE | CLIENT_FLAG.NO_ZEROES, 0);
  bytes.writeUInt32BE(OPTION_MAGIC.HIGH, 4);
  bytes.writeUInt32BE(OPTION_MAGIC.LOW, 8);
  bytes.writeUInt32BE(OPTION.EXPORT_NAME, 12);
  bytes.writeUInt32BE(name.length, 16);
  return Buffer.concat([bytes, name]);
}
