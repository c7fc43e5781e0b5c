/*
 * The `dust` target, which simulates a disk with bad blocks, like the kernel's dm-dust:
 *
 *     dust DEV OFFSET BLOCK_BYTES
 *
 * The target starts as a plain linear mapping. Messages (`dmio message`) edit the list of bad
 * blocks and enable the failures. Reading a bad block then fails with EIO. Writing a bad block
 * removes the block from the list, just as a disk remaps a sector on write. A block can also be set
 * to fail a number of writes first.
 */

import { assert } from '../base/assert.ts';
import { ERRNO } from '../base/errno.ts';
import type { Log } from '../base/ports.ts';
import { isPowerOfTwo, SECTOR_SIZE } from '../base/units.ts';
import type { Bio } from '../block/bio.ts';
import type { BlockDevice } from '../block/device.ts';
import { stackLimits } from '../block/limits.ts';
import type { QueueLimits } from '../block/limits.ts';
import type { Loop } from '../block/loop.ts';
import { REQ_OP } from '../block/op.ts';
import { escapeWord, parseCount, parseSectors } from './args.ts';
import { LinearRoute, Remapper } from './remap.ts';
import { TableError } from './target.ts';
import type { DeviceReference, Target, TargetEnvironment, TargetType } from './target.ts';

const MIN_BLOCK_BYTES = SECTOR_SIZE;
const MAX_BLOCK_BYTES = 2 ** 30;
const MAX_WRITE_FAIL_COUNT = 255;

/** Parses a `dust` table line and builds the target. */
export const dustTargetType: TargetType = {
  name: 'dust',
  version: [1, 0, 0],
  parse(startSector, sectors, args) {
    const [path, offsetWord, blockWord] = args;
    if (path === undefined || offsetWord === undefined || blockWord === undefined) {
      throw makeArgCountError(args.length);
    }
    if (args.length > 3) throw makeArgCountError(args.length);
    const offset = parseSectors(offsetWord, `the offset on ${path}`);
    const blockBytes = parseCount(blockWord, 'the block size');
    const fits = blockBytes >= MIN_BLOCK_BYTES && blockBytes <= MAX_BLOCK_BYTES;
    if (!fits || !isPowerOfTwo(blockBytes)) {
      throw new TableError(
        `the block size must be a power of two from ${MIN_BLOCK_BYTES} to ` +
          `${MAX_BLOCK_BYTES} bytes, got ${blockBytes}`,
      );
    }
    const reference = { path, startSector: offset, sectors, writable: true };
    return {
      type: dustTargetType,
      devices: [reference],
      build: ([device], environment) => {
        assert(device !== undefined, 'dust requires one device');
        return new DustTarget({ startSector, sectors, blockBytes, reference, device }, environment);
      },
    };
  },
};

function makeArgCountError(count: number): TableError {
  return new TableError(`dust takes 3 arguments (DEV OFFSET BLOCK_BYTES), got ${count}`);
}

interface DustConfig {
  readonly startSector: number;
  readonly sectors: number;
  readonly blockBytes: number;
  readonly reference: DeviceReference;
  readonly device: BlockDevice;
}

/**
 * A live dust target. Replies and log messages use the kernel's wording, including the function
 * names that dm-dust prints, such as `dust_query_block`.
 */
class DustTarget implements Target {
  readonly type = dustTargetType;
  readonly limits: QueueLimits;
  private readonly config: DustConfig;
  private readonly loop: Loop;
  private readonly log: Log;
  private readonly remapper: Remapper;
  private readonly blockSectors: number;
  /**
   * Maps each bad block to the number of writes that must still fail before a write repairs the
   * block.
   */
  private readonly badBlocks = new Map<number, number>();
  private enabled = false;
  private quiet = false;

  constructor(config: DustConfig, { loop, log }: TargetEnvironment) {
    const { startSector, blockBytes, reference, device } = config;
    this.limits = stackLimits([device.limits]);
    this.config = config;
    this.loop = loop;
    this.log = log;
    this.blockSectors = blockBytes / SECTOR_SIZE;
    const route = new LinearRoute(device, reference.startSector - startSector);
    this.remapper = new Remapper(loop, route);
  }

  /**
   * Fails the bio with EIO if failures are enabled and `shouldFail` selects the bio, and otherwise
   * forwards it. A FLUSH is always forwarded. While failures are disabled, writes do not repair bad
   * blocks.
   */
  map(bio: Bio): void {
    if (
      this.enabled &&
      bio.op !== REQ_OP.FLUSH &&
      this.badBlocks.size > 0 &&
      this.shouldFail(bio)
    ) {
      bio.error = ERRNO.EIO;
      this.loop.defer(bio);
    } else {
      this.remapper.map(bio);
    }
  }

  /**
   * Runs one of the commands in MESSAGES, whose name is case-insensitive, and returns the reply.
   *
   * @throws TableError if the command is unknown or its arguments are invalid.
   */
  message(words: readonly string[]): string {
    const [name = '', ...args] = words;
    const handler = this.findMessageHandler(name.toLowerCase());
    if (handler === undefined) {
      throw new TableError(`unknown message ${JSON.stringify(name)} for dust (known: ${MESSAGES})`);
    }
    return handler(args);
  }

  table(): string {
    const { reference, blockBytes } = this.config;
    return `${escapeWord(reference.path)} ${reference.startSector} ${blockBytes}`;
  }

  /**
   * Returns the device path, `fail_read_on_bad_block` or `bypass` (failures disabled), and `quiet`
   * or `verbose`.
   */
  status(): string {
    const mode = this.enabled ? 'fail_read_on_bad_block' : 'bypass';
    const verbosity = this.quiet ? 'quiet' : 'verbose';
    return `${escapeWord(this.config.reference.path)} ${mode} ${verbosity}`;
  }

  /**
   * Returns true if the bio must fail, and updates the bad block list. A read fails if it touches
   * any bad block. A write fails if it touches a block with write failures remaining, and uses up
   * one failure of each such block. Any other write repairs all the bad blocks that it touches.
   */
  private shouldFail(bio: Bio): boolean {
    const first = this.sectorToBlock(bio.sector);
    const last = this.sectorToBlock(bio.sector + bio.sectors - 1);
    const hit = this.findBadBlocks(first, last);
    if (bio.op === REQ_OP.READ) return hit.length > 0;
    let fails = false;
    for (const block of hit) {
      const left = this.badBlocks.get(block) ?? 0;
      if (left === 0) continue;
      this.badBlocks.set(block, left - 1);
      fails = true;
    }
    if (!fails) for (const block of hit) this.clearOnWrite(block);
    return fails;
  }

  /**
   * Returns the block number for a sector of the mapped device. As in the kernel's `dust_map`,
   * blocks are numbered from the start of the underlying device, not from the start of the target.
   */
  private sectorToBlock(sector: number): number {
    const { startSector, reference } = this.config;
    return Math.floor((sector - startSector + reference.startSector) / this.blockSectors);
  }

  /**
   * Returns the bad blocks from `first` to `last`, inclusive. Iterates over the list or the range,
   * whichever is smaller.
   */
  private findBadBlocks(first: number, last: number): number[] {
    if (last - first >= this.badBlocks.size) {
      return [...this.badBlocks.keys()].filter((block) => block >= first && block <= last);
    }
    const found: number[] = [];
    for (let block = first; block <= last; block += 1)
      if (this.badBlocks.has(block)) found.push(block);
    return found;
  }

  /** Removes a block that a write has repaired from the list, and logs the removal. */
  private clearOnWrite(block: number): void {
    this.badBlocks.delete(block);
    this.logInfo(`block ${block} removed from badblocklist by write`);
  }

  /**
   * Returns the function that runs the lowercase command `name` and returns the reply, or undefined
   * for an unknown command.
   */
  private findMessageHandler(name: string): ((args: readonly string[]) => string) | undefined {
    switch (name) {
      case 'addbadblock':
        return (args) => this.addBadBlock(args);
      case 'removebadblock':
        return (args) => this.removeBadBlock(this.parseBlockArg(name, args));
      case 'queryblock':
        return (args) => this.queryBlock(this.parseBlockArg(name, args));
      case 'countbadblocks':
        return (args) =>
          this.expectNoArgs(name, args, `countbadblocks: ${this.badBlocks.size} badblock(s) found`);
      case 'listbadblocks':
        return (args) =>
          this.expectNoArgs(name, args, [...this.badBlocks.keys()].sort(compareNumbers).join('\n'));
      case 'clearbadblocks':
        return (args) => this.clear(name, args);
      case 'enable':
      case 'disable':
        return (args) => this.setEnabled(name, args);
      case 'quiet':
        return (args) => this.toggleQuiet(name, args);
      default:
        return undefined;
    }
  }

  /**
   * Handles `addbadblock BLOCK [COUNT]`, where COUNT (0 to 255, default 0) is the number of writes
   * that fail before a write repairs the block. The reply is empty. Throws a TableError if the
   * block is already listed.
   */
  private addBadBlock([word, failsWord, ...more]: readonly string[]): string {
    const block = this.parseBlockArg('addbadblock', [word ?? '', ...more]);
    const fails = failsWord === undefined ? 0 : parseCount(failsWord, 'the write fail count');
    if (fails > MAX_WRITE_FAIL_COUNT) {
      throw new TableError(
        `the write fail count must be at most ${MAX_WRITE_FAIL_COUNT}, got ${fails}`,
      );
    }
    if (this.badBlocks.has(block)) throw new TableError(`block ${block} already in badblocklist`);
    this.badBlocks.set(block, fails);
    this.logInfo(`badblock added at block ${block} with write fail count ${fails}`);
    return '';
  }

  /**
   * Removes the block from the list. The reply is empty. Throws a TableError if the block is not
   * listed.
   */
  private removeBadBlock(block: number): string {
    if (!this.badBlocks.delete(block))
      throw new TableError(`block ${block} not found in badblocklist`);
    this.logInfo(`badblock removed at block ${block}`);
    return '';
  }

  private queryBlock(block: number): string {
    const found = this.badBlocks.has(block) ? 'found' : 'not found';
    return `dust_query_block: block ${block} ${found} in badblocklist`;
  }

  /**
   * Handles `clearbadblocks`: empties the list, and replies whether the list contained any blocks.
   */
  private clear(name: string, args: readonly string[]): string {
    const had = this.badBlocks.size > 0;
    this.expectNoArgs(name, args, '');
    this.badBlocks.clear();
    return `dust_clear_badblocks: ${had ? 'badblocks cleared' : 'no badblocks found'}`;
  }

  /**
   * Handles `enable` or `disable`, as given in `name`, which turn the failures on and off. The list
   * is kept.
   */
  private setEnabled(name: string, args: readonly string[]): string {
    this.expectNoArgs(name, args, '');
    this.enabled = name === 'enable';
    this.logInfo(`${this.enabled ? 'enabling' : 'disabling'} read failures on bad sectors`);
    return '';
  }

  /** Handles `quiet`, which turns this target's log messages off, or on again. */
  private toggleQuiet(name: string, args: readonly string[]): string {
    this.expectNoArgs(name, args, '');
    this.quiet = !this.quiet;
    return '';
  }

  /** Returns `answer`, or throws a TableError if the message `name` was given any arguments. */
  private expectNoArgs(name: string, args: readonly string[], answer: string): string {
    if (args.length > 0) throw new TableError(`${name} takes no arguments, got ${args.length}`);
    return answer;
  }

  /**
   * Parses the single argument of the message `name` as a block number, which must lie within the
   * target.
   */
  private parseBlockArg(name: string, [word, ...more]: readonly string[]): number {
    if (word === undefined || word === '' || more.length > 0) {
      throw new TableError(`${name} takes one block number`);
    }
    const block = parseSectors(word, 'the block number');
    const { startSector, sectors } = this.config;
    const first = this.sectorToBlock(startSector);
    const last = this.sectorToBlock(startSector + sectors - 1);
    if (block < first || block > last) {
      throw new TableError(`block ${block} is out of range (${first} to ${last})`);
    }
    return block;
  }

  /** Logs a message, unless `quiet` is in effect. */
  private logInfo(message: string): void {
    if (!this.quiet) this.log.info({ leg: this.config.reference.path }, `dust: ${message}`);
  }
}

const MESSAGES =
  'addbadblock, removebadblock, queryblock, countbadblocks, ' +
  'listbadblocks, clearbadblocks, enable, disable, quiet';

function compareNumbers(a: number, b: number): number {
  return a - b;
}
