/**
 * Shell completion for `dmio`. Each shell's script runs the hidden command `dmio complete --
 * WORDS...` with the words typed so far. That command prints one candidate per line: the word, a
 * tab, and a description. The candidates come from the command definitions, so the scripts need no
 * list of commands.
 */
import type { Command, Option } from 'commander';

export const SHELLS = ['bash', 'zsh', 'fish'] as const;
export type Shell = (typeof SHELLS)[number];

export const SCRIPTS: Readonly<Record<Shell, string>> = {
  bash: `# bash completion for dmio
_dmio() {
  local words=() word previous='' current kept
  # bash splits words at @, : and =, which occur in snapshot names, URIs and options. Join the pieces again.
  for word in "\${COMP_WORDS[@]:0:COMP_CWORD+1}"; do
    if [[ $word =~ ^[@:=]+$ || $previous =~ ^[@:=]+$ ]]; then words[-1]+=$word; else words+=("$word"); fi
    previous=$word
  done
  current=\${words[-1]}
  # A candidate replaces only $2, the end of the current word.
  kept=\${current%"\${2-$current}"}
  COMPREPLY=()
  while IFS=$'\\t' read -r word _; do
    # Unlike zsh and fish, bash inserts a candidate as it is, so a device name must be quoted here.
    printf -v word %q "$word"
    if [[ $word == "$current"* ]]; then COMPREPLY+=("\${word#"$kept"}"); fi
  done < <(dmio complete -- "\${words[@]:1:\${#words[@]}-2}" 2>/dev/null)
}
complete -o default -F _dmio dmio
`,
  zsh: `#compdef dmio
_dmio() {
  local -a found
  found=(\${(f)"$(dmio complete -- "\${(@)words[2,CURRENT-1]}" 2>/dev/null | cut -f 1)"})
  compadd -a found || _files
}
_dmio "$@"
`,
  fish: `# fish completion for dmio
complete -c dmio -n '__fish_use_subcommand' -f
complete -c dmio -a '(dmio complete -- (commandline -opc)[2..] 2>/dev/null)'
`,
};

/** A word that can be typed next, with its description. */
export type Candidate = readonly [word: string, about: string];

/** A kind of object whose names only the daemon knows. */
export type ObjectKind = 'device' | 'leg' | 'snapshot';

interface Completions {
  /** The subcommands and options. */
  readonly words: readonly Candidate[];
  /** The kinds of existing objects that the next word can name. */
  readonly kinds: readonly ObjectKind[];
  /** The command's first argument, if it has been typed. Legs belong to the device of that name. */
  readonly device: string | undefined;
}

/** What the placeholders in the usage of the commands stand for. */
const PLACEHOLDERS: Readonly<Record<ObjectKind, RegExp>> = {
  device: /\bNAME\b(?!@)/,
  leg: /\b(LEG|OLD)\b/,
  snapshot: /\bNAME@/,
};

/** The commands that take the name of an object which does not exist yet. */
const NEW_OBJECTS: Readonly<Record<string, ObjectKind>> = {
  create: 'device',
  'leg add': 'leg',
  'snapshot create': 'snapshot',
};

/**
 * Returns what can follow the words in `typed`. The shell, not this function, matches the candidates
 * against the word being completed.
 */
export function findCompletions(program: Command, typed: readonly string[]): Completions {
  const { command, path, operands, openOption } = parseTyped(program, typed);
  const last = command.registeredArguments.at(-1);
  const argument =
    command.registeredArguments[operands.length] ?? (last?.variadic === true ? last : undefined);
  const placeholder = openOption?.flags ?? argument?.name() ?? '';
  const kinds = (Object.keys(PLACEHOLDERS) as ObjectKind[]).filter(
    (kind) => PLACEHOLDERS[kind].test(placeholder) && kind !== NEW_OBJECTS[path.join(' ')],
  );
  return { words: openOption === undefined ? listWords(command) : [], kinds, device: operands[0] };
}

/**
 * Splits an incomplete command line, which commander's parser would reject. `openOption` is the
 * option whose value comes next.
 */
function parseTyped(program: Command, typed: readonly string[]) {
  let command = program;
  let openOption: Option | undefined;
  const path: string[] = [];
  const operands: string[] = [];
  for (const word of typed) {
    const subcommand = command.commands.find((one) => one.name() === word);
    if (openOption !== undefined) {
      openOption = undefined;
    } else if (word.startsWith('-')) {
      openOption = listOptions(command).find(
        ({ long, short, required }) => required && (word === long || word === short),
      );
    } else if (subcommand !== undefined) {
      command = subcommand;
      path.push(word);
    } else {
      operands.push(word);
    }
  }
  return { command, path, operands, openOption };
}

function listOptions(command: Command): readonly Option[] {
  const help = command.createHelp();
  return [...help.visibleOptions(command), ...help.visibleGlobalOptions(command)];
}

function listWords(command: Command): readonly Candidate[] {
  const help = command.createHelp();
  const subcommands = help.visibleCommands(command).filter((one) => one.name() !== 'help');
  return [
    ...subcommands.map((one): Candidate => [one.name(), help.subcommandDescription(one)]),
    ...listOptions(command).map((one): Candidate => [one.long ?? one.short ?? '', one.description]),
  ];
}
