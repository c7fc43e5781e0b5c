/**
 * Sets the size of a connected /dev/nbdN at a moment when that is safe.
 *
 * In Linux 6.12 and later, `nbd_set_size` (drivers/block/nbd.c) waits for the requests in flight, and no nbd device
 * of the host can be reconnected meanwhile (driver.ts). Suppose that a request waits for a lost peer. The kernel
 * closes its connection after the request timeout. The request then waits for a reconnect, the reconnect for the
 * resize, and the resize for the request, until the dead-connection timeout fails all I/O. Running on another thread
 * does not prevent that.
 *
 * The size is therefore sent only while the nbd device has all of its connections, and its requests are
 * being answered. A stall or a crash that begins at that very moment remains a risk, because the
 * driver has no way to cancel a resize.
 */
import { setTimeout as sleep } from 'node:timers/promises';
import { ERRNO } from '../../../core/base/errno.ts';
import type { Reconfigure } from './driver.ts';
import type { NbdActivity, NbdSysfs } from './nbd-sysfs.ts';

const POLL_MS = 100;
/** After a longer wait for another netlink request, earlier completions say nothing about the present. */
const MAX_SAMPLE_AGE_MS = 1000;

/** The attachment whose nbd device is resized. */
export interface ResizeTarget {
  /** The N of /dev/nbdN. */
  readonly index: number;
  readonly sysfs: Pick<NbdSysfs, 'readActivity'>;
  readonly reconfigure: Reconfigure;
  /** Returns true if the daemon no longer serves the nbd device. */
  hasEnded(): boolean;
  hasAllConnections(): boolean;
}

/** Waits for a safe moment and sets the size. Returns 0 or an errno, which is ENOTCONN if the attachment ends first. */
export async function resizeNbdDevice(target: ResizeTarget, sizeBytes: number): Promise<number> {
  const { index, sysfs, reconfigure } = target;
  while (!target.hasEnded()) {
    const before = sysfs.readActivity(index);
    if (!isAnswering(before, before)) await sleep(POLL_MS);
    const sampledAtMs = performance.now();
    const isSafe = (): boolean => {
      const now = sysfs.readActivity(index);
      const isRecent = performance.now() - sampledAtMs < MAX_SAMPLE_AGE_MS;
      return (
        isAnswering(isRecent ? before : now, now) &&
        !target.hasEnded() &&
        target.hasAllConnections()
      );
    };
    const errno = isSafe() ? await reconfigure({ index, sizeBytes }, isSafe) : ERRNO.ECANCELED;
    if (errno !== ERRNO.ECANCELED) return errno;
    await sleep(POLL_MS);
  }
  return ERRNO.ENOTCONN;
}

/** Reads and writes count separately, because reads continue while the writes wait for a leg that hangs. */
function isAnswering(before: NbdActivity, now: NbdActivity): boolean {
  return (['reads', 'writes'] as const).every(
    (kind) => now[kind].inFlight === 0 || now[kind].completed !== before[kind].completed,
  );
}
