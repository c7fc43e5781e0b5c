/*
 * Parses and formats the table line of the `flakey` fault-injection target (target-flakey.ts). The
 * target alternates between an up interval, in which I/O works normally, and a down interval, in
 * which the configured features inject faults. The syntax follows the kernel's
 * Documentation/admin-guide/device-mapper/dm-flakey.rst.
 */

import { escapeWord, parseCount, parseSectors } from './args.ts';
import { TableError } from './target.ts';

/** The value that represents a probability of 100%. */
export const PROBABILITY_BASE = 1_000_000_000;
const FEATURES =
  'drop_writes, error_writes, error_reads, corrupt_bio_byte N r|w VALUE FLAGS, ' +
  'random_read_corrupt P, random_write_corrupt P';

/**
 * The arguments of `corrupt_bio_byte N r|w VALUE FLAGS`, which replaces byte N of each read or
 * write with VALUE.
 */
interface CorruptByte {
  /** The position of the byte within the bio, counted from 1. */
  readonly nth: number;
  readonly direction: 'r' | 'w';
  readonly value: number;
  /**
   * The kernel `bi_opf` bits that a bio must have. Bios in dmiod have none of these, so a nonzero
   * value disables the corruption.
   */
  readonly flags: number;
}

/** The parsed arguments of a flakey line. */
export interface FlakeyArgs {
  readonly path: string;
  readonly startSector: number;
  readonly upSeconds: number;
  readonly downSeconds: number;
  readonly errorReads: boolean;
  /** If true, writes in the down interval report success without reaching the device. */
  readonly dropWrites: boolean;
  readonly errorWrites: boolean;
  readonly corruptByte: CorruptByte | null;
  /**
   * The probability, out of PROBABILITY_BASE, that a read has one random byte corrupted. 0 disables
   * the feature.
   */
  readonly randomReadCorrupt: number;
  readonly randomWriteCorrupt: number;
}

/**
 * Parses `DEV OFFSET UP DOWN [#FEATURE_ARGS FEATURE_ARG...]`. UP and DOWN are in seconds, and must
 * not both be 0. If no feature is active, the result has `errorReads` and `errorWrites` set.
 *
 * @throws TableError if an argument is missing or invalid, or if two features conflict.
 */
export function parseFlakey(words: readonly string[]): FlakeyArgs {
  const [path, offset, up, down, countWord, ...features] = words;
  if (path === undefined || offset === undefined || up === undefined || down === undefined) {
    throw new TableError(
      'flakey takes at least 4 arguments (DEV OFFSET UP DOWN ' +
        `[#FEATURE_ARGS FEATURE_ARG...]), got ${words.length}`,
    );
  }
  const startSector = parseSectors(offset, `the offset on ${path}`);
  const upSeconds = parseCount(up, 'the up interval in seconds');
  const downSeconds = parseCount(down, 'the down interval in seconds');
  if (upSeconds + downSeconds === 0) {
    throw new TableError('the up and down intervals must not both be 0');
  }
  const count =
    countWord === undefined ? 0 : parseCount(countWord, 'the number of feature arguments');
  if (count !== features.length) {
    throw new TableError(
      `the number of feature arguments is ${count}, but ${features.length} arguments follow`,
    );
  }
  return applyDefaultFeatures({
    path,
    startSector,
    upSeconds,
    downSeconds,
    ...parseFeatures(features),
  });
}

/**
 * Formats the arguments for a table line, with the features in the order that the kernel prints.
 */
export function formatFlakey(args: FlakeyArgs): string {
  const { corruptByte } = args;
  const features = [
    ...(args.errorReads ? ['error_reads'] : []),
    ...(args.dropWrites ? ['drop_writes'] : []),
    ...(args.errorWrites ? ['error_writes'] : []),
    ...(corruptByte === null
      ? []
      : [
          'corrupt_bio_byte',
          corruptByte.nth,
          corruptByte.direction,
          corruptByte.value,
          corruptByte.flags,
        ]),
    ...(args.randomReadCorrupt > 0 ? ['random_read_corrupt', args.randomReadCorrupt] : []),
    ...(args.randomWriteCorrupt > 0 ? ['random_write_corrupt', args.randomWriteCorrupt] : []),
  ];
  const { startSector, upSeconds, downSeconds } = args;
  const head = [escapeWord(args.path), startSector, upSeconds, downSeconds];
  return [...head, features.length, ...features].join(' ');
}

type Features = Pick<
  FlakeyArgs,
  | 'errorReads'
  | 'dropWrites'
  | 'errorWrites'
  | 'corruptByte'
  | 'randomReadCorrupt'
  | 'randomWriteCorrupt'
>;

/**
 * Applies the default: if no feature is active, all reads and writes fail during the down interval.
 */
function applyDefaultFeatures(args: FlakeyArgs): FlakeyArgs {
  const { errorReads, dropWrites, errorWrites, corruptByte } = args;
  const isRandom = args.randomReadCorrupt > 0 || args.randomWriteCorrupt > 0;
  if (errorReads || dropWrites || errorWrites || corruptByte !== null || isRandom) return args;
  return { ...args, errorReads: true, errorWrites: true };
}

/**
 * Parses the words after #FEATURE_ARGS.
 *
 * @throws TableError if a feature is unknown, repeated, has invalid arguments or conflicts with
 *   another.
 */
function parseFeatures(words: readonly string[]): Features {
  const rest = [...words];
  const seen = new Set<string>();
  let corruptByte: CorruptByte | null = null;
  const random = { random_read_corrupt: 0, random_write_corrupt: 0 };
  for (let name = rest.shift(); name !== undefined; name = rest.shift()) {
    if (seen.has(name)) throw new TableError(`the flakey feature ${name} is given twice`);
    seen.add(name);
    switch (name) {
      case 'error_reads':
      case 'drop_writes':
      case 'error_writes':
        break;
      case 'corrupt_bio_byte':
        corruptByte = parseCorruptByte(rest.splice(0, 4));
        break;
      case 'random_read_corrupt':
      case 'random_write_corrupt':
        random[name] = parseProbability(name, rest.shift());
        break;
      default:
        throw new TableError(`unknown flakey feature ${JSON.stringify(name)} (known: ${FEATURES})`);
    }
  }
  checkFeatureConflicts(seen, corruptByte);
  return {
    errorReads: seen.has('error_reads'),
    dropWrites: seen.has('drop_writes'),
    errorWrites: seen.has('error_writes'),
    corruptByte,
    randomReadCorrupt: random.random_read_corrupt,
    randomWriteCorrupt: random.random_write_corrupt,
  };
}

/**
 * Throws a TableError if more than one of these is requested: `drop_writes`, `error_writes`, and
 * corruption of writes. They are mutually exclusive ways to treat a write. Read features are not
 * checked.
 */
function checkFeatureConflicts(seen: ReadonlySet<string>, corruptByte: CorruptByte | null): void {
  const writeFeatures = ['drop_writes', 'error_writes'].filter((name) => seen.has(name));
  if (writeFeatures.length > 1)
    throw new TableError('drop_writes and error_writes are mutually exclusive');
  if (writeFeatures[0] === undefined) return;
  if (corruptByte?.direction === 'w') {
    throw new TableError(
      `${writeFeatures[0]} and corrupt_bio_byte for writes are mutually exclusive`,
    );
  }
  if (seen.has('random_write_corrupt')) {
    throw new TableError(`${writeFeatures[0]} and random_write_corrupt are mutually exclusive`);
  }
}

/** Parses `N r|w VALUE FLAGS`. Throws a TableError unless N is at least 1 and VALUE at most 255. */
function parseCorruptByte(words: readonly string[]): CorruptByte {
  const [nthWord, direction, valueWord, flagsWord] = words;
  if (flagsWord === undefined || nthWord === undefined || valueWord === undefined) {
    throw new TableError(
      `corrupt_bio_byte takes 4 arguments (N r|w VALUE FLAGS), got ${words.length}`,
    );
  }
  const nth = parseCount(nthWord, 'the byte number of corrupt_bio_byte');
  if (nth === 0) throw new TableError('the byte number of corrupt_bio_byte must be at least 1');
  if (direction !== 'r' && direction !== 'w') {
    throw new TableError(
      `the direction of corrupt_bio_byte must be r or w, got ${JSON.stringify(direction)}`,
    );
  }
  const value = parseCount(valueWord, 'the value of corrupt_bio_byte');
  if (value > 255)
    throw new TableError(`the value of corrupt_bio_byte must be at most 255, got ${value}`);
  const flags = parseSectors(flagsWord, 'the flags of corrupt_bio_byte');
  return { nth, direction, value, flags };
}

/**
 * Parses the argument of the feature `name` as an integer from 0 to PROBABILITY_BASE, or throws a
 * TableError.
 */
function parseProbability(name: string, word: string | undefined): number {
  if (word === undefined) throw new TableError(`${name} takes a probability`);
  const billionths = /^\d{1,10}$/.test(word) ? Number(word) : NaN;
  if (!(billionths <= PROBABILITY_BASE)) {
    throw new TableError(
      `${name} must be from 0 to ${PROBABILITY_BASE}, got ${JSON.stringify(word)}`,
    );
  }
  return billionths;
}
