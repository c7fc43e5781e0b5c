/**
 * Keeps one attached /dev/nbdN connected to this daemon.
 *
 * When a connection dies, because a request timed out or the daemon restarted, the kernel's nbd
 * driver holds I/O for up to the dead-connection timeout (`deadSeconds`). The driver does not
 * reconnect by itself. This module opens replacement connections (loopback-connection.ts) and
 * passes them to the driver through netlink.
 */
import { errnoName, ERRNO } from '../../core/base/errno.ts';
import type { Log } from '../../core/base/ports.ts';
import type { ExportTable } from '../../core/export/export-table.ts';
import type { NbdServer } from '../net/server.ts';
import { openLoopbackConnection } from './loopback-connection.ts';
import type { LoopbackConnection } from './loopback-connection.ts';
import type { NbdReconfigure } from './netlink.ts';
import { nbdPath } from './nbd-sysfs.ts';
import type { NbdSysfs } from './nbd-sysfs.ts';
import type { AttachedDevice } from './attach-state.ts';

/**
 * The delay before reconnecting starts here and doubles with each attempt, so that a connection
 * that keeps failing is remade less and less often.
 */
const MIN_BACKOFF_MS = 20;
const MAX_BACKOFF_MS = 5000;
/** The delay returns to its minimum if the last successful reconnect was longer ago than this. */
const BACKOFF_RESET_MS = 30_000;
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
  /** Reconfigures a connected /dev/nbdN through netlink. Returns 0 or an errno. */
  reconfigure(change: NbdReconfigure): number;
  /** Called when `Reconnector.attached` has changed, so that the change can be saved. */
  onChange(): void;
  /** Called when the kernel no longer has the attachment. */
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
   * of connections. `setSize` replaces this object.
   */
  attached: AttachedDevice;
  private readonly options: ReconnectorOptions;
  private timer: NodeJS.Timeout | null = null;
  private readonly pollTimer: NodeJS.Timeout;
  private backoffMs = MIN_BACKOFF_MS;
  /** The time (`performance.now()`) of the last successful reconnect. */
  private connectedAtMs = 0;
  private isReconnecting = false;
  private isStopped = false;
  private hasReportedDisconnect = false;

  /**
   * Starts a timer that periodically aborts the server's end of each connection that the kernel has
   * closed, so that the connection is replaced. Does not reconnect until `scheduleReconnect` is
   * called.
   */
  constructor(attached: AttachedDevice, options: ReconnectorOptions) {
    this.attached = attached;
    this.options = options;
    const { index, deadSeconds } = attached;
    const poll = (): void => options.server.dropHungUp(nbdPath(index));
    this.pollTimer = setInterval(poll, (deadSeconds * 1000) / POLLS_PER_DEAD_TIMEOUT).unref();
  }

  /**
   * Schedules a check that replaces any missing connections after the backoff delay, and doubles
   * the delay for next time. Call this whenever a connection has ended or may have ended. Does
   * nothing after `stop`, or while a check is already scheduled or running.
   */
  scheduleReconnect(): void {
    if (this.isStopped || this.timer !== null || this.isReconnecting) return;
    if (performance.now() - this.connectedAtMs > BACKOFF_RESET_MS) this.backoffMs = MIN_BACKOFF_MS;
    this.timer = setTimeout(() => {
      this.timer = null;
      void this.reconnect();
    }, this.backoffMs);
    this.backoffMs = Math.min(2 * this.backoffMs, MAX_BACKOFF_MS);
  }

  /**
   * Handles the end of one connection. `byRequest` means that the kernel sent NBD_CMD_DISC, which
   * it does only when a program disconnects the nbd device. sysfs does not show such a disconnect
   * while the nbd device is mounted or open.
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
    if (this.isStopped || this.hasReportedDisconnect) return;
    this.hasReportedDisconnect = true;
    this.options.onForeignDisconnect(this.attached.name, nbdPath(this.attached.index));
  }

  /** Stops reconnecting permanently. Existing connections stay open. */
  stop(): void {
    this.isStopped = true;
    clearInterval(this.pollTimer);
    if (this.timer !== null) clearTimeout(this.timer);
    this.timer = null;
  }

  /**
   * Sets the size of the nbd device after the export has grown. The kernel notifies the users of
   * the nbd device. On success, updates `attached`, calls `onChange` and returns 0. On failure,
   * logs a warning and returns the errno.
   */
  setSize(sizeBytes: number): number {
    const { index, name } = this.attached;
    const errno = this.options.reconfigure({ index, sizeBytes });
    if (errno === ERRNO.OK) {
      this.attached = { ...this.attached, sizeBytes };
      this.options.onChange();
    } else {
      const fields = { device: name, nbd: nbdPath(index), errno: errnoName(errno) };
      this.options.log.warn(fields, 'cannot resize the nbd device');
    }
    return errno;
  }

  /**
   * Calls `tryReconnect` once. Stops permanently if the result is `stop`. Otherwise, schedules
   * another attempt if this one failed or connections are still missing.
   */
  private async reconnect(): Promise<void> {
    this.isReconnecting = true;
    const outcome = await this.tryReconnect();
    this.isReconnecting = false;
    if (outcome === 'stop') this.stop();
    // Schedule another attempt after a failure, and also after a success if connections are
    // missing, because another connection may have died during the attempt.
    else if (outcome === 'retry' || this.missingConnections > 0) this.scheduleReconnect();
  }

  private get missingConnections(): number {
    const { index, connections } = this.attached;
    return connections - this.options.server.countConnectionsFrom(nbdPath(index));
  }

  /**
   * Makes one attempt to open all missing connections and pass them to the kernel. After
   * reconnecting, also enlarges the nbd device if the export has grown. Returns:
   * - `done` if the connections were replaced or none was missing.
   * - `retry` if the export is not running yet, or a handshake or the netlink request failed.
   * - `stop` if another process has disconnected or reconnected the nbd device, the export has
   *   shrunk, or the daemon is not permitted to reconfigure the nbd device.
   */
  private async tryReconnect(): Promise<'done' | 'retry' | 'stop'> {
    const { attached, options } = this;
    const { index, name, pid } = attached;
    const nbd = nbdPath(index);
    const { log, sysfs, exports } = options;
    if (sysfs.readPid(index) !== pid) {
      options.onGone();
      return 'stop';
    }
    const { missingConnections } = this;
    if (missingConnections <= 0) return 'done';
    // Retry later if the export is missing. An export is missing if its dmiod device failed to
    // start, and that device may still start while the kernel holds I/O.
    const getExportSize = (): number | undefined =>
      exports.find(attached.exportName ?? name)?.sizeBytes;
    if (getExportSize() === undefined) return 'retry';
    const opened = await this.openConnections(missingConnections);
    try {
      // Read the size again, because the export may have grown while the connections were being
      // opened.
      const sizeBytes = getExportSize();
      if (opened.length < missingConnections || this.isStopped || sizeBytes === undefined)
        return 'retry';
      if (sizeBytes < this.attached.sizeBytes) {
        log.error(
          { device: name, nbd, sizeBytes },
          'cannot reconnect the nbd device, because the export has shrunk',
        );
        return 'stop';
      }
      const { timeoutSeconds, deadSeconds } = attached;
      const sockets = opened.map(({ fd }) => fd);
      const errno = options.reconfigure({ index, timeoutSeconds, deadSeconds, sockets });
      if (errno !== ERRNO.OK) {
        log.error(
          { device: name, nbd, errno: errnoName(errno) },
          'cannot reconnect the nbd device',
        );
        return errno === ERRNO.EPERM ? 'stop' : 'retry';
      }
      this.connectedAtMs = performance.now();
      log.info(
        { device: name, nbd, connections: missingConnections },
        'reconnected the nbd device',
      );
      if (sizeBytes > this.attached.sizeBytes) this.setSize(sizeBytes);
      return 'done';
    } finally {
      // Close our descriptors immediately, so that this process cannot read replies that are meant
      // for the kernel.
      for (const connection of opened) connection.release();
    }
  }

  /**
   * Opens up to `count` connections to the export, stopping at the first failure. Each connection
   * schedules another reconnect when it closes.
   */
  private async openConnections(count: number): Promise<readonly LoopbackConnection[]> {
    const { server } = this.options;
    const { index, name, exportName = name } = this.attached;
    const opened: LoopbackConnection[] = [];
    while (opened.length < count) {
      const connection = await openLoopbackConnection(exportName, (socket) => {
        void server
          .serve(socket, socket, nbdPath(index))
          .then((byRequest) => this.onConnectionClosed(byRequest));
      });
      if (connection === null) break;
      opened.push(connection);
    }
    return opened;
  }
}
