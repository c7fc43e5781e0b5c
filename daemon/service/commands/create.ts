// Implements `dmio create`.
import { resolve } from 'node:path';
import { ControlError } from '../../../core/control/error.ts';
import { isLegUri, validateLegAddress } from '../../../core/control/leg-name.ts';
import type { CommandArgs, CommandResults } from '../../../core/control/commands.ts';
import { parseNbdUri } from '../../../core/nbd/uri.ts';
import { validateLegs } from '../../devices/create/spec.ts';
import type { DeviceManager } from '../../devices/manager.ts';
import type { DeviceRequest } from '../../devices/create/spec.ts';
import { type CreateResult, createDevice } from '../../devices/create/create.ts';
import type { Handover } from '../../devices/handover/handover.ts';
import { formatStore } from '../../devices/resize/store.ts';
import type { Call } from './handler.ts';

/** Creates and starts a device. Returns its size, its URI and the leg files that were created. */
export async function create(
  args: CommandArgs<'create'>,
  { manager, handover, attachments, signal }: Call<'create'>,
): Promise<CommandResults['create']> {
  const { name } = args;
  // The kernel would continue the I/O of the earlier device on the new one.
  const [stale] = manager.has(name) ? [] : attachments.listWithSnapshots(name);
  if (stale !== undefined) {
    throw new ControlError(
      'exists',
      `cannot create device ${name}: ${stale.path} is still attached to an earlier device of that name. ` +
        'Choose another name. To start the earlier device, run: dmio assemble --scan',
    );
  }
  await manager.context.store.checkWritable(`create device ${name}`);
  const { device, createdLegs } = await (args.forward === undefined
    ? createAndList(manager, { ...argsToDeviceRequest(args), epoch: args.epoch, signal })
    : createForwarder(manager, handover, name, checkForwardArgs(args)));
  // The log has the time from which a scrub becomes overdue.
  await manager.context.store.cache.flush();
  const { sizeBytes } = device.exported;
  return { name, sizeBytes, uri: manager.options.getUri(name), createdLegs };
}

/**
 * Creates and starts a new device, and publishes a `device-created` event.
 * @throws ControlError with code `exists`; with code `busy`; any error of `createDevice`.
 *   No device is created in these cases.
 */
export async function createAndList(
  manager: DeviceManager,
  request: DeviceRequest,
): Promise<CreateResult> {
  const { name } = request;
  manager.checkNameUnused(name);
  return manager.withNameLock(name, async () => {
    const created = await createDevice(request, manager.context);
    await manager.addRunning(created.device);
    if (created.newStoreBytes !== undefined) {
      const store = { ...request, snapshotSpaceBytes: created.newStoreBytes };
      await formatStore(created.device, store).catch(async (error: unknown) => {
        await undoCreate(manager, name);
        throw error;
      });
    }
    manager.publish(name, { kind: 'device-created', leg: null, how: 'created' });
    return created;
  });
}

async function createForwarder(
  manager: DeviceManager,
  handover: Handover,
  name: string,
  host: string,
): Promise<CreateResult> {
  manager.checkNameUnused(name);
  return manager.withNameLock(name, async () => {
    const device = await handover.createForwarder(name, host);
    await manager.addRunning(device);
    manager.publish(name, { kind: 'device-created', leg: null, how: 'created' });
    return { device, createdLegs: [] };
  });
}

/**
 * Undoes a creation that has not been reported to the user yet: stops the device, and deletes the
 * record and the new leg files. Does nothing unless the device is running.
 */
export async function undoCreate(manager: DeviceManager, name: string): Promise<void> {
  const device = manager.devices.findRunning(name);
  if (device === undefined) return;
  await manager.server.removeExport(name, 0);
  manager.devices.delete(name);
  await device.rollBackCreate();
}

/** Returns the host of `create --forward`, which takes everything else from the serving host. */
function checkForwardArgs({ forward = '', name, options, ...rest }: CommandArgs<'create'>): string {
  const isGiven = (value: unknown): boolean =>
    value !== undefined && value !== false && JSON.stringify(value) !== '[]';
  if (Object.values({ ...rest, ...options }).some(isGiven)) {
    const reason = 'the device has the size and the options of the mirror on the serving host';
    throw new ControlError('bad-argument', `--forward takes no other options, because ${reason}`);
  }
  // The URI of the mirror, as `dmio status` shows it, may stand for its host.
  const uri = parseNbdUri(forward);
  if (typeof uri === 'string' || uri.address.kind === 'unix') return forward;
  if (uri.exportName === name) return uri.address.host;
  throw new ControlError('bad-argument', `${forward}: a mirror has the same name on all hosts`);
}

/**
 * Throws unless `leg` is a valid URI or a normalized absolute path. Relative paths are rejected
 * because the daemon's working directory differs from the user's.
 */
export function checkAbsolutePath(leg: string): void {
  const errorText = validateLegs([leg]) ?? validateLegAddress(leg);
  if (errorText !== undefined) throw new ControlError('bad-argument', errorText);
  if (isLegUri(leg) || resolve(leg) === leg) return;
  throw new ControlError('bad-argument', `leg ${leg}: expected an absolute path`);
}

/**
 * Converts the arguments of `create` to a request for the device manager. `force` permits legs that
 * contain data. The leg `from` is moved to the front, because the first leg is the sync source.
 * @throws ControlError with code `bad-argument` if a mirror leg is neither a URI nor an absolute
 *   path
 */
function argsToDeviceRequest(args: CommandArgs<'create'>): DeviceRequest {
  const { forward: _forward, ...rest } = args;
  for (const leg of args.mirror ?? []) if (leg !== '') checkAbsolutePath(leg);
  if (args.linear !== undefined) checkAbsolutePath(args.linear);
  return {
    ...rest,
    mirror: args.mirror?.toSorted((a, b) => Number(b === args.from) - Number(a === args.from)),
    options: args.options ?? {},
    assumeClean: args.assumeClean === true,
    readOnly: args.readOnly === true,
  };
}
