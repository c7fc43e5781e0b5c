/**
 * Regions that were copied but for blocks that no leg could read. Members that are marked there lack nothing that
 * another has, so no leg is the last copy of one. That stands until such a block is read after all.
 */
export class BadBlocks {
  /** By region: the first sectors of the blocks. */
  private readonly blocksByRegion = new Map<number, readonly number[]>();

  get count(): number {
    return this.blocksByRegion.size;
  }

  test(region: number): boolean {
    return this.blocksByRegion.has(region);
  }

  set(region: number, blocks: readonly number[]): void {
    this.blocksByRegion.set(region, blocks);
  }

  /** Takes regions first..last out, both included. */
  clearRange(first: number, last: number): void {
    for (const region of this.blocksByRegion.keys()) {
      if (region >= first && region <= last) this.blocksByRegion.delete(region);
    }
  }

  clearAll(): void {
    this.blocksByRegion.clear();
  }

  /** A leg has shown these sectors of a region. True: a block was among them that none could read. */
  clearIfRead(region: number, sector: number, sectors: number): boolean {
    const blocks = this.blocksByRegion.get(region) ?? [];
    const wasBad = blocks.some((block) => block >= sector && block < sector + sectors);
    if (wasBad) this.blocksByRegion.delete(region);
    return wasBad;
  }
}
