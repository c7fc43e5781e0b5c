/*
 * Runs the contract checks of BlockDevice, dmiod's interface for submitting bios (block I/O
 * requests), on in-memory disks, files accessed through Node.js's own I/O functions, a mirror, and
 * dmiod's versions of the device-mapper targets. The table strings use the syntax of dmsetup(8).
 *
 * Each `suite` call registers one test per check. It takes a factory, which creates a new device
 * for each check, and the device's traits, which select the checks that apply.
 */

import { join } from 'node:path';
import { ERRNO } from '../../../core/base/errno.ts';
import { Prng } from '../../../core/base/prng.ts';
import { sectorsToBytes } from '../../../core/base/units.ts';
import type { BlockDevice } from '../../../core/block/device.ts';
import type { QueueLimits } from '../../../core/block/limits.ts';
import type { Loop } from '../../../core/block/loop.ts';
import type { Checkpoint } from '../../../core/base/snapshots.ts';
import { SnapshotLayer } from '../../../core/snapshot/layer.ts';
import { NODE_CLOCK } from '../../../daemon/os/clock.ts';
import { openFileDevice } from '../../../daemon/fsio/open-file.ts';
import { createNodeLoop } from '../../../daemon/os/node-loop.ts';
import { createManualLoop } from '../../support/fakes/manual-loop.ts';
import { createMappedDevice } from '../../support/fakes/mapped-device.ts';
import { createMirrorBlockDevice } from '../../support/fakes/mirror.ts';
import { MemoryDevice } from '../../support/fakes/memory-device.ts';
import { makeId, makeOptions, runOperation, unwrap } from '../../support/fakes/snapshot-layer.ts';
import { createTempDir } from '../../support/util/temp-dir.ts';
import { suite } from './block-device.ts';
import type { DeviceFactory } from './block-device.ts';
import type { DeviceTraits } from './checks.ts';

const SECTORS = 1024;

/**
 * `readOnly` means that the factory can also create a read-only device. `sync` means that the
 * device can complete bios without the Node.js event loop.
 */
const DISK_TRAITS: DeviceTraits = {
  storesData: true,
  startsZeroed: true,
  readOnly: true,
  sync: false,
};

const directory = createTempDir();
let fileCount = 0;

function newPath(): string {
  fileCount += 1;
  return join(directory, `leg-${fileCount}.img`);
}

/**
 * Returns a factory for in-memory disks that delay and reorder completions according to the seed.
 * Closing the disk asserts that no bio is in flight.
 */
function memoryFactory(limits: Partial<QueueLimits> = {}): DeviceFactory {
  return ({ readOnly, seed }) => {
    const prng = new Prng(seed);
    const loop = createManualLoop();
    const options = { loop, sectors: SECTORS, prng, maxDelayTurns: 3 };
    const device = new MemoryDevice({ ...options, limits: { ...limits, readOnly } });
    return { device, close: () => expect(device.inFlight).toBe(0) };
  };
}

/**
 * Returns a factory for a mapped device whose `table` refers to one in-memory device named `disk`,
 * which has the given size and limits. Closing the device asserts that no bio is in flight.
 */
function tableOverMemory(
  table: string,
  sectors: number,
  limits: Partial<QueueLimits> = {},
): DeviceFactory {
  return ({ seed }) => {
    const loop = createManualLoop();
    const prng = new Prng(seed);
    const disk = new MemoryDevice({ loop, sectors, limits, prng, maxDelayTurns: 3 });
    const device = createMappedDevice(table, { loop, devices: { disk }, clock: NODE_CLOCK });
    return {
      device,
      close: () => {
        expect(disk.inFlight).toBe(0);
        expect(device.splitsInFlight).toBe(0);
      },
    };
  };
}

/** Returns a factory that creates a new file, and reopens it read-only if the check needs that. */
function fileFactory(overrides: { readonly cache?: 'none' } = {}): DeviceFactory {
  return async ({ readOnly }) => {
    const path = newPath();
    const options = { ...overrides, loop: createNodeLoop(), exclusive: true };
    const create = { sizeBytes: sectorsToBytes(SECTORS) };
    let device = await openFileDevice(path, { ...options, readOnly: false, create });
    if (readOnly) {
      await device.close();
      device = await openFileDevice(path, { ...options, readOnly });
    }
    return { device, close: () => device.close() };
  };
}

/** Creates a device that concatenates parts of two new files with two linear targets. */
const tableOverTwoFiles: DeviceFactory = async () => {
  const loop = createNodeLoop();
  const create = { sizeBytes: sectorsToBytes(SECTORS) };
  const options = { loop, readOnly: false, create, exclusive: true };
  const a = await openFileDevice(newPath(), options);
  const b = await openFileDevice(newPath(), options);
  const device = createMappedDevice('0 301 linear a 7\n301 723 linear b 100\n', {
    loop,
    devices: { a, b },
  });
  return {
    device,
    close: async () => {
      await a.close();
      await b.close();
    },
  };
};

/**
 * Returns a factory that calls `make` with three in-memory disks named a, b and c, which reorder
 * completions independently. Closing the device asserts that no disk has a bio in flight.
 */
function overThreeDisks(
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

/**
 * Returns a factory for a mapped device whose `table` refers to the 600-sector disks a, b and c.
 */
function stripedFactory(table: string, limits: Partial<QueueLimits> = {}): DeviceFactory {
  return overThreeDisks(
    (disks, loop) => {
      const devices = Object.fromEntries(disks.map((disk) => [disk.name, disk]));
      return createMappedDevice(table, { loop, devices });
    },
    600,
    limits,
  );
}

const MAPPED_TRAITS: DeviceTraits = { ...DISK_TRAITS, readOnly: false };

suite('an in-memory disk', memoryFactory(), DISK_TRAITS);
suite(
  'an in-memory disk without discard or write-zeroes',
  memoryFactory({ maxDiscardSectors: 0, maxWriteZeroesSectors: 0 }),
  DISK_TRAITS,
);
suite(
  'an in-memory disk whose discards do not zero',
  memoryFactory({ discardZeroes: false }),
  DISK_TRAITS,
);
suite('a file', fileFactory(), DISK_TRAITS);
suite('a file with cache=none', fileFactory({ cache: 'none' }), DISK_TRAITS);
suite('a linear target', tableOverMemory('0 1000 linear disk 24\n', 1024), MAPPED_TRAITS);
suite(
  'a linear target with 4 KiB blocks',
  tableOverMemory('0 1000 linear disk 24\n', 1024, { logicalBlockSize: 4096, maxSectors: 16 }),
  MAPPED_TRAITS,
);
suite('two linear targets over two files', tableOverTwoFiles, MAPPED_TRAITS);
suite(
  'three linear targets over a disk with small queue limits',
  tableOverMemory('0 9 linear disk 500\n9 7 linear disk 600\n16 400 linear disk 0\n', 1024, {
    maxSegments: 3,
    maxSectors: 8,
  }),
  MAPPED_TRAITS,
);
suite(
  'a mirror of three in-memory disks',
  overThreeDisks((disks) => createMirrorBlockDevice(disks), SECTORS),
  MAPPED_TRAITS,
);
suite(
  'a striped target with three stripes and 3-sector chunks',
  stripedFactory('0 900 striped 3 3 a 7 b 0 c 300\n'),
  MAPPED_TRAITS,
);
suite(
  'a striped target with 4 KiB blocks after a linear target',
  stripedFactory('0 8 linear c 0\n8 800 striped 2 16 a 8 b 0\n', { logicalBlockSize: 4096 }),
  MAPPED_TRAITS,
);
suite('a delay target of 1 ms', tableOverMemory('0 1000 delay disk 24 1\n', 1024), MAPPED_TRAITS);
suite(
  'a delay target with separate read, write and flush delays',
  tableOverMemory('0 1000 delay disk 24 0 disk 24 1 disk 24 2\n', 1024),
  MAPPED_TRAITS,
);
suite(
  'a flakey target that is always up',
  tableOverMemory('0 1000 flakey disk 24 60 0\n', 1024),
  MAPPED_TRAITS,
);
suite(
  'a flakey target whose corruption rule matches no bio',
  tableOverMemory('0 1000 flakey disk 24 0 60 5 corrupt_bio_byte 1 r 1 32\n', 1024),
  MAPPED_TRAITS,
);
suite(
  'a dust target without bad blocks',
  tableOverMemory('0 1000 dust disk 24 512\n', 1024),
  MAPPED_TRAITS,
);
suite(
  'the origin of a snapshot',
  ({ seed }) => {
    const loop = createManualLoop();
    const disk = new MemoryDevice({
      loop,
      sectors: 4 * SECTORS,
      prng: new Prng(seed),
      maxDelayTurns: 3,
    });
    const device = unwrap<SnapshotLayer>(
      runOperation(loop, (done) => SnapshotLayer.format(makeOptions(disk, SECTORS), {}, done)),
    );
    const request = { id: makeId(1), name: 'mon', label: '', timeMs: 0 };
    unwrap<Checkpoint>(runOperation(loop, (done) => device.create(request, done)));
    return { device, close: () => expect(disk.inFlight).toBe(0) };
  },
  MAPPED_TRAITS,
);
suite('a zero target', tableOverMemory('0 1024 zero\n', 1), {
  ...MAPPED_TRAITS,
  storesData: false,
  sync: true,
});
suite('an error target', tableOverMemory('0 1024 error\n', 1), {
  ...MAPPED_TRAITS,
  storesData: false,
  startsZeroed: false,
  sync: true,
  alwaysErrno: ERRNO.EIO,
});
