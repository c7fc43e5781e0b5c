// Implements `dmio set`, which changes the options (core/control/options.ts) of a running device.
import { ControlError } from '../../../core/control/error.ts';
import {
  checkOptions,
  listGivenOptions,
  mergeOptions,
  omitOptions,
  type GivenOptions,
} from '../../../core/control/options.ts';
import type { Device } from '../device.ts';
import { suspendAndRestartMirror } from './restart-mirror.ts';

/**
 * Applies `changes` to the device, and resolves when they are durable in the device record and, for
 * safety options, in the superblocks. If the changes cannot be recorded or applied, the device
 * keeps all its previous options.
 * @throws ControlError with code `unsupported` if an option does not suit the device or cannot
 *   change at run time; with code `busy` if the mirror must restart while I/O is suspended; with
 *   code `io`
 */
export async function setOptions(device: Device, changes: GivenOptions): Promise<void> {
  const { name, runner, recordWriter, definition: before } = device;
  const { isOnLegs } = device.capabilities;
  const given = listGivenOptions(changes);
  const fixed = given.find(({ change }) => change === 'never');
  if (fixed !== undefined) {
    throw new ControlError(
      'unsupported',
      `${fixed.name} cannot be changed while ${name} is running. Remove the device, and start it again with --${fixed.name}`,
    );
  }
  const { legs, regions } = await runner.call('status', null);
  const target = {
    isMirror: regions !== null,
    hasSuperblocks: isOnLegs,
    legs: legs.map(({ leg }) => leg),
    slots: legs.map(({ index }) => index),
    regionBytes: regions?.sizeBytes,
  };
  checkOptions(changes, target, before.options, 'unsupported');
  const mustRestart = isOnLegs && given.some(({ change }) => change === 'restart');
  const options = mergeOptions(before.options, changes);
  const configOptions =
    before.configOptions && omitOptions(before.configOptions, mergeOptions(changes));
  const next = { ...before, options, configOptions };
  device.definition = next;
  try {
    await recordWriter?.replace(next);
    if (mustRestart) await suspendAndRestartMirror(device);
    else await runner.call('set-options', options);
  } catch (error) {
    // A completed restart replaces the definition. The new options are then in effect.
    if (device.definition !== next) throw error;
    device.definition = before;
    await recordWriter?.replace(before).catch(() => undefined);
    throw error;
  }
  if (mustRestart) await runner.call('wait-for-commit', null);
}
