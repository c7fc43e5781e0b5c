// Extracts shell commands from the Markdown documentation, so that tests can run the commands and
// compare the real output with the documented output.
//
// In a code block of type `console`, a command starts with `$ ` and continues on the next line
// after a backslash. The lines up to the next command are its expected output, in which "..."
// matches any text within a line.

export interface DocCommand {
  /** The position of the command as `FILE:LINE`, for failure messages. */
  readonly location: string;
  readonly text: string;
  readonly output: readonly string[];
}

/** Returns the commands of all `console` blocks of a page. `path` is only used for `location`. */
export function parseDocCommands(path: string, markdown: string): readonly DocCommand[] {
  const commands: { location: string; text: string; output: string[] }[] = [];
  let inBlock = false;
  for (const [i, line] of markdown.split('\n').entries()) {
    const last = commands.at(-1);
    if (line.startsWith('```')) inBlock = line === '```console';
    else if (!inBlock) continue;
    else if (line.startsWith('$ ')) {
      commands.push({ location: `${path}:${i + 1}`, text: line.slice(2), output: [] });
    } else if (last?.text.endsWith('\\') === true) last.text += `\n${line}`;
    else last?.output.push(line);
  }
  return commands;
}

export interface CodeBlock {
  /** The title of the second-level section that contains the block. */
  readonly title: string;
  readonly kind: string;
  readonly text: string;
}

/** Returns the fenced code blocks of a page, except for indented ones. */
export function listCodeBlocks(markdown: string): readonly CodeBlock[] {
  return markdown.split('\n## ').flatMap((section) => {
    const [title = ''] = section.split('\n');
    const blocks = [...section.matchAll(/^```(\w*)\n([^]*?)^```$/gm)];
    return blocks.map(([, kind = '', text = '']) => ({ title, kind, text }));
  });
}

/**
 * Returns a shell script made of the code blocks in the section `## title`. A block without a type,
 * or of type `sh`, is copied as commands. A TOML block becomes a command that appends its text to
 * /etc/dmiod/dmiod.toml. Other blocks are ignored.
 * @throws Error if there is no such section, or if it has no blocks.
 */
export function sectionToScript(markdown: string, title: string): string {
  const blocks = listCodeBlocks(markdown).filter((block) => block.title === title);
  if (blocks.length === 0) throw new Error(`the page has no code in a section "${title}"`);
  return blocks
    .map(({ kind, text }) => {
      if (kind === 'toml') return `cat >> /etc/dmiod/dmiod.toml <<'TOML'\n${text}TOML\n`;
      return kind === '' || kind === 'sh' ? text : '';
    })
    .join('');
}

/** The ASCII record separator, which marks the start of each command's output. */
const SEPARATOR = '\u001e';

/**
 * Returns a script that runs the commands in order and prints a line with SEPARATOR before each.
 * The script continues after a failed command and exits with 0.
 */
export function commandsToScript(commands: readonly DocCommand[]): string {
  return commands.map(({ text }) => `printf '${SEPARATOR}\\n'\n${text}\n`).join('') + 'true\n';
}

/** Splits the output of a script from `commandsToScript` into the output lines of each command. */
export function splitOutputs(actual: string): readonly (readonly string[])[] {
  const parts = actual.replaceAll('\r', '').split(`${SEPARATOR}\n`).slice(1);
  return parts.map((part) => part.split('\n').slice(0, -1));
}

/**
 * Returns null if `actual` matches the documented output line by line. Otherwise returns the
 * command's location, its text and its actual output, from which the page can be corrected.
 */
export function diffOutput(command: DocCommand, actual: readonly string[]): string | null {
  const { location, text, output } = command;
  const isMatch =
    output.length === actual.length && output.every((line, i) => matchesLine(line, actual[i]));
  return isMatch ? null : [`${location}: $ ${text}`, ...actual].join('\n');
}

/**
 * Returns whether the whole line `actual` matches `expected`, in which "..." stands for any text.
 */
function matchesLine(expected: string, actual = ''): boolean {
  const parts = expected.split('...').map((part) => part.replace(/[\\^$.*+?()[\]{}|]/g, '\\$&'));
  return new RegExp(`^${parts.join('.*')}$`).test(actual);
}
