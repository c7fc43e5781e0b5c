/**
 * Runs the commands of the control socket. The dispatcher enforces everything that a command declares
 * (core/control/commands.ts), so a handler neither checks the state of its device nor locks it.
 */
import type { CommandHandler } from '../control/server.ts';
import { parseCommand, isPublicCommand, type CommandName } from '../../../core/control/commands.ts';
import { ControlError } from '../../../core/control/error.ts';
import { splitSnapshotName } from '../../../core/control/name.ts';
import type { Device } from '../../devices/device.ts';
import type { StartingDevice } from '../../devices/starting.ts';
import { assemble } from './assemble.ts';
import { CLIENT_HANDLERS } from './clients.ts';
import { create } from './create.ts';
import { DEVICE_HANDLERS } from './devices.ts';
import { failover } from './failover.ts';
import type { Handlers, Services } from './handler.ts';
import { LEG_HANDLERS } from './legs.ts';
import { findServer, runOnServer } from './relay.ts';
import { remove } from './remove.ts';
import { REPORT_HANDLERS } from './reports.ts';
import { set } from './set.ts';
import { SNAPSHOT_HANDLERS } from './snapshots.ts';
import { checkLegsDeletable } from '../../devices/snapshots/holds.ts';
import { createVolume, removeWithLegs } from './volumes.ts';

const HANDLERS: Handlers = {
  create: (args, call) => (args.on === undefined ? create : createVolume)(args, call),
  assemble,
  failover,
  remove: async (args, call) => {
    if (args.deleteLegs !== true) return remove(args, call);
    await checkLegsDeletable(call.manager.devices.findRunning(args.name));
    return removeWithLegs(args, call);
  },
  set,
  ...DEVICE_HANDLERS,
  ...LEG_HANDLERS,
  ...CLIENT_HANDLERS,
  ...SNAPSHOT_HANDLERS,
  ...REPORT_HANDLERS,
};

/**
 * Returns the function that validates the arguments of a request, waits for the starting devices that
 * the command needs, applies the command's rule and lock, and runs its handler.
 * @param relays false for the commands of peers, which must not be passed on again
 */
export function createCommandHandler(services: Services, relays = true): CommandHandler {
  const { manager } = services;
  return async ({ command, args: input }, signal) => {
    const { args, requires, isImmediate, isRelayed } = parseCommand(command, input);
    // TypeScript cannot correlate the name of a command with its types.
    const handle = HANDLERS[command] as (args: unknown, call: unknown) => unknown;
    const references = args as DeviceReferences;
    if (!isImmediate) await manager.starting.waitFor(selectAwaited(command, references), signal);
    const run = (device?: Device): unknown => handle(args, { ...services, signal, device });
    const here = async (): Promise<unknown> =>
      await (requires === undefined
        ? run()
        : manager.withDevice(references.name ?? '', requires, run, signal));
    const forwarding = relays && isRelayed ? findServer(manager, references) : null;
    if (forwarding === null) return here();
    const relay = runOnServer as (...parameters: unknown[]) => Promise<unknown>;
    return relay(command, args, { ...services, signal }, { forwarding, here });
  };
}

/**
 * Restricts a handler for the status socket (`dmiod --status-socket`). Access to the control socket
 * is equivalent to root access, so an unprivileged `dmio monitor` needs a socket through which nothing
 * can be changed or opened.
 */
export function allowOnlyStatusCommands(handle: CommandHandler): CommandHandler {
  return async (request, signal) => {
    if (isPublicCommand(request.command)) return handle(request, signal);
    throw new ControlError(
      'unreachable',
      `cannot run ${request.command}: the status socket is read-only. To use the control socket, run dmio with sudo`,
    );
  };
}

/** The arguments by which commands refer to devices and legs. */
interface DeviceReferences {
  readonly name?: string | undefined;
  readonly members?: readonly { readonly name: string }[] | undefined;
  readonly leg?: string | undefined;
  readonly mirror?: readonly string[] | undefined;
  readonly linear?: string | undefined;
}

/**
 * Returns a test for the devices that must have started before the command runs: the device that the
 * command names, and the devices whose legs the command would open before they are locked. A command
 * without a name waits for all devices. So does `assemble`, which finds its device by UUID.
 */
function selectAwaited(
  command: CommandName,
  { name, members, leg, mirror = [], linear }: DeviceReferences,
): (device: StartingDevice) => boolean {
  if (members !== undefined) return (device) => members.some((one) => one.name === device.name);
  if (name === undefined || command === 'assemble') return () => true;
  const { device: ownName } = splitSnapshotName(name);
  const legs = [leg, linear, ...mirror];
  return (device) => device.name === ownName || device.legs.some((one) => legs.includes(one));
}
