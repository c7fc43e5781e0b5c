/*
 * The NBD server side of a simulated daemon. It runs the real core/export and core/nbd code, and
 * takes the place of daemon/nbd/server for accepting connections, dropping stalled clients and shutting
 * down. The "arena" is the fixed pool of memory from which all connections allocate request
 * buffers.
 */

import type { Prng } from '../../support/util/prng.ts';
import { Arena } from '../../../core/block/arena.ts';
import type { Bio } from '../../../core/block/bio.ts';
import { Export } from '../../../core/export/export.ts';
import { ExportTable } from '../../../core/export/export-table.ts';
import type { SimClock } from '../harness/clock.ts';
import { checkNoIoAfterClose } from '../checkers/c2-no-io-after-close.ts';
import { ArenaPoisoner } from '../checkers/c6-use-after-free.ts';
import type { SimDaemon } from '../harness/daemon.ts';
import { SimServerConnection } from './server-connection.ts';
import type { SimWire } from './wire.ts';

const EXPORT_NAME = 'sim';
/**
 * How often to look for stalled clients that hold arena memory while other requests wait for it.
 */
const STALL_CHECK_INTERVAL_MS = 1000;
const MAX_STALL_CHECKS = 3;
/**
 * The number of closed connections to remember, so that a late bio from one of them is detected.
 */
const MAX_CLOSED_KEPT = 32;

/**
 * The export, arena and connections of one run of the daemon. The constructor also installs two
 * checks, which detect the use of a released buffer and a bio from a closed connection.
 */
export class ExportHost {
  readonly table = new ExportTable();
  readonly target: Export;
  readonly arena: Arena;
  readonly connections = new Set<SimServerConnection>();
  readonly clock: SimClock;
  readonly prng: Prng;
  private readonly closedConnections: SimServerConnection[] = [];
  private readonly stallChecks = new Map<
    SimServerConnection,
    { activity: number; stallChecks: number }
  >();
  private isStallCheckArmed = false;
  private isShuttingDown = false;

  constructor(daemon: SimDaemon, arenaBytes: Uint8Array, clock: SimClock, prng: Prng) {
    this.clock = clock;
    this.prng = prng;
    const { device } = daemon;
    const metrics = { clock, stats: daemon.clientStats };
    this.target = new Export({ name: EXPORT_NAME, device, metrics, description: 'a mirror' });
    this.table.add(this.target);
    this.arena = new Arena(arenaBytes, daemon.loop);
    new ArenaPoisoner(this.arena).install();
    const submit = device.submit.bind(device);
    device.submit = (bio: Bio): void => {
      checkNoIoAfterClose(this.closedConnections, bio);
      submit(bio);
    };
  }

  accept(wire: SimWire): SimServerConnection {
    const connection = new SimServerConnection(this, wire);
    this.connections.add(connection);
    return connection;
  }

  /**
   * Runs after each simulation event. Moves connections that are closed and have no request in
   * flight to `closedConnections`. During a shutdown, closes all connections once no request is in
   * flight. Schedules `dropStalled` while requests wait for memory.
   */
  tick(): void {
    for (const connection of this.connections) {
      if (!connection.isDrained) continue;
      this.connections.delete(connection);
      this.stallChecks.delete(connection);
      this.closedConnections.push(connection);
      if (this.closedConnections.length > MAX_CLOSED_KEPT) this.closedConnections.shift();
    }
    if (this.isShuttingDown && this.target.requestsInFlight === 0) this.closeAll();
    if (this.isStallCheckArmed || this.arena.waiters === 0) return;
    this.isStallCheckArmed = true;
    this.clock.schedule(STALL_CHECK_INTERVAL_MS * 1000, () => {
      this.isStallCheckArmed = false;
      this.dropStalled();
    });
  }

  /**
   * Starts a shutdown as on SIGTERM. New requests are rejected, and all connections close once the
   * in-flight requests have completed.
   */
  shutDown(): void {
    this.target.shutDown(() => {
      this.isShuttingDown = true;
    });
  }

  private closeAll(): void {
    this.isShuttingDown = false;
    for (const connection of this.connections) connection.close();
  }

  /**
   * Drops each connection that has pinned memory without any progress for `MAX_STALL_CHECKS` checks
   * while other requests wait. This imitates the stall detection in daemon/nbd/server and daemon/engine/uring. A
   * connection pins memory if it holds buffers that are released only when its client reads replies
   * or sends the rest of a payload.
   */
  private dropStalled(): void {
    for (const connection of this.connections) {
      const previous = this.stallChecks.get(connection);
      const { activity } = connection;
      const hasMemoryWaiters = this.arena.waiters > 0;
      if (!hasMemoryWaiters || !connection.isPinningMemory || previous?.activity !== activity) {
        this.stallChecks.set(connection, { activity, stallChecks: 0 });
      } else if (previous.stallChecks + 1 < MAX_STALL_CHECKS) {
        previous.stallChecks += 1;
      } else {
        connection.drop();
      }
    }
  }
}
