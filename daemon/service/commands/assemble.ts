// Implements `dmio assemble`.
import { ControlError } from '../../../core/control/error.ts';
import type { CommandArgs, CommandResults } from '../../../core/control/commands.ts';
import { mergeOptions } from '../../../core/control/options.ts';
import { Device } from '../../devices/device.ts';
import type { DeviceManager } from '../../devices/manager.ts';
import {
  type AssembleOptions,
  type AssembleResult,
  openMirror,
  assembleDevice,
  type OpenedMirror,
} from '../../devices/startup/assemble.ts';
import type { Handover } from '../../devices/handover/handover.ts';
import { checkAbsolutePath } from './create.ts';
import type { Call, Services } from './handler.ts';
import { listPortableOptions } from '../../devices/forwarding.ts';

/**
 * Starts an existing mirror from its metadata, as `mdadm --assemble` does. Reports the resulting
 * leg states. With `force`, legs that are damaged or do not belong to the mirror are skipped, and
 * are reported in `leftOut`.
 */
export async function assemble(
  { legs: paths, name: requestedName, force, restart, ...overrides }: CommandArgs<'assemble'>,
  call: Call<'assemble'>,
): Promise<CommandResults['assemble']> {
  const { manager } = call;
  if (paths.length === 0) throw new ControlError('bad-argument', 'no legs were specified');
  for (const leg of paths) checkAbsolutePath(leg);
  const { device, leftOut } = await assembleAndList(call, paths, requestedName ?? null, {
    force: force === true,
    restart: restart === false ? false : undefined,
    ...overrides,
  });
  const { name } = device;
  await manager.incidents.flush();
  const [status] = await manager.status(name);
  if (status === undefined) throw new ControlError('no-device', `device ${name} does not exist`);
  const { sizeBytes } = device.exported;
  if (status.state === 'failed')
    throw new ControlError('io', `device ${name} was assembled, but has failed: ${status.reason}`);
  return {
    name,
    sizeBytes,
    uri: manager.options.getUri(name),
    state: status.state,
    waitsFor: status.waitsFor,
    legs: status.legs,
    leftOut,
  };
}

/**
 * Starts a mirror from the metadata on the given legs, and publishes a `device-created` event.
 * The mirror may be unknown to this daemon, or be a failed device here. If the mirror is running
 * but has lost all legs, it is stopped first, and its clients are disconnected. If this host
 * forwards to the mirror, the mirror replaces the forwarder, whose clients stay connected.
 * @param requestedName the device name, or null to use the name of the existing device or the
 *   name in the metadata
 * @throws ControlError with code `exists`, `busy`, `bad-leg` or `would-lose-data`
 */
async function assembleAndList(
  { manager, handover }: Pick<Services, 'manager' | 'handover'>,
  paths: readonly string[],
  requestedName: string | null,
  options: AssembleOptions,
): Promise<AssembleResult> {
  const opened = await openMirror(paths, options, manager.context);
  const { mirrorName, mirrorUuid } = opened.plan.assembly.authoritative;
  try {
    const known = manager.devices.findByMirror(mirrorUuid);
    if (known instanceof Device && known.kind === 'forward')
      return await failOver(manager, handover, known, opened, requestedName);
    await stopIfAllLegsLost(manager, mirrorUuid);
    const { name, record } = manager.devices.resolveAssembleTarget(
      mirrorUuid,
      mirrorName,
      requestedName,
    );
    if (record === null) await manager.context.store.checkWritable(`assemble device ${name}`);
    return await manager.withNameLock(name, async () => {
      const { device, leftOut } = await assembleDevice(name, opened, record, manager.context);
      await manager.addRunning(device);
      manager.log.info({ device: name, mirrorUuid, legs: paths.join(' ') }, 'device assembled');
      manager.publish(name, { kind: 'device-created', leg: null, how: 'assembled' });
      return { device, leftOut };
    });
  } catch (error) {
    await opened.legs.close();
    throw error;
  }
}

/** Takes the mirror over without asking the serving host, and puts it in the place of a forwarder. */
async function failOver(
  manager: DeviceManager,
  handover: Handover,
  forwarder: Device,
  opened: OpenedMirror,
  requestedName: string | null,
): Promise<AssembleResult> {
  const { name } = forwarder;
  if ((requestedName ?? name) !== name || opened.options.readOnly === true) {
    throw new ControlError(
      'exists',
      `device ${name} forwards to this mirror. To replace it, omit --name and --read-only`,
    );
  }
  const options = mergeOptions(
    listPortableOptions(forwarder.definition.options),
    opened.options.options ?? {},
  );
  const result = await manager.withNameLock(name, () =>
    handover.replaceForwarder(forwarder, { ...opened, options: { ...opened.options, options } }),
  );
  manager.publish(name, { kind: 'device-created', leg: null, how: 'assembled' });
  return result;
}

/**
 * Stops the running mirror with this UUID if it cannot write to any leg, and lists the device as
 * failed, so that the mirror can be assembled again from the new paths of the legs.
 */
async function stopIfAllLegsLost(manager: DeviceManager, mirrorUuid: string): Promise<void> {
  const device = manager.devices
    .listRunning()
    .find(({ definition }) => definition.mirrorUuid === mirrorUuid);
  if (device !== undefined && !(await device.canWrite())) await manager.stopWithoutLegs(device);
}
