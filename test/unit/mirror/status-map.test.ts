// The strip of the region map: each letter stands for as many regions as `status` says.
import { formatStatusMap } from '../../../core/mirror/status-map.ts';
import type { MirrorDevice } from '../../../core/mirror/mirror.ts';
import { createManualLoop } from '../../support/fakes/manual-loop.ts';
import { MemoryDevice } from '../../support/fakes/memory-device.ts';
import { createMirror } from '../../support/fakes/mirror.ts';

const REGION_SECTORS = 8;

function setOf(regions: number): MirrorDevice {
  const loop = createManualLoop();
  const sectors = regions * REGION_SECTORS;
  const devices = ['a', 'b', 'c'].map((name) => new MemoryDevice({ loop, sectors, name }));
  return createMirror(devices, { regionSectors: REGION_SECTORS });
}

/** The second leg lacks `lacking`. */
function renderMap(regions: number, outOfSyncRegions: readonly number[], cells: number): string {
  const mirror = setOf(regions);
  for (const region of outOfSyncRegions) mirror.legs[1]?.outOfSync.setRange(region, region);
  return formatStatusMap(mirror, cells);
}

it('is of the legs that stay: one that is being replaced may lack all', () => {
  const mirror = setOf(4);
  const [, replaced, replacement] = mirror.legs;
  replaced?.outOfSync.setRange(0, 3);
  replacement?.outOfSync.setRange(2, 3);
  expect(formatStatusMap(mirror, 4)).toBe('xxxx');
  if (replacement !== undefined) replacement.replaces = 1;
  expect(formatStatusMap(mirror, 4)).toBe('..xx');
});

it.each([
  ['as many as fit', 4, [1], 4, '.x..'],
  ['fewer than fit', 3, [2], 68, '..x'],
  ['one more than fits', 5, [4], 4, '..x'],
  ['the last letter for less', 9, [2], 4, 'x..'],
  ['512 regions', 512, [7, 64], 68, `x${'.'.repeat(7)}x${'.'.repeat(55)}`],
])('%s', (_, regions, outOfSyncRegions, cells, expected) => {
  expect(renderMap(regions, outOfSyncRegions, cells)).toBe(expected);
});
