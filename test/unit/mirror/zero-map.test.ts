import { MemoryDevice } from '../../../core/block/memory-device.ts';
import { MAX_ASKED_SECTORS, Run, RUN, type ZeroQuery } from '../../../core/block/extent.ts';
import { Leg } from '../../../core/mirror/legs/leg.ts';
import { ZeroMap } from '../../../core/mirror/resync/zero-map.ts';
import { createManualLoop, runUntilIdle } from '../../support/fakes/manual-loop.ts';

const GIB = MAX_ASKED_SECTORS;
const START = 8;
const loop = createManualLoop();

/** All of it reads as zeros but for one sector, 3 GiB behind the start of the leg. */
class Sparse extends MemoryDevice {
  readonly asked: (readonly [number, number])[] = [];
  /** Called with each question. */
  onAsked = (): void => undefined;

  askZeroes(query: ZeroQuery): void {
    const { sector, sectors } = query;
    const data = START + 3 * GIB;
    this.asked.push([sector, sectors]);
    this.onAsked();
    query.count = 0;
    if (sector === data) query.add(data + 1, sector + sectors);
    else query.add(sector, sector + sectors);
    this.loop.defer(query);
  }
}

function askAll(onAsked: (leg: Leg) => void = () => undefined): {
  readonly device: Sparse;
  readonly runs: readonly (readonly [number, number])[];
} {
  const device = new Sparse(loop, 16 * GIB);
  const leg = new Leg(0, 'far', START, device, 'in-sync', 4);
  device.onAsked = () => onAsked(leg);
  let answers = 0;
  const map = new ZeroMap({ zeroesAnswered: () => (answers += 1) }, 1);
  expect(map.ask([leg], 0, 4.5 * GIB)).toBe(true);
  runUntilIdle(loop);
  expect([answers, leg.inFlight]).toEqual([1, 0]);
  const runs: (readonly [number, number])[] = [];
  const run = new Run();
  for (let at = 0; at < 4.5 * GIB; at += run.sectors) {
    map.runAt(leg, at, 4.5 * GIB - at, run);
    runs.push([run.sectors, run.flags]);
  }
  return { device, runs };
}

it('asks for a long region in pieces that an NBD length can say, and knows all of it', () => {
  const { device, runs } = askAll();
  expect(device.asked).toEqual([
    ...[0, 1, 2, 3].map((i) => [START + i * GIB, GIB]),
    [START + 4 * GIB, GIB / 2],
  ]);
  expect(runs).toEqual([
    [3 * GIB, RUN.ZERO],
    [1, RUN.DATA],
    [1.5 * GIB - 1, RUN.ZERO],
  ]);
});

it('asks no more of a leg that has left the set, and believes nothing of it', () => {
  const { device, runs } = askAll((leg) => (leg.state = 'failed'));
  expect(device.asked).toHaveLength(1);
  expect(runs).toEqual([[4.5 * GIB, RUN.DATA]]);
});
