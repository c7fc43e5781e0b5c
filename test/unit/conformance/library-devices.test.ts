// Runs the contract checks of BlockDevice, dmiod's interface for submitting block I/O, on the
// devices that users of the library see: the MemoryDevice in core/, and the file device of
// dmiod/node. Each `suite` call registers one test per check, and each check gets a new device.
import { join } from 'node:path';
import { truncateSync, writeFileSync } from 'node:fs';
import { MemoryDevice } from '../../../core/block/memory-device.ts';
import { DEFAULT_LIMITS } from '../../../core/block/limits.ts';
import { openDevice } from '../../../daemon/library/index.ts';
import { createManualLoop } from '../../support/fakes/manual-loop.ts';
import { createTempDir } from '../../support/util/temp-dir.ts';
import { suite } from './block-device.ts';
import type { DeviceFactory } from './block-device.ts';

const SECTORS = 1024;
/**
 * Selects the checks. `readOnly` means that the factory can also create a read-only device, and
 * `sync` that the device can complete I/O without the Node.js event loop.
 */
const TRAITS = { startsZeroed: true, readOnly: true, sync: true };

/**
 * Returns a factory for in-memory devices. Closing one asserts that no completion is still queued.
 */
function memoryFactory(logicalBlockSize: number): DeviceFactory {
  return ({ readOnly }) => {
    const limits = { ...DEFAULT_LIMITS, logicalBlockSize, readOnly };
    const loop = createManualLoop();
    const device = new MemoryDevice(loop, SECTORS, limits);
    return { device, close: () => expect(loop.run()).toBe(0) };
  };
}

suite('core MemoryDevice', memoryFactory(512), TRAITS);
suite('core MemoryDevice with 4 KiB blocks', memoryFactory(4096), TRAITS);

const directory = createTempDir();
let fileCount = 0;

suite(
  'the file device of dmiod/node',
  ({ readOnly }) => {
    const path = join(directory, `${(fileCount += 1)}.img`);
    writeFileSync(path, '');
    truncateSync(path, SECTORS * 512);
    const device = openDevice(path, { readOnly });
    return { device, close: () => device.close() };
  },
  TRAITS,
);
