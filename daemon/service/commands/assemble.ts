// Implements `dmio assemble`.
import { assert } from '../../../core/base/assert.ts';
import { ControlError } from '../../../core/control/error.ts';
import type { CommandArgs, CommandResults } from '../../../core/control/commands.ts';
import { mergeOptions } from '../../../core/control/options.ts';
import { shellQuote } from '../../../core/control/shell-quote.ts';
import { parsePeerUri } from '../../../core/nbd/uri.ts';
import { Device } from '../../devices/device.ts';
import type { DeviceManager } from '../../devices/manager.ts';
import {
  type AssembleOptions,
  type AssembleResult,
  openMirror,
  assembleDevice,
  checkUnrecordedStart,
  resolvePeerLossPolicy,
  type OpenedMirror,
} from '../../devices/startup/assemble.ts';
import { createRevokedError } from '../../devices/handover/take.ts';
import {
  identifyAll,
  NoAnswerError,
  selectStates,
  type HostState,
} from '../../devices/peers/messages.ts';
import { FLUSH_COMMAND } from '../../legs/proxy-device.ts';
import { createWriter } from '../../legs/writer.ts';
import { getHostName, listOtherPeers } from '../../nbd/remote/peers.ts';
import type { HostRight } from '../../nbd/server/client-registry.ts';
import { checkAbsolutePath } from './create.ts';
import type { Call, Services } from './handler.ts';
import { listPortableOptions, type Forwarding } from '../../devices/forwarding.ts';

/**
 * Starts an existing mirror from its metadata, as `mdadm --assemble` does. Reports the resulting
 * leg states. With `force`, legs that are damaged or do not belong to the mirror are skipped, and
 * are reported in `leftOut`.
 */
export async function assemble(
  { legs: paths, name: requestedName, force, ...overrides }: CommandArgs<'assemble'>,
  call: Call<'assemble'>,
): Promise<CommandResults['assemble']> {
  const { manager } = call;
  if (paths.length === 0) throw new ControlError('bad-argument', 'no legs were specified');
  for (const leg of paths) checkAbsolutePath(leg);
  const { device, leftOut } = await assembleAndList(call, paths, requestedName ?? null, {
    force: force === true,
    ...overrides,
  });
  const { name } = device;
  await manager.context.store.cache.flush();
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
    const isVolume = paths.some(parsePeerUri) && options.readOnly !== true;
    const forwarding = known instanceof Device ? known.forwarding : null;
    const writers = isVolume
      ? await surveyWriters(known?.name ?? mirrorName, mirrorUuid, forwarding)
      : [];
    if (known instanceof Device && forwarding !== null)
      return await replaceForwarder({ manager, handover }, known, opened, requestedName, writers);
    await stopIfAllLegsLost(manager, mirrorUuid);
    const { name, record } = manager.devices.resolveAssembleTarget(
      mirrorUuid,
      mirrorName,
      requestedName,
    );
    if ((record?.mirror ?? null) === null) checkUnrecordedStart(opened);
    const isManaged =
      options.epoch !== undefined && resolvePeerLossPolicy(opened) === 'wait-for-fence';
    if (record === null && !isManaged)
      await manager.context.store.checkWritable(`assemble device ${name}`);
    return await manager.withNameLock(name, async () => {
      const { clients } = manager.server;
      // A device that has only failed to start still has a valid list of writers.
      if (isVolume && (record === null || record.takenOver !== undefined)) {
        if (record !== null && clients.hasLocalWriters(name))
          throw createRevokedError(name, getHostName());
        await clients.expectForwarders(name, writers);
      }
      const { device, leftOut } = await assembleDevice(name, opened, record, manager.context).catch(
        (error: unknown) => {
          if (record === null) clients.forgetForwarders(name);
          throw error;
        },
      );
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

/**
 * Makes a forwarder the server of its volume in a failover, and returns the new device.
 *
 * The lost host is locked out of this host's legs from their inspection until their claim. If that host returned
 * and made a leg stale in between, the start would be refused only after the claim, whose epoch would
 * then keep the lost host from using the leg too.
 * @param minEpoch the epoch that the witness has given to this host, if any. The lost host is then not contacted.
 * @throws ControlError as `dmio assemble`, in which case the device still forwards
 */
export function takeFromLostHost(
  services: Pick<Services, 'manager' | 'handover'>,
  forwarder: Device,
  host: string,
  minEpoch?: number,
): Promise<Device> {
  const { forwarding } = forwarder;
  assert(forwarding !== null, 'only a forwarder can take over');
  const ousted = minEpoch === undefined ? undefined : { host, minEpoch };
  return services.manager.server.owners.withHostLockedOut(forwarding.ownLegs, host, () =>
    inspectAndTake(services, forwarder, forwarding, ousted),
  );
}

/** @param ousted a host that must not be contacted, and the lowest epoch that outranks it */
async function inspectAndTake(
  services: Pick<Services, 'manager' | 'handover'>,
  forwarder: Device,
  forwarding: Forwarding,
  ousted: { readonly host: string; readonly minEpoch: number } | undefined,
): Promise<Device> {
  const { name } = forwarder;
  const { legs, mirrorUuid, epoch, holderId } = forwarding.record;
  if (legs.length === 0) throw new ControlError('bad-leg', `its legs are not on peers`);
  // The lost host may have claimed its own leg with a granted epoch that the other legs have not seen.
  const created = createWriter();
  const writer = { ...created, number: Math.max(created.number, epoch + 1, ousted?.minEpoch ?? 0) };
  // Both steps can wait for a silent host, so they run at the same time.
  const survey = surveyWriters(name, mirrorUuid, forwarding, ousted?.host);
  void Promise.allSettled([survey]);
  const opened = await openMirror(
    legs,
    { force: true, writer, lostHost: ousted?.host },
    services.manager.context,
  );
  try {
    if (opened.plan.assembly.authoritative.mirrorUuid !== mirrorUuid)
      throw new ControlError('bad-leg', `${legs.join(' and ')} now belong to another mirror`);
    const writers: HostRight[] = await survey;
    // Unlike an operator, the witness does not know that the host is off, so a guest may be waiting there.
    if (ousted !== undefined && (await flushOwnLegs(services.manager, forwarding)))
      writers.push({ id: holderId, host: ousted.host, hasYielded: true });
    return (await replaceForwarder(services, forwarder, opened, null, writers)).device;
  } catch (error) {
    await opened.legs.close();
    throw error;
  }
}

/**
 * Makes the writes durable that the lost server has acknowledged, and returns false if that fails. A guest of
 * that host may continue only afterward, because a forwarder completes a FLUSH without asking the server.
 */
async function flushOwnLegs({ devices }: DeviceManager, { ownLegs }: Forwarding): Promise<boolean> {
  const exports = ownLegs.flatMap((name) => devices.findRunning(name) ?? []);
  const results = await Promise.all(
    exports.map(({ runner }) => runner.call('block', FLUSH_COMMAND)),
  );
  return results.every(({ errno }) => errno === 0);
}

/**
 * Asks the other peers about a volume whose server has left no list of writers, and returns the hosts
 * that keep their right to write: those that have writers now, and those that do not answer and had
 * the right at this host's last contact with the server. A host that was declared lost is not among them.
 * @throws ControlError with code `busy` if a peer serves the volume, or if this host must not serve it
 */
async function surveyWriters(
  name: string,
  mirrorUuid: string,
  forwarding: Forwarding | null,
  oustedHost?: string,
): Promise<HostState['writers']> {
  if (forwarding?.isRevoked === true) throw createRevokedError(name, getHostName());
  const hosts = listOtherPeers().filter((host) => host !== oustedHost);
  const answers = await identifyAll(hosts, name);
  const states = selectStates(answers, mirrorUuid);
  const isStarting = (host: string): boolean => {
    const answer = answers.get(host);
    return answer instanceof ControlError && answer.code === 'busy';
  };
  const server = states.find(({ role }) => role === 'serve')?.host ?? hosts.find(isStarting);
  if (server !== undefined) {
    const remedy =
      forwarding === null
        ? `dmio create ${shellQuote(name)} --forward ${shellQuote(server)} && dmio move`
        : 'dmio move';
    throw new ControlError(
      'busy',
      `cannot take over ${name}: host ${server} answers, and serves it. To serve it here, run: ${remedy} ${shellQuote(name)}`,
    );
  }
  const present = states.flatMap(({ id, writers }) => writers.filter((one) => one.id === id));
  const silent = (forwarding?.writers ?? []).filter(
    ({ host }) => host !== forwarding?.record.host && answers.get(host) instanceof NoAnswerError,
  );
  return [...present, ...silent].filter(({ host }) => forwarding?.lostHosts.has(host) !== true);
}

/** Takes the mirror over without the serving host, and puts it in the place of a forwarder. */
async function replaceForwarder(
  { manager, handover }: Pick<Services, 'manager' | 'handover'>,
  forwarder: Device,
  opened: OpenedMirror,
  requestedName: string | null,
  writers: readonly HostRight[],
): Promise<AssembleResult> {
  const { name } = forwarder;
  if ((requestedName ?? name) !== name || opened.options.readOnly === true) {
    throw new ControlError(
      'exists',
      `device ${name} forwards to this mirror. To replace it, omit --name and --read-only`,
    );
  }
  checkUnrecordedStart(opened);
  const options = mergeOptions(
    listPortableOptions(forwarder.definition.options),
    opened.options.options ?? {},
  );
  const result = await manager.withNameLock(name, () =>
    handover.replaceForwarder(
      forwarder,
      { ...opened, options: { ...opened.options, options } },
      writers,
    ),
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
