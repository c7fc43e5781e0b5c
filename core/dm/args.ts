// Tokenizing and number parsing for device-mapper table lines, in the syntax of dmsetup(8).

import { MAX_SECTORS } from '../base/units.ts';
import { TableError } from './target.ts';

/**
 * Splits a table line at whitespace. A backslash makes the next character part of the word, even if
 * that character is whitespace.
 *
 * @throws TableError if the line ends with an unescaped backslash.
 */
export function splitWords(line: string): string[] {
  const words: string[] = [];
  let word: string | undefined;
  for (let i = 0; i < line.length; i += 1) {
    const character = line.charAt(i);
    if (character === '\\') {
      i += 1;
      if (i === line.length)
        throw new TableError('the line ends with a backslash that escapes nothing');
      word = (word ?? '') + line.charAt(i);
    } else if (/\s/.test(character)) {
      if (word !== undefined) words.push(word);
      word = undefined;
    } else {
      word = (word ?? '') + character;
    }
  }
  if (word !== undefined) words.push(word);
  return words;
}

/**
 * Escapes whitespace and backslashes, so that `splitWords` reads the result as one word. Use this
 * for every path that goes into a table line.
 *
 * @throws TableError if the word is empty or contains a line break, because a table line can
 *   represent neither.
 */
export function escapeWord(word: string): string {
  if (word === '') throw new TableError('a device path is empty');
  if (/[\n\r]/.test(word)) {
    throw new TableError(
      `the path ${JSON.stringify(word)} contains a line break, which a table line cannot represent`,
    );
  }
  return word.replace(/[\\\s]/g, '\\$&');
}

/**
 * Parses an unsigned decimal number of sectors. `what` names the value in error messages.
 *
 * @throws TableError if the word contains anything but digits, or if the value exceeds MAX_SECTORS.
 */
export function parseSectors(word: string, what: string): number {
  if (!/^\d+$/.test(word)) {
    throw new TableError(`${what} must be a whole number of sectors, got ${JSON.stringify(word)}`);
  }
  const sectors = Number(word);
  if (sectors > MAX_SECTORS) {
    throw new TableError(`${what} must be at most ${MAX_SECTORS}, got ${word}`);
  }
  return sectors;
}

/**
 * Parses an unsigned decimal number of at most nine digits, such as a number of legs. `what` names
 * the value in error messages.
 *
 * @throws TableError if the word is not such a number.
 */
export function parseCount(word: string, what: string): number {
  if (!/^\d{1,9}$/.test(word)) {
    throw new TableError(`${what} must be a whole number, got ${JSON.stringify(word)}`);
  }
  return Number(word);
}
