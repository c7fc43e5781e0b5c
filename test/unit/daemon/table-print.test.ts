// `dmio table`: who is in sync comes first.
import { printedTable } from '../../../daemon/table/print.ts';

const line = (log: string, ...legs: readonly string[]): string =>
  `0 4096 mirror ${log} ${legs.length} ${legs.map((leg) => `${leg} 0`).join(' ')}`;
const core = (...legs: readonly string[]): string => line('core 1 64', ...legs);

it.each([
  ['all in sync', core('/a', '/b'), '/a /b', core('/a', '/b')],
  ['the first is out', core('/a', '/b', '/c'), '/b /c', core('/b', '/c', '/a')],
  ['nobody is in', core('/a', '/b'), '', core('/a', '/b')],
  ['a disk log', line('disk 2 /l 64', '/a', '/b'), '/b', line('disk 2 /l 64', '/b', '/a')],
  ['legs that say it themselves', line('native 1 64', '/a', '/b'), '/b', line('native 1 64', '/a', '/b')],
  ['the word of the user, still true', line('core 2 64 nosync', '/a', '/b'), '/a /b', line('core 2 64 nosync', '/a', '/b')],
  ['the word of the user, true no more', line('core 2 64 nosync', '/a', '/b'), '/b', core('/b', '/a')],
  ['no mirror', '0 8 linear /a 0', '', '0 8 linear /a 0'],
])('printed: %s', (_, live, good, wanted) => {
  const inSync = good.split(' ');
  expect(printedTable([live], { inSync, areEqual: good === '/a /b' })).toEqual([wanted]);
}); // prettier-ignore
