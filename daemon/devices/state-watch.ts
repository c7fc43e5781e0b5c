/**
 * Writes the files of running devices again after another program has deleted or replaced them, for example
 * with `rm -r` or by restoring a backup. Such a device would keep working, but be missing after a reboot.
 *
 * The files are polled, because inotify does not report that a directory above them has been renamed or
 * covered by a mount. Only one call is in flight, so that a hung system disk occupies only one thread.
 */
import { setTimeout as sleep } from 'node:timers/promises';
import { describeError } from '../host/os/system-error.ts';
import { CATCH_UP_MS } from '../state/copies.ts';
import type { StateStore } from '../state/store.ts';
import type { DeviceManager } from './manager.ts';

/** With many devices, the polls are further apart, so that they take a constant share of the CPU. */
const POLL_MS_PER_DEVICE = 200;

/** Polls until `signal` is aborted. Never rejects. */
export async function watchStateDir(
  manager: DeviceManager,
  store: StateStore,
  signal: AbortSignal,
): Promise<void> {
  let loggedError: string | null = null;
  while (!signal.aborted) {
    const count = manager.devices.listRunning().length;
    await sleep(Math.max(CATCH_UP_MS, POLL_MS_PER_DEVICE * count), undefined, { ref: false });
    const why = await restoreFiles(manager, store, signal).then(() => null, describeError);
    if (why !== null && why !== loggedError)
      manager.log.error({ why }, 'cannot restore the files of the state directory');
    loggedError = why;
  }
}

async function restoreFiles(
  { devices, incidents, transfers }: DeviceManager,
  store: StateStore,
  signal: AbortSignal,
): Promise<void> {
  for (const device of devices.listRunning()) {
    if (signal.aborted) return;
    await store.renewLock();
    // The record comes last, so that an export does not return after a crash without its owner. A failed
    // write is repeated by the next poll, and the record reports a directory that cannot be written.
    for (const files of [store.owners, store.outdated, incidents, transfers])
      await files.restoreIfDeleted(device.name).catch(() => undefined);
    await device.stateCatchUp.verifyFiles();
  }
}
