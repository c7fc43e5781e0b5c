/** Keeps one attached device connected: whatever kills a connection, the kernel gets a new one. */
import { errnoName, ERRNO } from '../../core/base/errno.ts';
import type { Log } from '../../core/base/ports.ts';
import type { ExportTable } from '../../core/export/export-table.ts';
import type { NbdServer } from '../net/server.ts';
import { openLink } from './loopback-connection.ts';
import type { Link } from './loopback-connection.ts';
import type { Reconfigure } from './netlink.ts';
import { nbdPath } from './nbd-sysfs.ts';
import type { NbdBlocks } from './nbd-sysfs.ts';
import type { AttachedDevice } from './attach-state.ts';

/** A connection that is lost again and again is made anew ever more slowly. */
const FIRST_PAUSE_MS = 20;
const LONGEST_PAUSE_MS = 5000;
/** A connection that has held so long was a good one. */
const CALM_MS = 30_000;
/** Looks per dead time-out at connections that the kernel has given up: their requests are still with the device. */
const LOOKS = 4;

export interface KeeperOptions {
  readonly server: NbdServer;
  readonly exports: ExportTable;
  readonly blocks: NbdBlocks;
  readonly log: Log;
  /** Changes a connected /dev/nbdN: 0, or an errno. */
  reconfigure(change: Reconfigure): number;
  /** What is attached is not as it was. */
  changed(): void;
}

export class Keeper {
  attached: AttachedDevice;
  private readonly options: KeeperOptions;
  private timer: NodeJS.Timeout | null = null;
  private readonly looks: NodeJS.Timeout;
  private pauseMs = FIRST_PAUSE_MS;
  private connectedAtMs = 0;
  private working = false;
  private stopped = false;

  constructor(attached: AttachedDevice, options: KeeperOptions) {
    this.attached = attached;
    this.options = options;
    const { index, deadSeconds } = attached;
    const look = (): void => options.server.dropOver(nbdPath(index));
    this.looks = setInterval(look, (deadSeconds * 1000) / LOOKS).unref();
  }

  /** Somebody's connection has ended, or may have: looks in a moment, once for all that end now. */
  check(): void {
    if (this.stopped || this.timer !== null || this.working) return;
    if (performance.now() - this.connectedAtMs > CALM_MS) this.pauseMs = FIRST_PAUSE_MS;
    this.timer = setTimeout(() => {
      this.timer = null;
      void this.reconnect();
    }, this.pauseMs);
    this.pauseMs = Math.min(2 * this.pauseMs, LONGEST_PAUSE_MS);
  }

  stop(): void {
    this.stopped = true;
    clearInterval(this.looks);
    if (this.timer !== null) clearTimeout(this.timer);
    this.timer = null;
  }

  /** The device has grown: who uses its nbd device hears of it from the kernel. 0, or an errno. */
  tellSize(sizeBytes: number): number {
    const { index, name } = this.attached;
    const errno = this.options.reconfigure({ index, sizeBytes });
    if (errno === ERRNO.OK) {
      this.attached = { ...this.attached, sizeBytes };
      this.options.changed();
    } else {
      const fields = { device: name, nbd: nbdPath(index), errno: errnoName(errno) };
      this.options.log.warn(fields, 'cannot resize the nbd device');
    }
    return errno;
  }

  private async reconnect(): Promise<void> {
    this.working = true;
    const outcome = await this.tryReconnect();
    this.working = false;
    if (outcome === 'over') this.stop();
    // Another may have been lost meanwhile.
    else if (outcome === 'again' || this.missing > 0) this.check();
  }

  private get missing(): number {
    const { index, connections } = this.attached;
    return connections - this.options.server.connectionsFrom(nbdPath(index));
  }

  private async tryReconnect(): Promise<'done' | 'again' | 'over'> {
    const { attached, options } = this;
    const { index, name, pid } = attached;
    const nbd = nbdPath(index);
    const { log, blocks, exports } = options;
    if (blocks.pidOf(index) !== pid) return 'over';
    const { missing } = this;
    if (missing <= 0) return 'done';
    // A device that failed to start may yet come back; the kernel waits deadSeconds for it.
    const sizeNow = (): number | undefined =>
      exports.list().find((one) => one.name === name)?.sizeBytes;
    if (sizeNow() === undefined) return 'again';
    const links = await this.openLinks(missing);
    try {
      // It may have grown, also while the links were opened.
      const sizeBytes = sizeNow();
      if (links.length < missing || this.stopped || sizeBytes === undefined) return 'again';
      if (sizeBytes < this.attached.sizeBytes) {
        log.error(
          { device: name, nbd, sizeBytes },
          'cannot reconnect the nbd device, because the export has shrunk',
        );
        return 'over';
      }
      const { timeoutSeconds, deadSeconds } = attached;
      const sockets = links.map(({ fd }) => fd);
      const errno = options.reconfigure({ index, timeoutSeconds, deadSeconds, sockets });
      if (errno !== ERRNO.OK) {
        log.error(
          { device: name, nbd, errno: errnoName(errno) },
          'cannot reconnect the nbd device',
        );
        return errno === ERRNO.EPERM ? 'over' : 'again';
      }
      this.connectedAtMs = performance.now();
      log.info({ device: name, nbd, connections: missing }, 'reconnected the nbd device');
      if (sizeBytes > this.attached.sizeBytes) this.tellSize(sizeBytes);
      return 'done';
    } finally {
      // At once: the kernel's replies must not find a reader here.
      for (const link of links) link.release();
    }
  }

  private async openLinks(count: number): Promise<readonly Link[]> {
    const { server } = this.options;
    const { index, name } = this.attached;
    const links: Link[] = [];
    while (links.length < count) {
      const link = await openLink(name, (socket) => {
        void server.serve(socket, socket, nbdPath(index)).then(() => this.check());
      });
      if (link === null) break;
      links.push(link);
    }
    return links;
  }
}
