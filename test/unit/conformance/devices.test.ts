/*
 * Runs the contract checks of BlockDevice, dmiod's interface for submitting bios (block I/O
 * requests), on in-memory disks, files accessed through Node.js's own I/O functions, a mirror, and
 * a linear device.
 *
 * Each `suite` call registers one test per check. It takes a factory, which creates a new device
 * for each check, and the device's traits, which select the checks that apply.
 */

import { join } from 'node:path';
import { Prng } from '../../support/util/prng.ts';
import { sectorsToBytes } from '../../../core/base/units.ts';
import type { BlockDevice } from '../../../core/block/device.ts';
import type { QueueLimits } from '../../../core/block/limits.ts';
import type { Loop } from '../../../core/block/loop.ts';
import type { Checkpoint } from '../../../core/base/snapshots.ts';
import { SnapshotLayer } from '../../../core/snapshot/layer.ts';
import { openFileDevice } from '../../../daemon/host/files/open-file.ts';
import { createNodeLoop } from '../../../daemon/host/os/timing.ts';
import { createManualLoop } from '../../support/fakes/manual-loop.ts';
import { createLinearDevice } from '../../support/fakes/linear-device.ts';
import { createMirrorBlockDevice } from '../../support/fakes/mirror.ts';
import { MemoryDevice } from '../../support/fakes/memory-device.ts';
import { makeId, makeOptions, runOperation, unwrap } from '../../support/fakes/snapshot-layer.ts';
import { createTempDir } from '../../support/util/temp-dir.ts';
import { suite } from './block-device.ts';
import type { DeviceFactory } from './block-device.ts';
import type { DeviceTraits } from './checks.ts';
import { viewFrom } from '../../../core/block/offset-device.ts';

const SECTORS = 1024;

/**
 * `readOnly` means that the factory can also create a read-only device. `sync` means that the
 * device can complete bios without the Node.js event loop.
 */
const DISK_TRAITS: DeviceTraits = {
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

/** Returns a factory for a linear device on the devices of another factory. */
function linearOver(createLeg: DeviceFactory): DeviceFactory {
  return async (options) => {
    const leg = await createLeg(options);
    return { ...leg, device: createLinearDevice(leg.device) };
  };
}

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

const WRITABLE_TRAITS: DeviceTraits = { ...DISK_TRAITS, readOnly: false };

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
suite('a linear device', linearOver(memoryFactory()), DISK_TRAITS);
suite(
  'a linear device with 4 KiB blocks',
  linearOver(memoryFactory({ logicalBlockSize: 4096, maxSectors: 16 })),
  DISK_TRAITS,
);
suite('a linear device over a file', linearOver(fileFactory()), DISK_TRAITS);
suite(
  'a linear device over a disk with small queue limits',
  linearOver(memoryFactory({ maxSegments: 3, maxSectors: 8 })),
  DISK_TRAITS,
);
suite(
  'a mirror of three in-memory disks',
  overThreeDisks((disks) => createMirrorBlockDevice(disks), SECTORS),
  WRITABLE_TRAITS,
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
  WRITABLE_TRAITS,
);

suite(
  'a view behind an offset',
  async (options) => {
    const whole = await fileFactory()(options);
    return { ...whole, device: viewFrom(whole.device, 8) };
  },
  DISK_TRAITS,
);
