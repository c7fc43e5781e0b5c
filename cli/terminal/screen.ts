/**
 * Terminal drawing for `dmio`: a full-screen display (`Screen`) and a single progress line
 * (`ProgressLine`). Both restore the terminal when they are closed, when the process exits, and on
 * SIGINT, SIGTERM or SIGHUP.
 *
 * A `Line` (cli/format/text.ts) is a line of text in which one range can be marked for coloring.
 */
import type { WriteStream } from 'node:tty';
import { ControlError, escapeControlChars } from '../../core/control/error.ts';
import { colorize } from './color.ts';
import {
  plainText,
  withText,
  type Line,
  clipToSize,
  wrapLine,
  type TerminalSize,
} from '../format/text.ts';

const ESC = '\u001b[';
/**
 * Switches to the alternate screen, hides the cursor and disables line wrapping. Wrapping is
 * disabled because this module counts a double-width character as one column. A line can therefore
 * be wider than computed, and the terminal must cut that line off instead of wrapping it.
 */
const ENTER_ALT_SCREEN = `${ESC}?1049h${ESC}?25l${ESC}?7l`;
const LEAVE_ALT_SCREEN = `${ESC}?7h${ESC}?25h${ESC}?1049l`;
const CLEAR_LINE = `${ESC}K`;
/**
 * Moves the cursor to the top left. Each frame overwrites the previous one without clearing the
 * screen first, which avoids flicker.
 */
const HOME = `${ESC}H`;
const CLEAR_BELOW = `${ESC}J`;

export function isTerminal(stream: { readonly isTTY: boolean }): boolean {
  return stream.isTTY && process.env['TERM'] !== 'dumb';
}

/**
 * Returns the characters for a sparkline (a one-line graph), from lowest to highest. The Linux
 * console and locales without UTF-8 get ASCII characters, because they cannot show the Unicode
 * block elements.
 */
export function pickSparklineRamp(environment: NodeJS.ProcessEnv): string {
  const { LC_ALL, LC_CTYPE, LANG, TERM } = environment;
  const locale = LC_ALL ?? LC_CTYPE ?? LANG ?? '';
  return /utf-?8/i.test(locale) && TERM !== 'linux' ? ' ▁▂▃▄▅▆▇█' : ' .:-=+*#@';
}

export function getTerminalSize({ rows, columns }: TerminalSize): TerminalSize {
  return { rows: rows > 0 ? rows : 24, columns: columns > 0 ? columns : 80 };
}

/**
 * The names of special keys, by their input sequence. Backspace (0x7f) acts as Escape, and Ctrl-C
 * and Ctrl-Z are named after their signals.
 */
const KEY_NAMES: Readonly<Record<string, string>> = {
  '\r': 'enter',
  '\n': 'enter',
  '\u007f': 'escape',
  '\u001b': 'escape',
  '\u001b[A': 'up',
  '\u001bOA': 'up',
  '\u001b[B': 'down',
  '\u001bOB': 'down',
  '\u0003': 'SIGINT',
  '\u001a': 'SIGTSTP',
};

export function parseKeys(text: string): readonly string[] {
  const typed = text.match(/\u001b(?:\[[\d;]*[A-Za-z~]|O[A-Z])?|[^\u001b]/g) ?? [];
  return typed.map((key) => KEY_NAMES[key] ?? key);
}

/**
 * A full-screen display on standard output. The constructor switches to the alternate screen and
 * puts the terminal into raw mode. Pressing `q` exits the process, Ctrl-C and Ctrl-Z work as usual,
 * and all other keys go to the `onKey` callback.
 */
export class Screen {
  private readonly stream: WriteStream = process.stdout;
  private readonly onKey: (key: string) => void;
  private readonly restoreTerminal: () => void;
  private frame: (size: TerminalSize) => readonly Line[] = () => [];

  constructor(onKey: (key: string) => void = () => undefined) {
    this.onKey = onKey;
    this.enterAltScreen();
    this.restoreTerminal = registerCleanup(() => this.leaveAltScreen());
    this.stream.on('resize', this.redraw);
    process.on('SIGTSTP', this.onSuspend);
    if (process.stdin.isTTY) process.stdin.setEncoding('utf8').on('data', this.onInput);
  }

  readonly redraw = (): void => this.draw(this.frame);

  /**
   * Draws the lines that `frame` returns for the current terminal size, after escaping control
   * characters and clipping the lines to the screen. The callback is kept and is called again when
   * the terminal is resized.
   */
  draw(frame: (size: TerminalSize) => readonly Line[]): void {
    this.frame = frame;
    const { rows, columns } = getTerminalSize(this.stream);
    // Leave the last column empty. The cursor stays on a character written there, so CLEAR_LINE
    // would erase that character.
    const size = { rows, columns: columns - 1 };
    // Escape control characters in every line, so that untrusted names and paths cannot send
    // control sequences to the terminal.
    const escaped = frame(size).map((line) => withText(line, escapeControlChars(plainText(line))));
    const lines = colorize(clipToSize(size, escaped));
    this.stream.write(`${HOME}${lines.join(`${CLEAR_LINE}\r\n`)}${CLEAR_LINE}${CLEAR_BELOW}`);
  }

  /**
   * Shows that the daemon is unreachable, so that the caller can keep polling while the daemon
   * restarts.
   * @throws `error` itself, unless it is a `ControlError` with the code `unreachable`.
   */
  showUnreachable(error: unknown): void {
    if (!(error instanceof ControlError) || error.code !== 'unreachable') throw error;
    const { message } = error;
    this.draw(({ columns }) => [...wrapLine(columns, message), '', 'Retrying. Press q to quit.']);
  }

  close(): void {
    this.stream.off('resize', this.redraw);
    process.off('SIGTSTP', this.onSuspend);
    process.stdin.off('data', this.onInput).pause();
    this.restoreTerminal();
  }

  private enterAltScreen(): void {
    if (process.stdin.isTTY) process.stdin.setRawMode(true);
    this.stream.write(ENTER_ALT_SCREEN);
  }

  private leaveAltScreen(): void {
    this.stream.write(LEAVE_ALT_SCREEN);
    if (process.stdin.isTTY) process.stdin.setRawMode(false);
  }

  /**
   * Handles typed text: `q` exits the process, Ctrl-C and Ctrl-Z raise their signals, and other
   * keys go to `onKey`.
   */
  private readonly onInput = (text: string): void => {
    for (const key of parseKeys(text)) {
      if (key === 'q') process.exit();
      // In raw mode, the terminal does not turn Ctrl-C and Ctrl-Z into signals, so raise the
      // signals here.
      if (key === 'SIGINT' || key === 'SIGTSTP') process.kill(process.pid, key);
      else this.onKey(key);
    }
  };

  /**
   * Handles Ctrl-Z: restores the terminal, stops the process, and redraws the screen when the
   * process is continued.
   */
  private readonly onSuspend = (): void => {
    this.leaveAltScreen();
    process.once('SIGCONT', () => {
      this.enterAltScreen();
      this.redraw();
    });
    process.kill(process.pid, 'SIGSTOP');
  };
}

/**
 * A line on standard error that each update overwrites and that `close` erases. Use this class only
 * if standard error is a terminal.
 */
export class ProgressLine {
  private readonly stream: WriteStream = process.stderr;
  private readonly restoreTerminal = registerCleanup(() => this.stream.write(`\r${CLEAR_LINE}`));

  show(text: (columns: number) => string): void {
    // Leave the last column empty, because some terminals start a new line after writing there.
    const columns = getTerminalSize(this.stream).columns - 1;
    const [line = ''] = clipToSize({ rows: 1, columns }, [escapeControlChars(text(columns))]);
    this.stream.write(`\r${plainText(line)}${CLEAR_LINE}`);
  }

  close(): void {
    this.restoreTerminal();
  }
}

const SIGNALS = ['SIGINT', 'SIGTERM', 'SIGHUP'] as const;

/**
 * Arranges for `restore` to run at the first of these events: a call of the returned function,
 * process exit, or one of `SIGNALS`. After `restore` has run for a signal, that signal is raised
 * again, so that the process still terminates.
 */
function registerCleanup(restore: () => void): () => void {
  const close = (): void => {
    for (const signal of SIGNALS) process.off(signal, onSignal);
    process.off('exit', close);
    restore();
  };
  const onSignal = (signal: NodeJS.Signals): void => {
    close();
    process.kill(process.pid, signal);
  };
  for (const signal of SIGNALS) process.on(signal, onSignal);
  process.on('exit', close);
  return close;
}

/** Returns the width for prose: COLUMNS, or else that of the terminal, or else 80. */
export function getColumns(): number {
  return Number(process.env['COLUMNS']) || process.stdout.columns || 80;
}
