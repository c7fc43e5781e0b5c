// The strip of the region map: each letter stands for as many regions as `status` says.
import { heatStrip } from '../../../core/mirror/status-map.ts';
import type { MirrorSet } from '../../../core/mirror/mirror.ts';
import { createManualLoop } from '../../support/fakes/manual-loop.ts';
import { MemoryDevice } from '../../support/fakes/memory-device.ts';
import { setOn } from '../../support/fakes/mirror.ts';

const REGION = 8;

function setOf(regions: number): MirrorSet {
  const loop = createManualLoop();
  const sectors = regions * REGION;
  const devices = ['a', 'b', 'c'].map((name) => new MemoryDevice({ loop, sectors, name }));
  return setOn(devices, { regionSectors: REGION });
}

/** The second leg lacks `lacking`. */
function stripOf(regions: number, lacking: readonly number[], cells: number): string {
  const set = setOf(regions);
  for (const region of lacking) set.legs[1]?.outOfSync.setRange(region, region);
  return heatStrip(set, cells);
}

it('is of the legs that stay: one that is being replaced may lack all', () => {
  const set = setOf(4);
  const [, old, next] = set.legs;
  old?.outOfSync.setRange(0, 3);
  next?.outOfSync.setRange(2, 3);
  expect(heatStrip(set, 4)).toBe('xxxx');
  if (next !== undefined) next.replaces = 1;
  expect(heatStrip(set, 4)).toBe('..xx');
});

it.each([
  ['as many as fit', 4, [1], 4, '.x..'],
  ['fewer than fit', 3, [2], 68, '..x'],
  ['one more than fits', 5, [4], 4, '..x'],
  ['the last letter for less', 9, [2], 4, 'x..'],
  ['512 regions', 512, [7, 64], 68, `x${'.'.repeat(7)}x${'.'.repeat(55)}`],
])('%s', (_, regions, lacking, cells, strip) => {
  expect(stripOf(regions, lacking, cells)).toBe(strip);
});
