/**
 * What is drawn on a terminal: a whole screen, or one line below what was printed. Both leave the terminal as it was,
 * however the command ends.
 */
import type { WriteStream } from 'node:tty';
import { ControlError, escapeControlChars } from '../../core/control/error.ts';
import { colorize } from './color.ts';
import { plainText, withText, type Line } from '../format/text.ts';

const ESC = '\u001b[';
/** The other screen, without a cursor, and a line that is too long is cut (wide letters count as one here). */
const ENTER_ALT_SCREEN = `${ESC}?1049h${ESC}?25l${ESC}?7l`;
const LEAVE_ALT_SCREEN = `${ESC}?7h${ESC}?25h${ESC}?1049l`;
const CLEAR_LINE = `${ESC}K`;
/** The frame is written over the last one, so nothing flickers. */
const HOME = `${ESC}H`;
const CLEAR_BELOW = `${ESC}J`;

export interface TerminalSize {
  readonly rows: number;
  readonly columns: number;
}

/** Can lines on it be drawn again? */
export function isTerminal(stream: { readonly isTTY: boolean }): boolean {
  return stream.isTTY && process.env['TERM'] !== 'dumb';
}

/** The letters of a sparkline, from nothing to much: the console of Linux, and other alphabets, lack the blocks. */
export function pickSparklineRamp(environment: NodeJS.ProcessEnv): string {
  const { LC_ALL, LC_CTYPE, LANG, TERM } = environment;
  const locale = LC_ALL ?? LC_CTYPE ?? LANG ?? '';
  return /utf-?8/i.test(locale) && TERM !== 'linux' ? ' ▁▂▃▄▅▆▇█' : ' .:-=+*#@';
}

/** A terminal that does not know its size says 0. */
export function getTerminalSize({ rows, columns }: TerminalSize): TerminalSize {
  return { rows: rows > 0 ? rows : 24, columns: columns > 0 ? columns : 80 };
}

/** What fits. A line that was cut ends with `>`, as in less; the last one says how many are hidden. */
export function clipToSize(
  { rows, columns }: TerminalSize,
  lines: readonly Line[],
): readonly Line[] {
  const hidden = lines.length - rows + 1;
  const shown =
    hidden > 1 ? [...lines.slice(0, rows - 1), `  (${hidden} more lines do not fit)`] : lines;
  return shown.map((line) => {
    const text = plainText(line);
    return text.length > columns ? withText(line, `${text.slice(0, columns - 1)}>`) : line;
  });
}

/** Sentences go on in the next line, further in: they say what to type, so nothing is cut. */
export function wrapLine(columns: number, line: Line): readonly Line[] {
  let rest = plainText(line);
  const indent = ' '.repeat(Math.min(4 + rest.search(/\S|$/), columns >> 1));
  const lines: string[] = [];
  while (rest.length > columns) {
    const blank = rest.lastIndexOf(' ', columns);
    const end = blank > indent.length ? blank : columns;
    lines.push(rest.slice(0, end).trimEnd());
    rest = indent + rest.slice(end).trimStart();
  }
  return [...lines, rest].map((text, i) => (i === 0 ? withText(line, text) : text));
}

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

/** What was typed: letters, and names for the other keys. */
export function parseKeys(text: string): readonly string[] {
  const typed = text.match(/\u001b(?:\[[\d;]*[A-Za-z~]|O[A-Z])?|[^\u001b]/g) ?? [];
  return typed.map((key) => KEY_NAMES[key] ?? key);
}

/** The whole terminal, until it is closed or `q` is pressed, which ends the program. */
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

  /** `frame` is asked again when the terminal gets another size. */
  draw(frame: (size: TerminalSize) => readonly Line[]): void {
    this.frame = frame;
    const { rows, columns } = getTerminalSize(this.stream);
    // The cursor stays on a letter in the last column, and CLEAR_LINE would erase it.
    const size = { rows, columns: columns - 1 };
    // Names come from outside: none may drive the terminal.
    const escaped = frame(size).map((line) => withText(line, escapeControlChars(plainText(line))));
    const lines = colorize(clipToSize(size, escaped));
    this.stream.write(`${HOME}${lines.join(`${CLEAR_LINE}\r\n`)}${CLEAR_LINE}${CLEAR_BELOW}`);
  }

  /**
   * A daemon that is started again comes back: until then its screen says so.
   * @throws any other error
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

  private readonly onInput = (text: string): void => {
    for (const key of parseKeys(text)) {
      if (key === 'q') process.exit();
      // A terminal that tells every key sends no signals.
      if (key === 'SIGINT' || key === 'SIGTSTP') process.kill(process.pid, key);
      else this.onKey(key);
    }
  };

  /** Ctrl-Z, until the shell's `fg`. */
  private readonly onSuspend = (): void => {
    this.leaveAltScreen();
    process.once('SIGCONT', () => {
      this.enterAltScreen();
      this.redraw();
    });
    process.kill(process.pid, 'SIGSTOP');
  };
}

/** One line on stderr of a terminal, written again and again, and gone at the end. */
export class ProgressLine {
  private readonly stream: WriteStream = process.stderr;
  private readonly restoreTerminal = registerCleanup(() => this.stream.write(`\r${CLEAR_LINE}`));

  show(text: (columns: number) => string): void {
    // In the last column some terminals begin a new line.
    const columns = getTerminalSize(this.stream).columns - 1;
    const [line = ''] = clipToSize({ rows: 1, columns }, [escapeControlChars(text(columns))]);
    this.stream.write(`\r${plainText(line)}${CLEAR_LINE}`);
  }

  close(): void {
    this.restoreTerminal();
  }
}

const SIGNALS = ['SIGINT', 'SIGTERM', 'SIGHUP'] as const;

/** Runs `restore` once: when the returned function is called, at exit, or at a signal, which then ends the program. */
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
