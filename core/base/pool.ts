import { assert } from './assert.ts';

/**
 * Records made once and used again. `reserve` of them exist from the start; up to `limit` are made
 * when demand asks for them and kept for good, so a pool that has seen its peak allocates no more.
 */
export class Pool<T> {
  private readonly free: T[] = [];
  private readonly factory: () => T;
  private readonly limit: number;
  private createdCount = 0;

  constructor(reserve: number, limit: number, factory: () => T) {
    assert(Number.isInteger(reserve) && reserve >= 1, 'pool reserve below 1');
    assert(limit >= reserve, 'pool limit below its reserve');
    this.factory = factory;
    this.limit = limit;
    while (this.createdCount < reserve) {
      this.free.push(factory());
      this.createdCount += 1;
    }
  }

  /** Records handed out and not yet returned. */
  get inUse(): number {
    return this.createdCount - this.free.length;
  }

  get isEmpty(): boolean {
    return this.free.length === 0 && this.createdCount >= this.limit;
  }

  /** A record, or undefined when all `limit` are in use. Its fields are as the last user left them. */
  get(): T | undefined {
    const item = this.free.pop();
    if (item !== undefined) return item;
    if (this.createdCount >= this.limit) return undefined;
    this.createdCount += 1;
    return this.factory();
  }

  /** A record in use will never come back: another may be made in its place. */
  discard(): void {
    assert(this.free.length < this.createdCount, 'pool: forgot an object that was not allocated');
    this.createdCount -= 1;
  }

  put(item: T): void {
    assert(this.free.length < this.createdCount, 'pool: more objects released than allocated');
    this.free.push(item);
  }
}
