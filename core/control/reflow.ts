// A helper for writing long help texts as multi-line template literals in the source code.

/**
 * Turns an indented template literal into help text with one line per paragraph, so that the text can be wrapped to
 * the width of the terminal or the manual page. An empty line separates paragraphs.
 */
export function reflow(text: string): string {
  return text
    .trim()
    .split(/\n\s*\n/)
    .map((paragraph) => paragraph.trim().replace(/\s*\n\s*/g, ' '))
    .join('\n\n');
}
