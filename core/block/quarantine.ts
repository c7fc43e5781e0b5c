/*
 * Bookkeeping for quarantined buffers. When a request times out, the device may still access the
 * request's slot. The slot is therefore quarantined until that I/O completes, which may never
 * happen.
 */

/**
 * The quarantined slots of one arena. This class may allocate objects, because it is used only
 * after a timeout.
 */
export class QuarantinedSlots {
  bytes = 0;
  /** Maps the offset of each slot to its size in bytes. */
  private readonly slots = new Map<number, number>();

  add(slot: number, lengthBytes: number): void {
    this.slots.set(slot, lengthBytes);
    this.bytes += lengthBytes;
  }

  delete(slot: number): void {
    this.bytes -= this.slots.get(slot) ?? 0;
    this.slots.delete(slot);
  }

  /**
   * Returns true if every aligned chunk of `chunkBytes` (a power of two) in an arena of
   * `totalBytes` overlaps a quarantined slot. An allocation of that size then fails even if all
   * other memory is free.
   */
  blocksAllChunks(chunkBytes: number, totalBytes: number): boolean {
    const blockedChunks = new Set<number>();
    for (const [slot, lengthBytes] of this.slots) {
      const last = Math.floor((slot + lengthBytes - 1) / chunkBytes);
      for (let i = Math.floor(slot / chunkBytes); i <= last; i += 1) blockedChunks.add(i);
    }
    return blockedChunks.size === totalBytes / chunkBytes;
  }
}
