// The shared memory through which seek-threads.ts hands one query at a time to seek-main.ts.

export const SEEK_STATE = { STARTING: 0, IDLE: 1, BUSY: 2 } as const;

export const SEEK_WORD = {
  /** A SEEK_STATE. The caller sets BUSY, and the helper thread sets IDLE. */
  STATE: 0,
  /** The kernel's ID of the helper thread, or 0 without /proc. */
  THREAD_ID: 1,
  /** The file to query. The helper thread closes this descriptor. */
  FD: 2,
  /** The answer: 1 for a hole, and 0 for data. */
  IS_HOLE: 3,
} as const;

export interface SeekMemory {
  readonly words: Int32Array;
  /** The byte offset to query, which the answer replaces with the end of the extent, or with 0. */
  readonly offset: Float64Array;
}
