/**
 * Lets one request at a time promise space, across all controllers (../README.md).
 *
 * A compare-and-swap protects only one volume, but the space of a node is shared by many. A controller
 * therefore creates a Lease as a lock, lists the volumes from the server, makes its write and deletes
 * the Lease. The lock of a dead controller is broken once that controller's write must have timed out.
 */
import { randomUUID } from 'node:crypto';

import type { Api } from '../api/client.ts';
import type { Cluster } from '../rules/cluster.ts';
import { DriverError } from '../rules/error.ts';
import { explainError, log, waitFor, type Scheduler } from '../runtime.ts';

const LOCK = 'dmiod-admission';
/** The holder starts no write after this time. */
const HOLD_MS = 10_000;
/** `HOLD_MS` plus the timeout of a request. */
const BREAK_MS = 20_000;

/** One controller's access to the lock. */
export class Admission {
  private readonly api: Api;
  private readonly scheduler: Scheduler;
  private readonly getCluster: () => Cluster;
  private readonly identity = randomUUID();
  /** The lock of another controller, and when this controller first saw it. */
  private seen = { uid: '', sinceMs: 0 };

  constructor(api: Api, scheduler: Scheduler, getCluster: () => Cluster) {
    this.api = api;
    this.scheduler = scheduler;
    this.getCluster = getCluster;
  }

  /**
   * Runs `task` under the lock. The task calls its argument just before each write, and gets a view
   * with all earlier promises.
   * @throws DriverError with code ABORTED if the lock is busy, or the task has taken too long
   */
  run<T>(task: (getCluster: () => Cluster) => Promise<T>): Promise<T> {
    return this.scheduler.enqueue(LOCK, async () => {
      const { uid, endMs } = await waitFor(
        () => this.tryLock(),
        () => `another controller holds the Lease ${LOCK}`,
      );
      try {
        const volumes = await this.api.listVolumes();
        return await task(() => {
          if (performance.now() < endMs) return { ...this.getCluster(), volumes };
          throw new DriverError('ABORTED', 'the API server is too slow to promise space');
        });
      } finally {
        await this.api.deleteLease(LOCK, uid).catch((error: unknown) => {
          log.warn(`cannot delete the Lease ${LOCK}: ${explainError(error)}`);
        });
      }
    });
  }

  private async tryLock(): Promise<{ uid: string; endMs: number } | undefined> {
    const endMs = performance.now() + HOLD_MS;
    const { isCreated, uid, holder } = await this.api.createLease(LOCK, this.identity);
    if (isCreated) return { uid, endMs };
    if (uid !== this.seen.uid) this.seen = { uid, sinceMs: performance.now() };
    if (holder === this.identity || performance.now() > this.seen.sinceMs + BREAK_MS)
      await this.api.deleteLease(LOCK, uid);
    return undefined;
  }
}
