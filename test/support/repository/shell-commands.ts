// Finds the programs that a shell script runs. This is a scanner for the repository's scripts, and no full parser.
import assert from 'node:assert/strict';

/** Words after which a command can follow. */
const PREFIX = /^(if|then|elif|else|while|until|do|!|\{|exec|\w+=.*)$/s;
/** A comment, a redirection, an operator, or a word without its command substitutions. */
const TOKEN =
  /#.*|\d?[<>]+&?\s*[^\s;|&)]+|;;|[;|&()\n]|(?:'[^']*'|"(?:\\.|[^"\\])*"|\\.|[^\s;|&()<>'"\\])+/g;

/** Returns the first word of each simple command without its quotes, unless it is a function of the script. */
export function listCommands(script: string): string[] {
  const functions = [...script.matchAll(/^\s*(\w+)\(\)/gm)].map(([, name]) => name);
  let text = script
    .replace(/^\s*#.*/gm, '')
    .replaceAll('\\\n', ' ')
    .replace(/\$\(\([^()]*(\([^()]*\)[^()]*)*\)\)/g, '0');
  // Each substitution becomes a line of its own, from the inside out.
  const substitution = /\$\(((?:'[^']*'|"(?:(?!\$\()[^"])*"|[^()'"])*)\)/;
  for (let found = substitution.exec(text); found !== null; found = substitution.exec(text))
    text = `${text.replace(substitution, () => '$x')}\n${found[1]}`;
  assert(!text.includes('$('), 'the script has a command substitution that is too complex');
  const commands: string[] = [];
  let position: 'command' | 'argument' | 'pattern' = 'command';
  for (const [token] of text.matchAll(TOKEN)) {
    if (/^(#|\d?[<>])/.test(token)) continue;
    if (position === 'pattern') position = token === ')' || token === 'esac' ? 'command' : position;
    else if (token === ';;' || (token === 'case' && position === 'command')) position = 'pattern';
    else if (/^[;|&()\n]$/.test(token)) position = 'command';
    else if (position === 'command' && !PREFIX.test(token)) {
      commands.push(token.replace(/["']/g, ''));
      position = 'argument';
    }
  }
  return commands.filter((name) => !functions.includes(name));
}
