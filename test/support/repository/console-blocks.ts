// The commands of a page of the documentation, and what it says they print: blocks that begin with ```console.
// `$ COMMAND`, with its further lines if it ends in a backslash, then its output. "..." there stands for anything.

export interface DocCommand {
  /** `FILE:LINE`, for who has to mend it. */
  readonly location: string;
  readonly text: string;
  readonly output: readonly string[];
}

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

/** The blocks of a section that show no output, as a script: commands are run, TOML goes into the configuration. */
export function sectionToScript(markdown: string, title: string): string {
  const section = markdown.split('\n## ').find((candidate) => candidate.startsWith(`${title}\n`));
  if (section === undefined) throw new Error(`the page has no section "${title}"`);
  const blocks = [...section.matchAll(/^```(\w*)\n([^]*?)^```$/gm)];
  return blocks
    .map(([, kind, text = '']) => {
      if (kind === 'toml') return `cat >> /etc/dmiod/dmiod.toml <<'TOML'\n${text}TOML\n`;
      return kind === '' ? text : '';
    })
    .join('');
}

const SEPARATOR = '\u001e';

/** One bash script that runs them all, one after the other, and ends with 0. */
export function commandsToScript(commands: readonly DocCommand[]): string {
  return commands.map(({ text }) => `printf '${SEPARATOR}\\n'\n${text}\n`).join('') + 'true\n';
}

/** What each command of the script has printed, in lines. */
export function splitOutputs(actual: string): readonly (readonly string[])[] {
  const parts = actual.replaceAll('\r', '').split(`${SEPARATOR}\n`).slice(1);
  return parts.map((part) => part.split('\n').slice(0, -1));
}

/** Null: it printed what is shown. Else what was printed, so that the page can be mended. */
export function diffOutput(command: DocCommand, actual: readonly string[]): string | null {
  const { location, text, output } = command;
  const isMatch =
    output.length === actual.length && output.every((line, i) => matchesLine(line, actual[i]));
  return isMatch ? null : [`${location}: $ ${text}`, ...actual].join('\n');
}

function matchesLine(expected: string, actual = ''): boolean {
  const parts = expected.split('...').map((part) => part.replace(/[\\^$.*+?()[\]{}|]/g, '\\$&'));
  return new RegExp(`^${parts.join('.*')}$`).test(actual);
}
