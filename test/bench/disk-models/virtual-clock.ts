/*
 * Loaded into the unbundled daemon with `node --import`. The daemon then takes its time from the file
 * `clock` in the working directory, which main.ts writes as one float64 of milliseconds.
 *
 * The guest can need a minute for one second of the disks' time. On the real clock, dmiod would clean its
 * bitmap and write its checksums that much more often, and would take every disk for a slow one.
 */
import { openSync, readSync } from 'node:fs';
import { isMainThread } from 'node:worker_threads';

import { WorkerWaker } from '../../../daemon/engine/uring/kernel-workers.ts';
import { DataPlaneClock } from '../../../daemon/engine/uring/timers.ts';

/**
 * The daemon sleeps in real time. If it slept only until a timer that is microseconds ahead of the stopped clock, the
 * guest would never be idle, and the clock would never advance.
 */
const MIN_SLEEP_MS = 5;

const fd = openSync('clock', 'r');
const time = new Float64Array(1);
const tick = (): void => void readSync(fd, time, 0, time.byteLength, 0);

if (isMainThread) {
  // `dmio create` decides by this clock how much of the disks it zeroes before it returns.
  performance.now = () => {
    tick();
    return time[0] ?? NaN;
  };
} else {
  tick();
  const untilNextMs: (this: DataPlaneClock) => number = Reflect.get(
    DataPlaneClock.prototype,
    'untilNextMs',
  );
  Object.assign(DataPlaneClock.prototype, {
    tick,
    nowMs: () => time[0],
    untilNextMs(this: DataPlaneClock) {
      return Math.max(MIN_SLEEP_MS, untilNextMs.call(this));
    },
  });

  // This class waits for the kernel and not for a disk, so it keeps the real clock.
  const realClock = { nowMs: () => performance.now() };
  const update: (this: WorkerWaker) => void = Reflect.get(WorkerWaker.prototype, 'update');
  WorkerWaker.prototype.update = function (this: WorkerWaker) {
    Reflect.set(this, 'clock', realClock);
    update.call(this);
  };
}
