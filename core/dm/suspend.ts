/*
 * Suspends and resumes a mapped device (a block device made of device-mapper targets), like
 * `dmsetup suspend` and `dmsetup resume`.
 */

import { assert } from '../base/assert.ts';
import { Bio } from '../block/bio.ts';
import { REQ_OP } from '../block/op.ts';
import type { MappedDevice } from './mapped-device.ts';
import type { Target } from './target.ts';

/**
 * Suspends the device in these steps:
 *
 * 1. Defer new bios, and call each target's `presuspend` so that the target releases any bios it is
 *    delaying.
 * 2. Wait for the bios in flight.
 * 3. Call each target's `quiesce` to stop background I/O, such as a resync.
 * 4. Flush the device.
 * 5. Call each target's `postsuspend`, in which a mirror, for example, records on disk that it is
 *    clean.
 *
 * If `flush` is false (`--noflush`), steps 3 to 5 are skipped, because each of them would wait for
 * an underlying device that hangs. Background I/O then continues while the device is suspended.
 *
 * `done` receives 0 or an errno. After an error, the device has been resumed and serves I/O as before.
 */
export function suspend(device: MappedDevice, flush: boolean, done: (errno: number) => void): void {
  const finish = (errno: number): void => {
    if (errno !== 0) resume(device);
    done(errno);
  };
  device.suspendIo({
    complete: () => {
      if (flush) flushSuspended(device, finish);
      else finish(0);
    },
  });
  for (const target of listTargets(device)) target.presuspend?.();
}

/**
 * Performs steps 3 to 5 of `suspend` on a suspended device. Step 5 runs only if the flush succeeds.
 * `done` receives 0 or the first errno. The device stays suspended even after an error.
 */
export function flushSuspended(device: MappedDevice, done: (errno: number) => void): void {
  const targets = listTargets(device);
  quiesceAll(targets, () => {
    submitFlush(device, (errno) => {
      if (errno === 0) postsuspendAll(targets, done);
      else done(errno);
    });
  });
}

/** Resumes the targets, and then submits the deferred bios in order of arrival. */
export function resume(device: MappedDevice): void {
  for (const target of listTargets(device)) target.resume?.();
  device.resumeIo();
}

function listTargets(device: MappedDevice): readonly Target[] {
  return device.table.entries.map(({ target }) => target);
}

/**
 * Tells all targets concurrently to stop their background I/O, and calls `done` once all have
 * stopped.
 */
function quiesceAll(targets: readonly Target[], done: () => void): void {
  // Start the count at 1 and drop that extra 1 after the loop, so that a target that finishes
  // synchronously cannot trigger `done` before the other targets have been called.
  let pending = 1;
  const onTargetDone = (): void => {
    pending -= 1;
    assert(pending >= 0, 'a target finished quiescing twice');
    if (pending === 0) done();
  };
  for (const target of targets) {
    if (target.quiesce === undefined) continue;
    pending += 1;
    target.quiesce(onTargetDone);
  }
  onTargetDone();
}

/**
 * Runs the `postsuspend` of all targets concurrently, then calls `done` with the first errno, or 0.
 */
function postsuspendAll(targets: readonly Target[], done: (errno: number) => void): void {
  let pending = 1;
  let firstErrno = 0;
  const onTargetDone = (errno: number): void => {
    if (firstErrno === 0) firstErrno = errno;
    pending -= 1;
    assert(pending >= 0, 'a target finished flushing twice');
    if (pending === 0) done(firstErrno);
  };
  for (const target of targets) {
    if (target.postsuspend === undefined) continue;
    pending += 1;
    target.postsuspend(onTargetDone);
  }
  onTargetDone(0);
}

/**
 * Sends a FLUSH to the suspended device, bypassing the suspension, and calls `done` with 0 or the
 * errno.
 */
function submitFlush(device: MappedDevice, done: (errno: number) => void): void {
  const bio = new Bio();
  bio.op = REQ_OP.FLUSH;
  bio.owner = {
    endIo: () => {
      done(bio.error);
    },
  };
  device.submitWhileSuspended(bio);
}
