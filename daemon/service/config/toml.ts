/*
 * Parses TOML and records the line of every key, so that errors in the config file can name a line.
 * Also improves the parser's messages for common mistakes, such as a string without quotes.
 */

import { getStaticTOMLValue, ParseError, parseTOML } from 'toml-eslint-parser';
import type { AST } from 'toml-eslint-parser';

export interface TomlDocument {
  readonly value: unknown;
  /**
   * Returns the 1-based line of the key or array element at `path`. If that is absent, returns the
   * line of its nearest ancestor, or 1.
   */
  findLine(path: readonly PropertyKey[]): number;
}

/** An error in a TOML 1.0 text, with its 1-based line. */
export class TomlError extends Error {
  override readonly name = 'TomlError';
  readonly line: number;
  /**
   * If the error is an unquoted or missing value, the whole document with quotes added to that
   * value. The caller can use this text to check whether the value would then be valid.
   */
  readonly quotedText: string | undefined;

  constructor(line: number, message: string, quotedText?: string) {
    super(message);
    this.line = line;
    this.quotedText = quotedText;
  }
}

/**
 * Parses a TOML 1.0 document.
 * @throws TomlError if the syntax is invalid or a key is named `__proto__`.
 */
export function parseTomlText(text: string): TomlDocument {
  let program: AST.TOMLProgram;
  try {
    program = parseTOML(text, { tomlVersion: '1.0' });
  } catch (error) {
    if (!(error instanceof ParseError)) throw error;
    throw createSyntaxError(
      text,
      findErrorLine(text, error),
      `invalid TOML: ${lowerFirst(error.message)}`,
    );
  }
  const lines = new Map<string, number>();
  for (const node of program.body[0].body) {
    if (node.type === 'TOMLTable') {
      indexKeys(lines, [], node.resolvedKey, node.loc.start.line);
      for (const entry of node.body) indexEntry(lines, node.resolvedKey, entry);
    } else {
      indexEntry(lines, [], node);
    }
  }
  return { value: getStaticTOMLValue(program), findLine: (path) => findNearestLine(lines, path) };
}

function createSyntaxError(text: string, line: number, reason: string): TomlError {
  const lines = text.split(/\r?\n/);
  const unquoted = /^(\s*([\w.-]+)\s*=)\s*([^\s"'[{#][^"'#]*?)?\s*(#.*)?$/.exec(
    lines[line - 1] ?? '',
  );
  const [, start = '', key = '', value = ''] = unquoted ?? [];
  if (unquoted === null || isToml(`x = ${value}`)) return new TomlError(line, reason);
  const detail = value === '' ? 'the value is missing' : `a string must be quoted: "${value}"`;
  const quotedText = lines.with(line - 1, `${start} "${value}"`).join('\n');
  return new TomlError(line, `key "${key}": ${detail}`, quotedText);
}

/**
 * Returns the line to blame for a parse error. The parser notices an incomplete line only at the
 * start of a later line. In that case the result is the last preceding line that is neither blank
 * nor a comment.
 */
function findErrorLine(text: string, { lineNumber, column, index }: ParseError): number {
  const before = text.slice(0, index);
  if (column > 0 || isToml(before)) return lineNumber;
  return before.split('\n').findLastIndex((line) => !/^\s*(#|$)/.test(line)) + 1;
}

function isToml(text: string): boolean {
  try {
    parseTOML(text, { tomlVersion: '1.0' });
    return true;
  } catch (error) {
    if (!(error instanceof ParseError)) throw error;
    return false;
  }
}

type Path = readonly (string | number)[];

function indexEntry(lines: Map<string, number>, base: Path, entry: AST.TOMLKeyValue): void {
  const keys = entry.key.keys.map((key) => (key.type === 'TOMLBare' ? key.name : key.value));
  indexKeys(lines, base, keys, entry.loc.start.line);
  indexValue(lines, [...base, ...keys], entry.value);
}

function indexValue(lines: Map<string, number>, path: Path, value: AST.TOMLContentNode): void {
  if (value.type === 'TOMLInlineTable') {
    for (const entry of value.body) indexEntry(lines, path, entry);
  } else if (value.type === 'TOMLArray') {
    value.elements.forEach((element, i) => {
      indexKeys(lines, path, [i], element.loc.start.line);
      indexValue(lines, [...path, i], element);
    });
  }
}

function indexKeys(lines: Map<string, number>, base: Path, keys: Path, line: number): void {
  // Reject the key `__proto__`, because it cannot be stored in an ordinary object and the line
  // would be silently ignored.
  if (keys.includes('__proto__')) throw new TomlError(line, 'key "__proto__": not allowed');
  keys.forEach((_, i) => {
    const id = pathToKey([...base, ...keys.slice(0, i + 1)]);
    if (!lines.has(id)) lines.set(id, line);
  });
}

function findNearestLine(lines: ReadonlyMap<string, number>, path: readonly PropertyKey[]): number {
  for (let length = path.length; length > 0; length -= 1) {
    const line = lines.get(pathToKey(path.slice(0, length)));
    if (line !== undefined) return line;
  }
  return 1;
}

function pathToKey(path: readonly PropertyKey[]): string {
  return JSON.stringify(path.map(String));
}

function lowerFirst(text: string): string {
  return text.charAt(0).toLowerCase() + text.slice(1);
}
