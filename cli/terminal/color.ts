/**
 * Colors states on terminals that support it, and respects NO_COLOR. The code that formats a line marks the state in
 * it, so colors do not depend on wording, and a path that contains "failed" is not colored.
 */
import { styleText } from 'node:util';
import type { Line } from '../format/text.ts';

export function colorize(lines: readonly Line[]): readonly string[] {
  return lines.map((line) => {
    if (typeof line === 'string') return line;
    const { text, start, end, color } = line;
    const word = styleText(color, text.slice(start, end), { stream: process.stdout });
    return text.slice(0, start) + word + text.slice(end);
  });
}
