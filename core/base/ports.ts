/*
 * Interfaces ("ports") through which core/ obtains time, memory and logging, because core/ must not
 * depend on Node.js. The daemon implements them with Node.js, and the simulator with a virtual
 * clock. The other ports, for block devices and byte streams, are defined next to their users.
 */

/** A monotonic clock that counts milliseconds from an arbitrary origin. */
export interface Clock {
  nowMs(): number;
  /**
   * Calls `fire` once, after at least `delayMs`. The call is never synchronous, even for a delay of
   * 0.
   */
  after(delayMs: number, fire: () => void): Timer;
}

export interface Timer {
  cancel(): void;
}

/**
 * Allocates a zeroed buffer for device I/O. The daemon's implementation returns page-aligned
 * memory, whereas `new Uint8Array` starts 16 bytes into a page.
 *
 * Alignment matters for two reasons. First, O_DIRECT requires it. Second, some CPUs copy fifteen
 * times more slowly if the destination starts 1 to 31 bytes further into its page than the source
 * does, which would happen on every copy from an aligned buffer to a plain `Uint8Array`.
 *
 * `bulk` marks the buffers of a resync or scrub, which are filled many times and then all dropped.
 */
export type AllocateBytes = (lengthBytes: number, use?: 'bulk') => Uint8Array;

/** Returns 0 if two buffers of the same length are equal, like memcmp(3). */
export type CompareBytes = (a: Uint8Array, b: Uint8Array) => number;

/** A structured logger. Use it only on the control path, not for each request. */
export interface Log {
  info(fields: LogFields, message: string): void;
  warn(fields: LogFields, message: string): void;
  error(fields: LogFields, message: string): void;
}

export type LogFields = Readonly<Record<string, string | number | boolean | null>>;

export const SILENT_LOG: Log = {
  info: () => undefined,
  warn: () => undefined,
  error: () => undefined,
};
