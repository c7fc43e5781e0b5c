/*
 * Refuses data that a later version has written (docs/reference/compatibility.md). Such data must never
 * count as damaged or absent, because the remedy for both is to overwrite it.
 */
import { ControlError } from './error.ts';
import { VERSION } from './version.ts';

/**
 * Returns the refusal of an unknown format.
 * @param subject the leg, file or message
 * @param format what this version does not know, such as "superblock version 2"
 */
export function unknownFormatError(subject: string, format: string): ControlError {
  const finding = `${subject} has ${format}, which dmiod ${VERSION} does not support`;
  return new ControlError('unsupported', `${finding}. Use the version of dmiod that wrote it`);
}

export function isUnsupported(error: unknown): error is ControlError {
  return error instanceof ControlError && error.code === 'unsupported';
}

/**
 * Checks the number in the key `format` of a parsed JSON value, if there is one. Call this before
 * validating the other keys, which may differ in another format.
 * @throws ControlError with code `unsupported`
 */
export function checkFormat(subject: string, value: unknown, supported = 1): void {
  const format = (value as { format?: unknown } | null | undefined)?.format;
  if (typeof format === 'number' && format !== supported)
    throw unknownFormatError(subject, `format version ${format}`);
}
