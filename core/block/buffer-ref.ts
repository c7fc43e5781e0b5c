/*
 * Per-request context that bios carry down a device stack: the client connection that sent the
 * request, and whether the request's buffer is still in use by abandoned I/O.
 *
 * A bio is abandoned when it times out. The request then continues without the bio, but the device
 * may read or write the buffer until the bio really completes. The buffer is "pinned" for that
 * period.
 */

let lastSerial = 0;

/**
 * Returns the next value of an increasing counter. Connections and writeback errors (failed flushes
 * that may have lost completed writes) each take a serial number, so that a mirror can tell whether
 * a connection already existed when an error occurred.
 */
export function nextSerial(): number {
  lastSerial += 1;
  return lastSerial;
}

/**
 * Identifies a client connection, so that a mirror can report a writeback error to each affected
 * connection.
 */
export class IoOrigin {
  readonly createdSerial = nextSerial();
  /**
   * True if the connection closed without a disconnect request, in which case the client may not
   * have received the last replies.
   */
  closedUncleanly = false;
  /**
   * If true, a flush reports only the writeback errors that occurred after this object was created.
   * Internal operations set this, because they rely only on their own writes.
   */
  ignoresEarlierErrors = false;
}

/**
 * Tracks abandoned I/O on the buffer of one request. Every bio derived from the request carries the
 * same reference.
 *
 * A pinned buffer must not be reused, and data that was read into a pinned buffer cannot be
 * trusted, because the abandoned bio may still overwrite that data. `wasPinned` lets the submitter
 * recognize and retry a read that failed because of an abandoned bio, even if that bio has
 * completed in the meantime.
 */
export class BufferRef {
  /**
   * The connection that sent the request, or null if no connection needs to be notified of errors.
   */
  readonly origin: IoOrigin | null;
  private pinCount = 0;
  private hasBeenPinned = false;
  private onUnpinned: (() => void) | null = null;

  constructor(origin: IoOrigin | null) {
    this.origin = origin;
  }

  get isPinned(): boolean {
    return this.pinCount > 0;
  }

  /** True if any bio was abandoned since the last `reset`, even if that bio has since completed. */
  get wasPinned(): boolean {
    return this.hasBeenPinned;
  }

  pin(): void {
    this.pinCount += 1;
    this.hasBeenPinned = true;
  }

  /** Clears `wasPinned` before the buffer is reused. All abandoned bios must have completed. */
  reset(): void {
    this.hasBeenPinned = false;
  }

  /**
   * Records that an abandoned bio completed. The last unpin runs the `freeWhenUnpinned` callback,
   * if one is registered.
   */
  unpin(): void {
    this.pinCount -= 1;
    const { onUnpinned } = this;
    if (this.pinCount > 0 || onUnpinned === null) return;
    this.onUnpinned = null;
    onUnpinned();
  }

  /**
   * Registers `free` to be called when the last abandoned bio completes, replacing any earlier
   * callback. Call this only while the buffer is pinned, because the callback would otherwise not
   * run.
   */
  freeWhenUnpinned(free: () => void): void {
    this.onUnpinned = free;
  }
}
