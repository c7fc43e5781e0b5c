/** Keeps one attached device connected: whatever kills a connection, the kernel gets a new one. */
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

/** A connection that is lost again and again is made anew ever more slowly. */
const MIN_BACKOFF_MS = 20;
const MAX_BACKOFF_MS = 5000;
/** A connection that has held so long was a good one. */
const BACKOFF_RESET_MS = 30_000;
/** Looks per dead time-out at connections that the kernel has given up: their requests are still with the device. */
const POLLS_PER_DEAD_TIMEOUT = 4;

export interface ReconnectorOptions {
  readonly server: NbdServer;
  readonly exports: ExportTable;
  readonly sysfs: NbdSysfs;
  readonly log: Log;
  /** Changes a connected /dev/nbdN: 0, or an errno. */
  reconfigure(change: NbdReconfigure): number;
  /** What is attached is not as it was. */
  onChange(): void;
}

export class Reconnector {
  attached: AttachedDevice;
  private readonly options: ReconnectorOptions;
  private timer: NodeJS.Timeout | null = null;
  private readonly pollTimer: NodeJS.Timeout;
  private backoffMs = MIN_BACKOFF_MS;
  private connectedAtMs = 0;
  private isReconnecting = false;
  private isStopped = false;

  constructor(attached: AttachedDevice, options: ReconnectorOptions) {
    this.attached = attached;
    this.options = options;
    const { index, deadSeconds } = attached;
    const poll = (): void => options.server.dropHungUp(nbdPath(index));
    this.pollTimer = setInterval(poll, (deadSeconds * 1000) / POLLS_PER_DEAD_TIMEOUT).unref();
  }

  /** Somebody's connection has ended, or may have: looks in a moment, once for all that end now. */
  scheduleReconnect(): void {
    if (this.isStopped || this.timer !== null || this.isReconnecting) return;
    if (performance.now() - this.connectedAtMs > BACKOFF_RESET_MS) this.backoffMs = MIN_BACKOFF_MS;
    this.timer = setTimeout(() => {
      this.timer = null;
      void this.reconnect();
    }, this.backoffMs);
    this.backoffMs = Math.min(2 * this.backoffMs, MAX_BACKOFF_MS);
  }

  stop(): void {
    this.isStopped = true;
    clearInterval(this.pollTimer);
    if (this.timer !== null) clearTimeout(this.timer);
    this.timer = null;
  }

  /** The device has grown: who uses its nbd device hears of it from the kernel. 0, or an errno. */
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

  private async reconnect(): Promise<void> {
    this.isReconnecting = true;
    const outcome = await this.tryReconnect();
    this.isReconnecting = false;
    if (outcome === 'over') this.stop();
    // Another may have been lost meanwhile.
    else if (outcome === 'again' || this.missingConnections > 0) this.scheduleReconnect();
  }

  private get missingConnections(): number {
    const { index, connections } = this.attached;
    return connections - this.options.server.countConnectionsFrom(nbdPath(index));
  }

  private async tryReconnect(): Promise<'done' | 'again' | 'over'> {
    const { attached, options } = this;
    const { index, name, pid } = attached;
    const nbd = nbdPath(index);
    const { log, sysfs, exports } = options;
    if (sysfs.readPid(index) !== pid) return 'over';
    const { missingConnections } = this;
    if (missingConnections <= 0) return 'done';
    // A device that failed to start may yet come back; the kernel waits deadSeconds for it.
    const getExportSize = (): number | undefined =>
      exports.list().find((exported) => exported.name === name)?.sizeBytes;
    if (getExportSize() === undefined) return 'again';
    const opened = await this.openConnections(missingConnections);
    try {
      // It may have grown, also while the links were opened.
      const sizeBytes = getExportSize();
      if (opened.length < missingConnections || this.isStopped || sizeBytes === undefined)
        return 'again';
      if (sizeBytes < this.attached.sizeBytes) {
        log.error(
          { device: name, nbd, sizeBytes },
          'cannot reconnect the nbd device, because the export has shrunk',
        );
        return 'over';
      }
      const { timeoutSeconds, deadSeconds } = attached;
      const sockets = opened.map(({ fd }) => fd);
      const errno = options.reconfigure({ index, timeoutSeconds, deadSeconds, sockets });
      if (errno !== ERRNO.OK) {
        log.error(
          { device: name, nbd, errno: errnoName(errno) },
          'cannot reconnect the nbd device',
        );
        return errno === ERRNO.EPERM ? 'over' : 'again';
      }
      this.connectedAtMs = performance.now();
      log.info(
        { device: name, nbd, connections: missingConnections },
        'reconnected the nbd device',
      );
      if (sizeBytes > this.attached.sizeBytes) this.setSize(sizeBytes);
      return 'done';
    } finally {
      // At once: the kernel's replies must not find a reader here.
      for (const connection of opened) connection.release();
    }
  }

  private async openConnections(count: number): Promise<readonly LoopbackConnection[]> {
    const { server } = this.options;
    const { index, name } = this.attached;
    const opened: LoopbackConnection[] = [];
    while (opened.length < count) {
      const connection = await openLoopbackConnection(name, (socket) => {
        void server.serve(socket, socket, nbdPath(index)).then(() => this.scheduleReconnect());
      });
      if (connection === null) break;
      opened.push(connection);
    }
    return opened;
  }
}
