import { ERRNO } from '../../../../core/base/errno.ts';
import { Prng } from '../../../../core/base/prng.ts';
import { bytesOfSectors } from '../../../../core/base/units.ts';
import { REQ_FLAG, REQ_OP } from '../../../../core/block/op.ts';
import type { MappedDevicePools } from '../../../../core/dm/mapped-device.ts';
import { Bench } from '../../../conformance/harness.ts';
import { SEED } from '../../../conformance/block-device.ts';
import { createManualLoop } from '../../../support/fakes/manual-loop.ts';
import { mapDevice } from '../../../support/fakes/mapped-device.ts';
import { MemoryDevice } from '../../../support/fakes/memory-device.ts';

const TABLE = '0 10 linear a 5\n10 10 linear b 0\n20 10 linear c 7';
const TINY: MappedDevicePools = { splits: 1, children: 1 };

function setUp(seed = 1, pools?: MappedDevicePools) {
  const loop = createManualLoop();
  const prng = new Prng(seed);
  const make = (name: string): MemoryDevice => {
    const leg = new MemoryDevice({ name, loop, sectors: 32, prng, maxDelayTurns: 4 });
    leg.seen = [];
    return leg;
  };
  const legs = { a: make('a'), b: make('b'), c: make('c') };
  const device = mapDevice(TABLE, { loop, devices: legs, ...(pools !== undefined && { pools }) });
  return { legs, device, bench: new Bench(device) };
}

describe(`a mapped device (seed ${SEED})`, () => {
  it('cuts a bio into one child a target, with the flags of the whole', async () => {
    const { legs, bench } = setUp();
    const bytes = new Uint8Array(bytesOfSectors(14));
    const flags = REQ_FLAG.FUA;
    await bench.expect(0, 'a WRITE', { op: REQ_OP.WRITE, flags, sector: 8, sectors: 14, bytes });
    expect(legs.a.seen).toEqual([{ op: REQ_OP.WRITE, flags, sector: 13, sectors: 2 }]);
    expect(legs.b.seen).toEqual([{ op: REQ_OP.WRITE, flags, sector: 0, sectors: 10 }]);
    expect(legs.c.seen).toEqual([{ op: REQ_OP.WRITE, flags, sector: 7, sectors: 2 }]);
  });

  it('tells every target of a FLUSH, once', async () => {
    const { legs, bench } = setUp();
    await bench.expect(0, 'a FLUSH', { op: REQ_OP.FLUSH });
    for (const leg of Object.values(legs))
      expect(leg.seen?.map(({ op }) => op)).toEqual([REQ_OP.FLUSH]);
  });

  it('ends with the first errno of a child, and not before the last child', async () => {
    const { legs, bench } = setUp();
    legs.b.fault = () => ERRNO.ENOSPC;
    legs.c.hold();
    const bytes = new Uint8Array(bytesOfSectors(30));
    const bio = bench.submit(bench.bio({ op: REQ_OP.WRITE, sectors: 30, bytes }));
    for (let i = 0; i < 20; i += 1) await bench.turn();
    expect(bio.ends).toBe(0);
    legs.c.fault = () => ERRNO.EIO;
    legs.c.release();
    await bench.settle();
    expect(bio.error).toBe(ERRNO.ENOSPC);
    await bench.expect(0, 'a bio beside the fault', { op: REQ_OP.READ, sectors: 10, bytes });
  });

  it('ends 1000 bios that cross borders with one child for all of them', async () => {
    const { device, bench } = setUp(SEED, TINY);
    const bytes = new Uint8Array(bytesOfSectors(30));
    for (let i = 0; i < 1000; i += 1) {
      const op = i % 5 === 0 ? REQ_OP.FLUSH : REQ_OP.READ;
      bench.submit(bench.bio(op === REQ_OP.FLUSH ? { op } : { op, sectors: 30, bytes }));
    }
    expect(device.splitsInFlight).toBe(1000);
    await bench.settle();
    expect(device.splitsInFlight).toBe(0);
  });

  it('hands on a bio inside one target without a child, while a split waits for one', async () => {
    const { legs, bench } = setUp(1, TINY);
    legs.a.hold();
    const bytes = new Uint8Array(bytesOfSectors(30));
    const split = bench.submit(bench.bio({ op: REQ_OP.READ, sectors: 30, bytes }));
    const inside = { op: REQ_OP.READ, sector: 12, sectors: 4, bytes: new Uint8Array(2048) };
    const whole = bench.submit(bench.bio(inside));
    for (let i = 0; i < 20; i += 1) await bench.turn();
    expect([split.ends, whole.ends]).toEqual([0, 1]);
    legs.a.release();
    await bench.settle();
  });
});
