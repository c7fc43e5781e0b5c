/*
 * Defines the characters that untrusted text must not carry into a terminal, a log or a mail
 * header, and makes them harmless. Text from a disk image or a remote server passes through one of
 * these functions where it is decoded, so the rest of the program can print that text as it is.
 */

/**
 * The C0 controls, DEL and the C1 controls (Unicode category Cc), the line and paragraph
 * separators, and the bidirectional controls, which change the order in which text is displayed.
 */
const CONTROL_CHARS = /[\p{Cc}\p{Zl}\p{Zp}\p{Bidi_Control}]/gu;

export function hasControlChars(text: string): boolean {
  return text.search(CONTROL_CHARS) >= 0;
}

export function replaceControlChars(text: string, replacement: string): string {
  return text.replace(CONTROL_CHARS, replacement);
}

/** Replaces each control character with a `\uXXXX` escape, so that a reader can still identify it. */
export function escapeControlChars(text: string): string {
  return text.replace(
    CONTROL_CHARS,
    (char) => `\\u${char.charCodeAt(0).toString(16).padStart(4, '0')}`,
  );
}
