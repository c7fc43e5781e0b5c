/**
 * Shell completion for `dmio`. Each shell's script runs the hidden command `dmio complete --
 * WORDS...` with the words typed so far. That command prints one candidate per line: the word, a
 * tab, and a description. The candidates come from the command definitions, so the scripts need no
 * list of commands.
 */
import type { Command } from 'commander';

export const SHELLS = ['bash', 'zsh', 'fish'] as const;
export type Shell = (typeof SHELLS)[number];

export const SCRIPTS: Readonly<Record<Shell, string>> = {
  bash: `# bash completion for dmio
_dmio() {
  local word quoted
  COMPREPLY=()
  while IFS=$'\\t' read -r word _; do
    # Unlike zsh and fish, bash inserts a candidate as it is, so a device name must be quoted here.
    printf -v quoted %q "$word"
    if [[ $quoted == "\${COMP_WORDS[COMP_CWORD]}"* ]]; then COMPREPLY+=("$quoted"); fi
  done < <(dmio complete -- "\${COMP_WORDS[@]:1:COMP_CWORD-1}" 2>/dev/null)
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

interface Completions {
  /** The subcommands and options, each with a description. */
  readonly words: readonly (readonly [word: string, about: string])[];
  /**
   * True if the command's first argument names an existing device, so that the caller should also
   * offer device names.
   */
  readonly takesDevice: boolean;
}

/**
 * Finds the deepest subcommand that the words in `typed` name, and returns all subcommands and
 * options that can follow that subcommand. Other typed words are ignored. The shell, not this
 * function, matches the candidates against the word being completed.
 */
export function findCompletions(program: Command, typed: readonly string[]): Completions {
  let command = program;
  for (const word of typed) {
    command = command.commands.find((subcommand) => subcommand.name() === word) ?? command;
  }
  const help = command.createHelp();
  const subcommands = help
    .visibleCommands(command)
    .filter((subcommand) => subcommand.name() !== 'help');
  const options = [...help.visibleOptions(command), ...help.visibleGlobalOptions(command)];
  const [first] = command.registeredArguments;
  return {
    words: [
      ...subcommands.map(
        (subcommand) => [subcommand.name(), help.subcommandDescription(subcommand)] as const,
      ),
      ...options.map(({ long, short, description }) => [long ?? short ?? '', description] as const),
    ],
    takesDevice: first?.name().split('|').includes('NAME') === true && command.name() !== 'create',
  };
}
