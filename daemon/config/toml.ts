import { getStaticTOMLValue, ParseError, parseTOML } from 'toml-eslint-parser';
import type { AST } from 'toml-eslint-parser';

/** A TOML text: its values, and where each of them stands. */
export interface TomlDocument {
  readonly value: unknown;
  /** The line (from 1) of the key or element a path names, or of its nearest ancestor. */
  findLine(path: readonly PropertyKey[]): number;
}

/** Text that is no TOML 1.0. */
export class TomlError extends Error {
  override readonly name = 'TomlError';
  readonly line: number;
  /** The text with quotes around the value that lacks them, if that is what is wrong. */
  readonly quotedText: string | undefined;

  constructor(line: number, message: string, quotedText?: string) {
    super(message);
    this.line = line;
    this.quotedText = quotedText;
  }
}

/** @throws TomlError with the line */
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
  const lines = text.split('\n');
  const unquoted = /^(\s*([\w.-]+)\s*=)\s*([^\s"'[{#][^"'#]*?)?\s*(#.*)?$/.exec(
    lines[line - 1] ?? '',
  );
  const [, start = '', key = '', value = ''] = unquoted ?? [];
  if (unquoted === null || isToml(`x = ${value}`)) return new TomlError(line, reason);
  const detail = value === '' ? 'the value is missing' : `a string must be quoted: "${value}"`;
  const quotedText = lines.with(line - 1, `${start} "${value}"`).join('\n');
  return new TomlError(line, `key "${key}": ${detail}`, quotedText);
}

/** What a line lacks is only noticed at the beginning of the next. */
function findErrorLine(text: string, { lineNumber, column, index }: ParseError): number {
  const before = text.slice(0, index);
  if (column > 0 || isToml(before)) return lineNumber;
  return before.split('\n').findLastIndex((line) => !/^\s*(#|$)/.test(line)) + 1;
}

function isToml(text: string): boolean {
  try {
    parseTOML(text, { tomlVersion: '1.0' });
    return true;
  } catch {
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

/** `a.b.c = 1` is the place of `a`, of `a.b` and of `a.b.c`, unless an earlier line was. */
function indexKeys(lines: Map<string, number>, base: Path, keys: Path, line: number): void {
  // An object cannot hold it: the line would be passed over in silence.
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
