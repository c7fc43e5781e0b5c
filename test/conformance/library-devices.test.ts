// Runs the BlockDevice contract suite on the devices that users of the library see: the
// MemoryDevice of core, and the file device in examples/.
import { join } from 'node:path';
import { truncateSync, writeFileSync } from 'node:fs';
import { MemoryDevice } from '../../core/block/memory-device.ts';
import { DEFAULT_LIMITS } from '../../core/block/limits.ts';
import type { BlockDevice } from '../../core/block/device.ts';
import type { Loop } from '../../core/block/loop.ts';
import { createManualLoop } from '../support/fakes/manual-loop.ts';
import { ROOT } from '../support/root.ts';
import { createTempDir } from '../support/util/temp-dir.ts';
import { suite } from './block-device.ts';
import type { DeviceFactory } from './block-device.ts';

const SECTORS = 1024;
const TRAITS = { storesData: true, startsZeroed: true, readOnly: true, sync: true };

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

interface Example {
  makeLoop(): Loop;
  openFile(loop: Loop, path: string, mode: string): BlockDevice & { close(): void };
}

const directory = createTempDir();
const example = (await import(join(ROOT, 'examples/file-device.js'))) as Example;
let fileCount = 0;

suite(
  'the file device of examples/',
  ({ readOnly }) => {
    const path = join(directory, `${(fileCount += 1)}.img`);
    writeFileSync(path, '');
    truncateSync(path, SECTORS * 512);
    const device = example.openFile(example.makeLoop(), path, readOnly ? 'r' : 'r+');
    return { device, close: () => device.close() };
  },
  TRAITS,
);
