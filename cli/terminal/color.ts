/*
 * Adds terminal colors to the output of `dmio`. A `Line` (cli/format/text.ts) is either a plain
 * string, or a text with one marked range and a color for that range.
 */

import { styleText } from 'node:util';
import type { Line } from '../format/text.ts';

/**
 * Returns the lines as strings, with their marked ranges colored if standard output supports color
 * and NO_COLOR is not set. This function does not search the text for words such as "failed", so a
 * path that contains such a word is not colored.
 */
export function colorize(lines: readonly Line[]): readonly string[] {
  return lines.map((line) => {
    if (typeof line === 'string') return line;
    const { text, start, end, color } = line;
    const word = styleText(color, text.slice(start, end), { stream: process.stdout });
    return text.slice(0, start) + word + text.slice(end);
  });
}
