// Tests the terminal helpers of the CLI: clipping, wrapping, key parsing, sparklines and progress
// bars.
import { parseKeys, pickSparklineRamp, getTerminalSize } from '../../../cli/terminal/screen.ts';
import {
  plainText,
  formatProgress,
  formatSparkline,
  clipToSize,
  wrapLine,
} from '../../../cli/format/text.ts';

it('clips lines to the terminal size and marks what was omitted', () => {
  const lines = ['one', 'two', 'three', 'four'];
  expect(clipToSize({ rows: 4, columns: 5 }, lines)).toEqual(lines);
  expect(clipToSize({ rows: 4, columns: 3 }, lines)).toEqual(['one', 'two', 'th>', 'fo>']);
  expect(clipToSize({ rows: 2, columns: 80 }, lines)).toEqual([
    'one',
    '  (3 more lines do not fit)',
  ]);
  expect(getTerminalSize({ rows: 0, columns: 0 })).toEqual({ rows: 24, columns: 80 });
});

it('wraps long sentences without losing text', () => {
  expect(wrapLine(20, 'nothing to do')).toEqual(['nothing to do']);
  expect(wrapLine(20, 'Bring it back: dmio leg re-add data b.img')).toEqual([
    'Bring it back: dmio',
    '    leg re-add data',
    '    b.img',
  ]);
  expect(wrapLine(10, 'x'.repeat(25)).map(plainText).join('').replaceAll(' ', '')).toBe(
    'x'.repeat(25),
  );
  for (const columns of [1, 2, 3, 7])
    expect(wrapLine(columns, 'a word or two').length).toBeLessThan(20);
});

it('translates terminal input into key names', () => {
  expect(parseKeys('q\u001b[A\u001bOB\r\u001b')).toEqual(['q', 'up', 'down', 'enter', 'escape']);
  expect(parseKeys('\u001b[15~\u0003')).toEqual(['\u001b[15~', 'SIGINT']);
});

it('draws a sparkline that ends with the latest value', () => {
  const options = { width: 5, highest: 100, ramp: pickSparklineRamp({ LANG: 'de_DE.UTF-8' }) };
  expect(formatSparkline([0, 1, 50, 100], options)).toBe('  ▁▄█');
  expect(formatSparkline([100, 0, 0, 0, 0, 0], options)).toBe('     ');
  expect(pickSparklineRamp({ LANG: 'C' })).toBe(
    pickSparklineRamp({ LANG: 'C.UTF-8', TERM: 'linux' }),
  );
});

it('omits the byte counts from a progress line that is too wide', () => {
  const progress = { doneBytes: 1, totalBytes: 4, bytesPerSecond: 1, etaSeconds: 3 };
  expect(formatProgress(progress, 80)).toContain('1 B of 4 B');
  const short = '[=====>..............]  25.0 %  1 B/s  about 3 s left';
  expect(formatProgress(progress, 60)).toBe(short);
});

it('breaks a command on a screen only if it does not fit on a line', () => {
  expect(wrapLine(30, 'Otherwise, use "dmio leg re-add data 1"')).toEqual([
    'Otherwise, use',
    '    "dmio leg re-add data 1"',
  ]);
  expect(wrapLine(20, '"dmio leg re-add data 1"')).toEqual(['"dmio leg re-add', '    data 1"']);
});
