/**
 * The public entry point `dmiod/node`: all of `dmiod/core`, together with files and disks as block
 * devices, and a promise form of the calls. README.md in this directory describes its use.
 * Importing it throws on a platform that dmiod does not support.
 */
import { checkPlatform } from './platform.ts';

checkPlatform();

export * from '../../core/index.ts';
export { loop } from './node-device.ts';
export type { NodeDevice } from './node-device.ts';
export { openDevice } from './open.ts';
export type { OpenDeviceOptions } from './open.ts';
export { dmIoFlush, dmIoRead, dmIoWrite } from './promises.ts';
