import { join } from 'node:path';
import { ERRNO } from '../../core/base/errno.ts';
import { Prng } from '../../core/base/prng.ts';
import { bytesOfSectors } from '../../core/base/units.ts';
import type { BlockDevice } from '../../core/block/device.ts';
import type { QueueLimits } from '../../core/block/limits.ts';
import type { Loop } from '../../core/block/loop.ts';
import { NODE_CLOCK } from '../../daemon/os/clock.ts';
import { openFileDevice } from '../../daemon/fsio/open-file.ts';
import { createNodeLoop } from '../../daemon/os/node-loop.ts';
import { createManualLoop } from '../support/fakes/manual-loop.ts';
import { mapDevice } from '../support/fakes/mapped-device.ts';
import { mirrorOf } from '../support/fakes/mirror.ts';
import { MemoryDevice } from '../support/fakes/memory-device.ts';
import { tempDirectory } from '../support/util/temp-dir.ts';
import { suite } from './block-device.ts';
import type { DeviceFactory } from './block-device.ts';
import type { Supports } from './checks.ts';

const SECTORS = 1024;

const DISK: Supports = { storesData: true, startsZeroed: true, readOnly: true, sync: false };

const directory = tempDirectory();
let files = 0;

function newPath(): string {
  files += 1;
  return join(directory, `leg-${files}.img`);
}

/** A disk of memory, slow and out of order by the seed. */
function memory(limits: Partial<QueueLimits> = {}): DeviceFactory {
  return ({ readOnly, seed }) => {
    const prng = new Prng(seed);
    const loop = createManualLoop();
    const options = { loop, sectors: SECTORS, prng, maxDelayTurns: 3 };
    const device = new MemoryDevice({ ...options, limits: { ...limits, readOnly } });
    return { device, close: () => expect(device.inFlight).toBe(0) };
  };
}

/** A table over a memory device of `sectors` called `disk`. */
function overMemory(
  table: string,
  sectors: number,
  limits: Partial<QueueLimits> = {},
): DeviceFactory {
  return ({ seed }) => {
    const loop = createManualLoop();
    const prng = new Prng(seed);
    const disk = new MemoryDevice({ loop, sectors, limits, prng, maxDelayTurns: 3 });
    const device = mapDevice(table, { loop, devices: { disk }, clock: NODE_CLOCK });
    return { device, close: () => expect([disk.inFlight, device.splitsInFlight]).toEqual([0, 0]) };
  };
}

function file(more: { readonly cache?: 'none' } = {}): DeviceFactory {
  return async ({ readOnly }) => {
    const path = newPath();
    const options = { ...more, loop: createNodeLoop(), exclusive: true };
    const create = { sizeBytes: bytesOfSectors(SECTORS) };
    let device = await openFileDevice(path, { ...options, readOnly: false, create });
    if (readOnly) {
      await device.close();
      device = await openFileDevice(path, { ...options, readOnly });
    }
    return { device, close: () => device.close() };
  };
}

const overTwoFiles: DeviceFactory = async () => {
  const loop = createNodeLoop();
  const create = { sizeBytes: bytesOfSectors(SECTORS) };
  const options = { loop, readOnly: false, create, exclusive: true };
  const a = await openFileDevice(newPath(), options);
  const b = await openFileDevice(newPath(), options);
  const device = mapDevice('0 301 linear a 7\n301 723 linear b 100\n', { loop, devices: { a, b } });
  return {
    device,
    close: async () => {
      await a.close();
      await b.close();
    },
  };
};

/** Over three disks of memory, each slow and out of order in its own way. */
function overThree(
  make: (disks: readonly MemoryDevice[], loop: Loop) => BlockDevice,
  sectors: number,
  limits: Partial<QueueLimits> = {},
): DeviceFactory {
  return ({ seed }) => {
    const loop = createManualLoop();
    const disks = ['a', 'b', 'c'].map((name, n) => {
      const prng = new Prng(seed + n);
      return new MemoryDevice({ name, loop, sectors, limits, prng, maxDelayTurns: 3 });
    });
    const close = (): void => expect(disks.map(({ inFlight }) => inFlight)).toEqual([0, 0, 0]);
    return { device: make(disks, loop), close };
  };
}

function striped(table: string, limits: Partial<QueueLimits> = {}): DeviceFactory {
  return overThree(
    (disks, loop) => {
      const devices = Object.fromEntries(disks.map((disk) => [disk.name, disk]));
      return mapDevice(table, { loop, devices });
    },
    600,
    limits,
  );
}

const MAPPED: Supports = { ...DISK, readOnly: false };

suite('memory', memory(), DISK);
suite('memory that cannot zero', memory({ maxDiscardSectors: 0, maxWriteZeroesSectors: 0 }), DISK);
suite('memory that forgets what is discarded', memory({ discardZeroes: false }), DISK);
suite('a file', file(), DISK);
suite('a file with cache=none', file({ cache: 'none' }), DISK);
suite('linear over memory', overMemory('0 1000 linear disk 24\n', 1024), MAPPED);
suite(
  'linear over memory in blocks of 4096',
  overMemory('0 1000 linear disk 24\n', 1024, { logicalBlockSize: 4096, maxSectors: 16 }),
  MAPPED,
);
suite('two lines over two files', overTwoFiles, MAPPED);
suite(
  'three lines, cut small, over memory of few pieces',
  overMemory('0 9 linear disk 500\n9 7 linear disk 600\n16 400 linear disk 0\n', 1024, {
    maxSegments: 3,
    maxSectors: 8,
  }),
  MAPPED,
);
suite(
  'a mirror of three disks of memory',
  overThree((disks) => mirrorOf(disks), SECTORS),
  MAPPED,
);
suite('three stripes of 3 sectors', striped('0 900 striped 3 3 a 7 b 0 c 300\n'), MAPPED);
suite(
  'two stripes in blocks of 4096, behind a line',
  striped('0 8 linear c 0\n8 800 striped 2 16 a 8 b 0\n', { logicalBlockSize: 4096 }),
  MAPPED,
);
suite('delay of a millisecond', overMemory('0 1000 delay disk 24 1\n', 1024), MAPPED);
suite('delay by kind', overMemory('0 1000 delay disk 24 0 disk 24 1 disk 24 2\n', 1024), MAPPED);
suite('flakey that is up', overMemory('0 1000 flakey disk 24 60 0\n', 1024), MAPPED);
suite(
  'flakey that is down and corrupts what nobody sends',
  overMemory('0 1000 flakey disk 24 0 60 5 corrupt_bio_byte 1 r 1 32\n', 1024),
  MAPPED,
);
suite('dust without bad blocks', overMemory('0 1000 dust disk 24 512\n', 1024), MAPPED);
suite('zero', overMemory('0 1024 zero\n', 1), { ...MAPPED, storesData: false, sync: true });
suite('error', overMemory('0 1024 error\n', 1), {
  ...MAPPED,
  storesData: false,
  startsZeroed: false,
  sync: true,
  alwaysErrno: ERRNO.EIO,
});
