// `dmio table`: who is in sync comes first.
import { formatPrintedTable } from '../../../daemon/table/print.ts';

const mirrorLine = (log: string, ...legs: readonly string[]): string =>
  `0 4096 mirror ${log} ${legs.length} ${legs.map((leg) => `${leg} 0`).join(' ')}`;
const coreLine = (...legs: readonly string[]): string => mirrorLine('core 1 64', ...legs);

it.each([
  ['all in sync', coreLine('/a', '/b'), '/a /b', coreLine('/a', '/b')],
  ['the first is out', coreLine('/a', '/b', '/c'), '/b /c', coreLine('/b', '/c', '/a')],
  ['nobody is in', coreLine('/a', '/b'), '', coreLine('/a', '/b')],
  ['a disk log', mirrorLine('disk 2 /l 64', '/a', '/b'), '/b', mirrorLine('disk 2 /l 64', '/b', '/a')],
  ['legs that say it themselves', mirrorLine('native 1 64', '/a', '/b'), '/b', mirrorLine('native 1 64', '/a', '/b')],
  ['the word of the user, still true', mirrorLine('core 2 64 nosync', '/a', '/b'), '/a /b', mirrorLine('core 2 64 nosync', '/a', '/b')],
  ['the word of the user, true no more', mirrorLine('core 2 64 nosync', '/a', '/b'), '/b', coreLine('/b', '/a')],
  ['no mirror', '0 8 linear /a 0', '', '0 8 linear /a 0'],
])('printed: %s', (_, liveTable, inSyncLegs, expected) => {
  const inSync = inSyncLegs.split(' ');
  expect(formatPrintedTable([liveTable], { inSync, areEqual: inSyncLegs === '/a /b' })).toEqual([expected]);
}); // prettier-ignore
