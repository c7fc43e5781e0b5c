/**
 * Regions that were copied but for blocks that no leg could read. Members that are marked there lack nothing that
 * another has, so no leg is the last copy of one. That stands until such a block is read after all.
 */
export class Gaps {
  /** By region: the first sectors of the blocks. */
  private readonly blocks = new Map<number, readonly number[]>();

  get count(): number {
    return this.blocks.size;
  }

  test(region: number): boolean {
    return this.blocks.has(region);
  }

  set(region: number, blocks: readonly number[]): void {
    this.blocks.set(region, blocks);
  }

  /** Takes regions first..last out, both included. */
  clearRange(first: number, last: number): void {
    for (const region of this.blocks.keys()) {
      if (region >= first && region <= last) this.blocks.delete(region);
    }
  }

  clearAll(): void {
    this.blocks.clear();
  }

  /** A leg has shown these sectors of a region. True: a block was among them that none could read. */
  wereRead(region: number, sector: number, sectors: number): boolean {
    const blocks = this.blocks.get(region) ?? [];
    const wasGap = blocks.some((block) => block >= sector && block < sector + sectors);
    if (wasGap) this.blocks.delete(region);
    return wasGap;
  }
}
