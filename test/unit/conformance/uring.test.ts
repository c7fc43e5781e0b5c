// Runs the contract checks of BlockDevice, dmiod's interface for submitting block I/O, on io_uring:
// a buffered file, an O_DIRECT file, a linear table over two files, and a mirror of three files.
// Each `suite` call registers one test per check, and each check gets a new device.
//
// A data plane is an io_uring instance together with the loop that delivers its completions.
import { closeSync, constants, openSync, truncateSync, writeFileSync } from 'node:fs';
import { join } from 'node:path';

import { sectorsToBytes } from '../../../core/base/units.ts';
import type { BlockDevice } from '../../../core/block/device.ts';
import { DEFAULT_LIMITS } from '../../../core/block/limits.ts';
import { UringDevice } from '../../../daemon/engine/uring/engine.ts';
import type { DataPlane } from '../../../daemon/engine/uring/event-loop.ts';
import { needs } from '../../support/capabilities.ts';
import { createLinearDevice } from '../../support/fakes/linear-device.ts';
import { createMirrorBlockDevice } from '../../support/fakes/mirror.ts';
import { createTempDir } from '../../support/util/temp-dir.ts';
import { LOCAL_STORAGE, startPollingPlane } from '../../support/uring/data-plane.ts';
import { suite } from './block-device.ts';
import type { DeviceFactory } from './block-device.ts';
import type { DeviceTraits } from './checks.ts';

needs('io_uring');

const SECTORS = 1024;
const DISK_TRAITS: DeviceTraits = {
  startsZeroed: true,
  readOnly: false,
  sync: false,
};
const directory = createTempDir();
let files = 0;

/** Creates a new sparse file and opens it on `plane`. `name` names the device, not the file. */
function openFile(plane: DataPlane, name: string, direct = false): UringDevice {
  files += 1;
  const path = join(directory, `leg-${files}.img`);
  writeFileSync(path, '');
  truncateSync(path, sectorsToBytes(SECTORS));
  const flags = constants.O_RDWR | (direct ? constants.O_DIRECT : 0);
  const options = { sectors: SECTORS, limits: DEFAULT_LIMITS, direct };
  return new UringDevice(plane.engine, {
    ...options,
    storage: LOCAL_STORAGE,
    name,
    fd: openSync(path, flags),
  });
}

/**
 * Returns a factory that creates a file for each name on a new data plane, and calls `make` to
 * build the device under test from those files. `direct` selects O_DIRECT. Closing the device
 * asserts that no I/O is in flight, stops the data plane and closes the files.
 */
function overFiles(
  names: readonly string[],
  make: (files: Readonly<Record<string, UringDevice>>) => BlockDevice,
  direct = false,
): DeviceFactory {
  return () => {
    const { plane, stop } = startPollingPlane();
    const opened = names.map((name) => openFile(plane, name, direct));
    return {
      device: make(Object.fromEntries(opened.map((device) => [device.name, device]))),
      close: async () => {
        expect(opened.map(({ inFlight }) => inFlight)).toEqual(opened.map(() => 0));
        await stop();
        for (const { fd } of opened) closeSync(fd);
      },
    };
  };
}

suite(
  'a file on io_uring',
  overFiles(['a'], ({ a }) => a as UringDevice),
  DISK_TRAITS,
);
suite(
  'a file with O_DIRECT on io_uring',
  overFiles(['a'], ({ a }) => a as UringDevice, true),
  DISK_TRAITS,
);
suite(
  'a linear device over a file on io_uring',
  overFiles(['a'], ({ a }) => createLinearDevice(a as UringDevice)),
  DISK_TRAITS,
);
suite(
  'a mirror of three files on io_uring',
  overFiles(['a', 'b', 'c'], (devices) => createMirrorBlockDevice(Object.values(devices))),
  DISK_TRAITS,
);
