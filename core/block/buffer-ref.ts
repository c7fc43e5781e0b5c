/** Grows with every connection and every loss, so that it can be said which was first. */
let lastSerial = 0;

export function nextSerial(): number {
  lastSerial += 1;
  return lastSerial;
}

/** Who sends requests and is owed the truth about them: a connection of a client. */
export class IoOrigin {
  readonly createdSerial = nextSerial();
  /** It has ended, and its client has not said goodbye: he may not have heard the last that he was told. */
  closedUncleanly = false;
}

/**
 * What a bio carries of the request it belongs to, handed on to every bio that comes of it: who sent
 * it, and who still uses its memory. A device that does not answer in time is given up; it may read or
 * write the memory all the same, until it says so. So memory with users is nobody else's: what was
 * read into it is worth nothing, and it is free when the last user has gone. A read that failed for it
 * is asked again, also where the device has answered by the time the client would hear of the error.
 */
export class BufferRef {
  /** Null: nobody is to be told anything, only the memory counts. */
  readonly origin: IoOrigin | null;
  private pinCount = 0;
  private hasBeenPinned = false;
  private onUnpinned: (() => void) | null = null;

  constructor(origin: IoOrigin | null) {
    this.origin = origin;
  }

  /** Somebody was given up on who may still use the memory. */
  get isPinned(): boolean {
    return this.pinCount > 0;
  }

  /** Somebody was given up on, whether or not he has ended since. */
  get wasPinned(): boolean {
    return this.hasBeenPinned;
  }

  pin(): void {
    this.pinCount += 1;
    this.hasBeenPinned = true;
  }

  /** All who were given up on have ended: the memory is used afresh. */
  reset(): void {
    this.hasBeenPinned = false;
  }

  unpin(): void {
    this.pinCount -= 1;
    const { onUnpinned } = this;
    if (this.pinCount > 0 || onUnpinned === null) return;
    this.onUnpinned = null;
    onUnpinned();
  }

  /** The request is over. `free` is called when nobody uses its memory any more; there is somebody now. */
  freeWhenUnpinned(free: () => void): void {
    this.onUnpinned = free;
  }
}
