/*
 * Finds the commands in a message, so that the output keeps them fit for pasting. A message is one line, and
 * marks a command in one of two ways: the next step follows a phrase such as "run:" and ends its sentence, and
 * a command that is only mentioned stands in double quotes. This affects only the layout.
 */
import { escapeControlChars } from '../../core/base/control-chars.ts';

const INTRODUCTION =
  /(?<=(?:\b[Rr]un(?: t?here| on \S+| on the [a-z ]+| against the \w+)?|\bwith|Did you mean|Example):) /;
/** Reads whole shell words up to the end of the sentence. "LEG..." does not end one. */
const NEXT_STEP = /(?:'[^']*'|\\.|.)+?(?=$|(?<![A-Z]\.\.)\. |, |; (?![a-z]+ctl |dmio )|\))/;
const MENTION = /"[a-z]+ [^"]*"/;

const STEP = new RegExp(`${INTRODUCTION.source}(${NEXT_STEP.source})(?:[.,;] )?`);
const COMMAND = new RegExp(`${MENTION.source}|(?<=${INTRODUCTION.source})${NEXT_STEP.source}`, 'g');

/** Returns the lines of a message, with each next step on a line of its own, as in `dmio status`. */
export function formatMessage(message: string): string[] {
  const [first = '', ...rest] = escapeControlChars(message).split(STEP);
  return [
    first,
    ...rest.flatMap((part, i) => (part === '' ? [] : (i % 2 === 0 ? '    ' : '  ') + part)),
  ];
}

export const SPACE_IN_COMMAND = '\0';

/** Returns the lines into which `wrap` breaks the text, in which the commands have SPACE_IN_COMMAND for a space. */
export function keepCommandsWhole(text: string, wrap: (text: string) => string[]): string[] {
  const hidden = text.replace(COMMAND, (command) => command.replaceAll(' ', SPACE_IN_COMMAND));
  return wrap(hidden).map((line) => line.replaceAll(SPACE_IN_COMMAND, ' '));
}
