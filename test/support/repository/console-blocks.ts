// The commands of a page of the documentation, and what it says they print: blocks that begin with ```console.
// `$ COMMAND`, with its further lines if it ends in a backslash, then its output. "..." there stands for anything.

export interface ShownCommand {
  /** `FILE:LINE`, for who has to mend it. */
  readonly at: string;
  readonly text: string;
  readonly output: readonly string[];
}

export function shownCommands(path: string, page: string): readonly ShownCommand[] {
  const found: { at: string; text: string; output: string[] }[] = [];
  let inBlock = false;
  for (const [i, line] of page.split('\n').entries()) {
    const last = found.at(-1);
    if (line.startsWith('```')) inBlock = line === '```console';
    else if (!inBlock) continue;
    else if (line.startsWith('$ ')) {
      found.push({ at: `${path}:${i + 1}`, text: line.slice(2), output: [] });
    } else if (last?.text.endsWith('\\') === true) last.text += `\n${line}`;
    else last?.output.push(line);
  }
  return found;
}

/** The blocks of a section that show no output, as a script: commands are run, TOML goes into the configuration. */
export function scriptOfSection(page: string, title: string): string {
  const section = page.split('\n## ').find((one) => one.startsWith(`${title}\n`));
  if (section === undefined) throw new Error(`the page has no section "${title}"`);
  const blocks = [...section.matchAll(/^```(\w*)\n([^]*?)^```$/gm)];
  return blocks
    .map(([, kind, text = '']) => {
      if (kind === 'toml') return `cat >> /etc/dmiod/dmiod.toml <<'TOML'\n${text}TOML\n`;
      return kind === '' ? text : '';
    })
    .join('');
}

const MARK = '\u001e';

/** One bash script that runs them all, one after the other, and ends with 0. */
export function scriptOf(commands: readonly ShownCommand[]): string {
  return commands.map(({ text }) => `printf '${MARK}\\n'\n${text}\n`).join('') + 'true\n';
}

/** What each command of the script has printed, in lines. */
export function outputsOf(printed: string): readonly (readonly string[])[] {
  const parts = printed.replaceAll('\r', '').split(`${MARK}\n`).slice(1);
  return parts.map((part) => part.split('\n').slice(0, -1));
}

/** Null: it printed what is shown. Else what was printed, so that the page can be mended. */
export function difference(command: ShownCommand, printed: readonly string[]): string | null {
  const { at, text, output } = command;
  const isAlike =
    output.length === printed.length && output.every((line, i) => fits(line, printed[i]));
  return isAlike ? null : [`${at}: $ ${text}`, ...printed].join('\n');
}

function fits(shown: string, printed = ''): boolean {
  const parts = shown.split('...').map((part) => part.replace(/[\\^$.*+?()[\]{}|]/g, '\\$&'));
  return new RegExp(`^${parts.join('.*')}$`).test(printed);
}
