// Implements `dmio set`, which changes the options (core/control/options.ts) of a running device.
import { ignore } from '../../../core/base/expected-errors.ts';
import { ControlError, isControlError } from '../../../core/control/error.ts';
import {
  checkOptions,
  listGivenOptions,
  mergeOptions,
  withDefaults,
  type GivenOptions,
} from '../../../core/control/options.ts';
import type { Device } from '../../devices/device.ts';
import type { CommandArgs, CommandResults } from '../../../core/control/commands.ts';
import type { Call } from './handler.ts';

/** Changes options of a running device, and returns the effective value of every option. */
export async function set(
  { name, options }: CommandArgs<'set'>,
  { device, manager }: Call<'set'>,
): Promise<CommandResults['set']> {
  await setOptions(device, options);
  // Forwarders learn of the option when they reconnect.
  if (options.exclusive !== undefined) manager.server.forwarding.dropForwarders(name);
  const status = await device.status(null, 0);
  const writers = options.exclusive === true ? manager.server.clients.describeWriters(name) : [];
  const shared =
    writers.length > 1
      ? [`${writers.join(' and ')} can all write to ${name} until they close it`]
      : [];
  return { name, options: status.options, warnings: shared };
}

/**
 * Applies `changes` to the device, and resolves when they are durable in the device record and, for
 * safety options, in the superblocks. If the changes cannot be recorded or applied, the device
 * keeps all its previous options.
 * @throws ControlError with code `unsupported` if an option does not suit the device or cannot
 *   change at run time; with code `busy` if a safety option is changed while the mirror
 *   waits for a lost leg; with code `io`
 */
async function setOptions(device: Device, changes: GivenOptions): Promise<void> {
  const { name, runner, recordWriter, definition: before } = device;
  const isWritableMirror = device.kind === 'mirror';
  const given = listGivenOptions(changes);
  const fixed = given.find(({ change }) => change === 'never');
  if (fixed !== undefined) {
    throw new ControlError(
      'unsupported',
      `${fixed.name} cannot be changed while ${name} is running. Remove the device, and start it again ${changes[fixed.key] === false ? 'without' : 'with'} --${fixed.name}`,
    );
  }
  const { legs, regions, keepsChecksums } = await runner.call('status', null);
  const target = {
    isMirror: regions !== null,
    isWritable: regions === null ? !before.readOnly : isWritableMirror,
    hasChecksums: keepsChecksums,
    legs: legs.map(({ leg }) => leg),
    slots: legs.map(({ index }) => index),
    regionBytes: regions?.sizeBytes,
  };
  checkOptions(changes, target, before.options, 'unsupported');
  const needsCommit =
    isWritableMirror && given.some(({ superblockByte }) => superblockByte !== undefined);
  if (needsCommit) {
    await runner.call('check-not-awaiting-peer', null);
  }
  const options = mergeOptions(before.options, changes);
  const next = { ...before, options };
  // An option that is not given would keep its new value in the superblock.
  const restored = withDefaults({ checksums: keepsChecksums ? 'on' : 'off', ...before.options });
  device.definition = next;
  try {
    await recordWriter.commit({ definition: next });
    await runner.call('set-options', options);
    if (needsCommit) await runner.call('wait-for-commit', null);
  } catch (error) {
    device.definition = before;
    await runner.call('set-options', restored).catch(ignore(isControlError));
    await recordWriter.save({ definition: before });
    throw error;
  }
}
