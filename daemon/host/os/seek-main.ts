// The entry point of a helper thread that finds holes with lseek(2). See seek-threads.ts.

import { existsSync, readlinkSync } from 'node:fs';
import { basename } from 'node:path';
import { workerData } from 'node:worker_threads';

import { seekData } from './seek-data.ts';
import { SEEK_STATE, SEEK_WORD, type SeekMemory } from './seek-protocol.ts';
import { SEEK, systemCalls } from './syscalls.ts';

const SELF = '/proc/thread-self';
const { words, offset } = workerData as SeekMemory;
const calls = systemCalls();

function findExtent(fd: number, start: number): void {
  const data = seekData(fd, start);
  const end = data === start ? calls.lseek(fd, start, SEEK.HOLE) : data;
  words[SEEK_WORD.IS_HOLE] = data > start ? 1 : 0;
  offset[0] = end > start ? end : 0;
}

if (existsSync(SELF)) words[SEEK_WORD.THREAD_ID] = Number(basename(readlinkSync(SELF)));
for (;;) {
  Atomics.store(words, SEEK_WORD.STATE, SEEK_STATE.IDLE);
  Atomics.notify(words, SEEK_WORD.STATE);
  // The notification for an earlier query can arrive late, so a wakeup alone proves nothing.
  while (Atomics.load(words, SEEK_WORD.STATE) === SEEK_STATE.IDLE)
    Atomics.wait(words, SEEK_WORD.STATE, SEEK_STATE.IDLE);
  const fd = words[SEEK_WORD.FD] ?? -1;
  findExtent(fd, offset[0] ?? 0);
  calls.close(fd);
}
