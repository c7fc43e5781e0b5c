import { assert } from '../base/assert.ts';
import { Bio } from '../block/bio.ts';
import { REQ_OP } from '../block/op.ts';
import type { MappedDevice } from './mapped-device.ts';
import type { Target } from './target.ts';

/**
 * `dmsetup suspend`: new bios are kept back, those under way end, targets stop what they do by
 * themselves; then all is flushed (unless `flush` is false, `--noflush`) and targets may record that.
 * With an errno the device is as it was before: it serves.
 */
export function suspend(device: MappedDevice, flush: boolean, done: (errno: number) => void): void {
  const targets = listTargets(device);
  const finish = (errno: number): void => {
    if (errno !== 0) resume(device);
    done(errno);
  };
  const onQuiesced = (): void => {
    if (flush) flushSuspended(device, finish);
    else finish(0);
  };
  device.suspendIo({
    complete: () => {
      quiesceAll(targets, onQuiesced);
    },
  });
  for (const target of targets) target.presuspend?.();
}

/** Makes durable what a suspended device has done, and records that. */
export function flushSuspended(device: MappedDevice, done: (errno: number) => void): void {
  submitFlush(device, (errno) => {
    if (errno === 0) postsuspendAll(listTargets(device), done);
    else done(errno);
  });
}

/** `dmsetup resume`: targets go on, then the bios that were kept back, in order of arrival. */
export function resume(device: MappedDevice): void {
  for (const target of listTargets(device)) target.resume?.();
  device.resumeIo();
}

function listTargets(device: MappedDevice): readonly Target[] {
  return device.table.entries.map(({ target }) => target);
}

function quiesceAll(targets: readonly Target[], done: () => void): void {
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

/** The first errno is told. */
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
