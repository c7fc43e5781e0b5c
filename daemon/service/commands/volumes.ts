/**
 * Implements `dmio create --on` and `dmio remove --delete-legs`. A volume is a mirror on one host, a
 * forwarder on the others, and a leg on each. It has the same name on all peers.
 *
 * Both commands keep no state of their own. They ask the hosts what exists, and do what is left, so
 * that the same command continues after an interruption.
 */
import { ignore } from '../../../core/base/expected-errors.ts';
import { formatBytes, sectorsCeil, sectorsToBytes } from '../../../core/base/units.ts';
import type { CommandArgs, CommandResults } from '../../../core/control/commands.ts';
import { ControlError, isControlError } from '../../../core/control/error.ts';
import { toLegDeviceName } from '../../../core/control/leg-name.ts';
import { validateDeviceName } from '../../../core/control/name.ts';
import { chooseStoreBytes } from '../../../core/control/snapshots.ts';
import { computeMinLegSectors } from '../../../core/mirror/format/layout.ts';
import { isActiveState } from '../../../core/mirror/legs/leg-state.ts';
import { formatPeerUri, parsePeerUri } from '../../../core/nbd/uri.ts';
import type { Device } from '../../devices/device.ts';
import { ask, CHANGE_TIMEOUT, type PeerAnswer } from '../../devices/peers/messages.ts';
import { getExtendableFile } from '../../legs/reserve-metadata.ts';
import { describeError, toErrorInfo } from '../../host/os/system-error.ts';
import { getHostName, listOtherPeers, requirePeers } from '../../nbd/remote/peers.ts';
import { findLegHost } from '../../legs/extendable.ts';
import { getStoreSectors } from '../../state/spec/new-store.ts';
import { create } from './create.ts';
import type { Call, Services } from './handler.ts';
import { deleteFile } from './leg-files.ts';
import { remove } from './remove.ts';

/** No default region is smaller, so a leg that is sized for this one has enough space for its bitmaps. */
const REGION_BYTES = 512 * 1024;

/** Returns the role of the device `name` on this host, and the legs of its mirror. */
export function describeVolume({ manager }: Services, name: string): PeerAnswer<'volume'> {
  const { forward, spec } = manager.devices.findDefinition(name) ?? {};
  const legs = (forward ?? spec)?.legs.filter((leg) => parsePeerUri(leg) !== null) ?? [];
  return { role: !manager.has(name) ? 'none' : forward ? 'forward' : 'serve', legs };
}

/** Asks all peers about the volume. The value for an unreachable host is the reason. */
async function survey(name: string): Promise<Map<string, PeerAnswer<'volume'> | string>> {
  const askHost = async (host: string) =>
    [host, await ask({ host, name }, { action: 'volume' }).catch(describeError)] as const;
  return new Map(await Promise.all([getHostName(), ...listOtherPeers()].map(askHost)));
}

/**
 * Creates the legs, the mirror on this host, and a forwarder on each other host of `on`.
 * @throws ControlError. Unless the message says otherwise, the new leg files have been deleted again.
 */
export async function createVolume(
  { on = [], ...args }: CommandArgs<'create'>,
  call: Call<'create'>,
): Promise<CommandResults['create']> {
  const { name } = args;
  const { hosts, mirror } = parsePlaces(on, args);
  const running = call.manager.devices.findRunning(name);
  const isRepeated =
    running?.definition.spec.legs.join() === mirror.join() &&
    running.exported.sizeBytes === (args.sizeBytes ?? running.exported.sizeBytes);
  for (const [host, found] of await survey(name)) {
    if (typeof found === 'string' && hosts.includes(host))
      throw new ControlError('io', `cannot create ${name}: ${found}`);
    if (typeof found === 'string' || found.role === 'none' || isRepeated) continue;
    if (hosts.includes(host) || host === getHostName() || found.legs.length > 0)
      throw new ControlError('exists', `device ${name} already exists on host ${host}`);
  }
  const report = isRepeated
    ? {
        name,
        sizeBytes: running.exported.sizeBytes,
        uri: call.manager.options.getUri(name),
        createdLegs: [],
        warnings: [`${name} exists already, and keeps its data and options`],
      }
    : await createMirror({ ...args, mirror }, call);
  for (const host of hosts) {
    await addForwarder(name, host).catch((error: unknown) => {
      const { code, message } = toErrorInfo(error);
      throw new ControlError(
        code,
        `${name} runs only on this host: ${message}. Repeat the command`,
      );
    });
  }
  return report;
}

/** Returns the hosts and the legs for arguments of the form HOST or HOST/DEVICE. */
function parsePlaces(on: readonly string[], args: CommandArgs<'create'>) {
  const legName = toLegDeviceName(args.name);
  const places = on.map((place) => {
    const [host = '', ...device] = place.split('/');
    return { host, device: device.length === 0 ? legName : device.join('/') };
  });
  const hosts = places.map(({ host }) => host);
  requirePeers(...hosts);
  const problem =
    [args.name, ...places.map(({ device }) => device)].map(validateDeviceName).find(Boolean) ??
    ((new Set(hosts).size < hosts.length && '--on names a host twice') ||
      ((args.mirror ?? args.linear ?? args.forward) !== undefined && '--on chooses the legs') ||
      (!args.sizeBytes && places.some(({ device }) => device === legName) && '--on needs --size'));
  if (problem !== false) throw new ControlError('bad-argument', problem);
  return { hosts, mirror: places.map(({ host, device }) => formatPeerUri(host, device)) };
}

async function createMirror(
  args: CommandArgs<'create'> & { readonly mirror: string[] },
  call: Call<'create'>,
): Promise<CommandResults['create']> {
  const { name, mirror, sizeBytes = 0, snapshotSpacePercent: percent } = args;
  const snapshotSpaceBytes =
    percent === undefined ? args.snapshotSpaceBytes : chooseStoreBytes(sizeBytes, percent);
  const geometry = {
    sectors: sectorsCeil(sizeBytes) + getStoreSectors({ snapshotSpaceBytes }),
    regionSectors: sectorsCeil(args.regionSizeBytes ?? REGION_BYTES),
  };
  const files: (PeerAnswer<'leg-create'> & { host: string })[] = [];
  try {
    for (const host of mirror.flatMap((leg) => findLegHost(name, leg) ?? []))
      files.push({ host, ...(await requestLegFile({ host, name }, geometry, false)) });
    // An interrupted command can leave superblocks on legs that have never held data.
    const areBlank = files.filter(({ isBlank }) => isBlank).length === mirror.length;
    const options = { onPeerLoss: 'wait-for-fence', ...args.options } as const;
    const report = await create(
      { ...args, options, force: args.force === true || areBlank, replacesMirror: areBlank },
      call,
    );
    const warnings = files
      .filter(({ spareBytes }) => spareBytes < sizeBytes)
      .map(
        ({ host, spareBytes }) =>
          `warning: ${name} will need ${formatBytes(sizeBytes)} when fully written, but host ${host} has only ${formatBytes(spareBytes)} to spare`,
      );
    return { ...report, warnings };
  } catch (error) {
    // A leg that stays behind is blank, so that the next attempt uses it.
    for (const { host } of files.filter(({ isCreated }) => isCreated))
      await ask({ host, name }, { action: 'leg-delete' }, CHANGE_TIMEOUT).catch(
        ignore(isControlError),
      );
    throw error;
  }
}

function requestLegFile(
  target: { readonly host: string; readonly name: string },
  { sectors, regionSectors }: { readonly sectors: number; readonly regionSectors: number },
  force: boolean,
): Promise<PeerAnswer<'leg-create'>> {
  const sizeBytes = sectorsToBytes(computeMinLegSectors(sectors, regionSectors));
  const dataBytes = sectorsToBytes(sectors);
  return ask(target, { action: 'leg-create', sizeBytes, dataBytes, force }, CHANGE_TIMEOUT);
}

async function addForwarder(name: string, host: string): Promise<void> {
  if (host === getHostName()) return;
  await ask({ host, name }, { action: 'forward', host: getHostName() }, CHANGE_TIMEOUT);
}

/** Has a peer provide its leg file and its forwarder, if `leg` is such a file and is not in use. */
export async function provideLeg({ name, runner }: Device, leg: string): Promise<void> {
  const host = findLegHost(name, leg);
  if (host === undefined) return;
  const { spec, legs } = await runner.call('status', null);
  const known = legs.find((one) => findLegHost(name, one.leg) === host);
  if (spec.kind !== 'mirror' || (known !== undefined && isActiveState(known.state))) return;
  await addForwarder(name, host);
  await requestLegFile({ host, name }, spec, known !== undefined);
}

/**
 * Removes a device, and deletes its leg files. A volume is removed from all peers.
 * @throws ControlError as `remove`; without `force`, with code `io` if a host of the volume is unreachable
 */
export async function removeWithLegs(
  args: CommandArgs<'remove'>,
  call: Call<'remove'>,
): Promise<CommandResults['remove']> {
  const { name } = args;
  const { devices } = call.manager;
  const { forward, spec } = devices.findDefinition(name) ?? {};
  const legs: readonly string[] = (forward ?? spec)?.legs ?? [];
  // Only an open file is known to be the leg, because a path can come to refer to something else.
  const open = devices.findRunning(name)?.currentLegs;
  const files = legs.filter((leg) => open && getExtendableFile(open, leg)?.isDeleted() === false);
  const own = describeVolume(call, name);
  const isVolume = own.legs.length > 0 || (own.role === 'none' && listOtherPeers().length > 0);
  const report = await (isVolume ? removeVolume(args, own.legs) : remove(args, call));
  for (const file of files) await deleteFile(file);
  const deletedLegs = [...(report.deletedLegs ?? []), ...files];
  const kept = legs.filter((leg) => !deletedLegs.includes(leg));
  const warnings = [...(report.warnings ?? []), ...kept.map((leg) => `leg ${leg} was not deleted`)];
  return { name, notInSync: [], deletedLegs, warnings };
}

async function removeVolume(
  { name, force = false }: CommandArgs<'remove'>,
  ownLegs: readonly string[],
): Promise<CommandResults['remove']> {
  const reached: string[] = [];
  const members: string[] = [];
  const warnings: string[] = [];
  const deletedLegs: string[] = [];
  for (const [host, found] of await survey(name)) {
    if (typeof found !== 'string') {
      reached.push(host);
      // Another device can have the same name on a host that has no part in the volume.
      if (!found.legs.some((leg) => ownLegs.includes(leg) || findLegHost(name, leg) !== undefined))
        continue;
      // The serving host goes first, because it refuses if any host has clients.
      if (found.role === 'serve') members.unshift(host);
      else members.push(host);
    } else if (force || !ownLegs.some((leg) => parsePeerUri(leg)?.host === host)) {
      warnings.push(`${found}. If it has a part of ${name}, repeat the command when it is back`);
    } else {
      throw new ControlError(
        'io',
        `cannot remove ${name}: ${found}. To skip that host, use --force`,
      );
    }
  }
  for (const host of members)
    warnings.push(
      ...(await ask({ host, name }, { action: 'remove', force }, CHANGE_TIMEOUT)).warnings,
    );
  for (const host of reached) {
    const { isDeleted } = await ask({ host, name }, { action: 'leg-delete' }, CHANGE_TIMEOUT);
    if (isDeleted) deletedLegs.push(formatPeerUri(host, toLegDeviceName(name)));
  }
  if (members.length + deletedLegs.length > 0)
    return { name, notInSync: [], deletedLegs, warnings };
  throw new ControlError('no-device', [`device ${name} does not exist`, ...warnings].join('; '));
}
