/**
 * Implements the commands that `dmio` sends over the daemon's control socket.
 *
 * core/control/messages.ts defines the arguments and results. Most handlers apply defaults and
 * delegate to the device manager (daemon/devices) or to `Attachments`, which connects devices to
 * the kernel's /dev/nbdN.
 */
import { resolve } from 'node:path';
import { ControlError } from '../../core/control/error.ts';
import { isLegUri } from '../../core/control/leg-name.ts';
import { parseArgs } from '../../core/control/messages.ts';
import type { CommandArgs, CommandName, CommandResults } from '../../core/control/messages.ts';
import { PROTOCOL_VERSION, VERSION } from '../../core/control/version.ts';
import { resolveTablePaths, resolvePathOptions } from '../config/load.ts';
import { parseExternalDir, validateLegs, mapMetadataPath } from '../devices/create/spec.ts';
import type { Attachments } from '../attach/attachments.ts';
import type { EngineName } from '../uring/select-engine.ts';
import type { Device } from '../devices/device.ts';
import { listOutOfSyncLegs } from '../devices/close.ts';
import {
  clearInactiveTable,
  loadTable,
  resumeDevice,
  suspendDevice,
} from '../devices/reconfigure/reload.ts';
import { growDevice } from '../devices/reconfigure/resize.ts';
import { changeMirrorPolicy } from '../devices/reconfigure/restart-mirror.ts';
import { isRedundant } from '../../core/control/redundancy.ts';
import type { DeviceDetails, TableChangeReport } from '../../core/control/status.ts';
import type { DeviceManager } from '../devices/manager.ts';
import type { DeviceRequest } from '../devices/create/spec.ts';
import type { StatsHistory } from '../monitoring/stats-history.ts';
import type { CommandHandler } from './server.ts';
import { ALL_TARGET_TYPES } from '../table/table.ts';
import type { DeviceContext } from '../devices/context.ts';

/** The parts of the daemon that the commands use. */
export interface CommandContext {
  readonly manager: DeviceManager;
  readonly history: StatsHistory;
  /**
   * Returns true if the config file defines the device, which will therefore return after a
   * removal.
   */
  readonly isConfigured: (name: string) => boolean;
  /**
   * Returns one sentence for each difference between the device and its entry in the config file.
   */
  readonly getWarnings: (name: string) => readonly string[];
  readonly getUri: (name: string) => string | null;
  readonly engine: EngineName;
  readonly attachments: Attachments;
  /** Called after a device has been removed. */
  readonly onRemoved: () => void;
  /**
   * Tries again to start a failed device.
   * @throws ControlError if the device still cannot start
   */
  readonly retryStart: (name: string) => Promise<void>;
}

type Commands = {
  readonly [C in CommandName]: (
    args: CommandArgs<C>,
    context: CommandContext,
    signal: AbortSignal,
  ) => CommandResults[C] | Promise<CommandResults[C]>;
};

const COMMANDS: Commands = {
  create,
  assemble,
  remove: async ({ name, force }, { manager, isConfigured, attachments, onRemoved }) => {
    // An attached device may be mounted even if the kernel has no NBD connection at the moment.
    const [attached] = force === true ? [] : attachments.listNbdPaths(name);
    if (attached !== undefined) {
      const hint = `To remove it anyway, use --force. To detach it first, run: dmio detach ${name}`;
      throw new ControlError(
        'busy',
        `cannot remove device ${name}: it is attached as ${attached}. ${hint}`,
      );
    }
    const lastState = await manager.remove(name, force === true, () =>
      attachments.forceDetach(name),
    );
    onRemoved();
    return { name, inConfig: isConfigured(name), notInSync: listOutOfSyncLegs(lastState) };
  },
  ls: async (_, { manager }) => {
    const found = await manager.status();
    const devices = found.map(({ name, sizeBytes, target, state, uri }) => {
      return { name, sizeBytes, target, state, uri };
    });
    return { devices };
  },
  status: async ({ name, cells }, { manager, attachments }) => {
    const found = await manager.status(name, cells);
    const devices = found.map((device) => {
      const attached = attachments.listNbdPaths(device.name);
      const mounts = attachments.listMounts(device.name);
      return { ...device, attached, mounts, safe: isRedundant(device) };
    });
    return { safe: devices.every(({ safe }) => safe), devices };
  },
  attach: (args, { manager, attachments }) => {
    manager.checkRunning(args.name);
    return attachments.attach(args);
  },
  detach: ({ target }, { attachments }) => attachments.detach(target),
  attached: (_, { attachments }) => attachments.report(),
  'status-dm': async ({ name }, { manager }) => ({ devices: await manager.statusLines(name) }),
  pair: async ({ name }, { manager }) => ({ pairs: await manager.pairs(name) }),
  table: async ({ name }, { manager }) => ({ devices: await manager.tables(name) }),
  info: async ({ name }, { manager }) => ({ devices: await manager.info(name) }),
  targets: () => ({
    targets: [...ALL_TARGET_TYPES]
      .sort((a, b) => (a.name < b.name ? -1 : 1))
      .map(({ name, version }) => ({ name, version })),
  }),
  deps: async ({ name }, { manager }) => ({ name, deps: await manager.deps(name) }),
  version: (_, { engine }) => ({
    version: VERSION,
    protocol: PROTOCOL_VERSION,
    pid: process.pid,
    node: process.version,
    engine,
  }),
  wait: ({ name, ...condition }, { manager }, signal) => manager.wait(name, condition, signal),
  suspend: async ({ name, flush }, context, signal) => {
    const suspend = (device: Device): Promise<void> => suspendDevice(device, flush !== false);
    return reportTables(await context.manager.runExclusive(name, suspend, signal), context);
  },
  resume: async ({ name }, context, signal) => {
    if (context.manager.isFailed(name)) await context.retryStart(name);
    const resume = async (device: Device): Promise<void> => {
      const { sizeBytes } = device.exported;
      await resumeDevice(device);
      const after = device.exported.sizeBytes;
      if (after !== sizeBytes) context.attachments.propagateSize(name, after);
    };
    return reportTables(await context.manager.runExclusive(name, resume, signal), context);
  },
  reload: async ({ name, table, cwd, force }, context, signal) => {
    const load = async (device: Device, build: DeviceContext): Promise<void> => {
      await device.runner.call('check-not-awaiting-peer', null);
      await loadTable(device, resolveTablePaths(table, cwd ?? '/'), force === true, build);
    };
    return reportTables(await context.manager.modify(name, load, signal), context);
  },
  clear: async ({ name }, context, signal) =>
    reportTables(await context.manager.runExclusive(name, clearInactiveTable, signal), context),
  resize: resizeDevice,
  checksums: async ({ name, keep }, { manager, getWarnings }, signal) => {
    const checksums = keep ? ('on' as const) : ('off' as const);
    const rules = keep ? { checksums } : { checksums, verifyReads: false };
    await manager.modify(name, (device) => changeMirrorPolicy(device, rules), signal);
    return { name, checksums, warnings: getWarnings(name) };
  },
  message: async ({ name, sector, words }, { manager }) => ({
    name,
    answer: await manager.message(name, sector ?? 0, words),
  }),
  'confirm-fenced': ({ name, legs = [], force }, { manager }) =>
    manager.getLegManager(name).confirmFenced(legs, force === true),
  'leg-add': ({ name, leg, ...options }, context, signal) =>
    addLeg(name, { leg, replaces: null }, options, context, signal),
  'leg-replace': ({ name, old, leg, ...options }, context, signal) =>
    addLeg(name, { leg, replaces: old }, options, context, signal),
  'leg-fail': async ({ name, leg }, { manager }, signal) => ({
    name,
    ...(await manager.getLegManager(name).fail(leg, signal)),
  }),
  'leg-remove': async ({ name, leg }, { manager, getWarnings }, signal) => {
    const removed = await manager.getLegManager(name).remove(leg, signal);
    return { name, ...removed, warnings: getWarnings(name) };
  },
  'leg-re-add': async ({ name, leg, force, create: mayCreate }, context, signal) => {
    const by = force === true ? 'force' : 'operator';
    const legs = context.manager.getLegManager(name);
    const result = await legs.reAdd(leg, by, mayCreate === true, signal);
    return { name, ...result, warnings: context.getWarnings(name) };
  },
  scrub: ({ name, action, repair, from, force, anew }, { manager }) =>
    manager.scrub(name, {
      action,
      repair: repair ?? 'none',
      from: from ?? null,
      force: force === true,
      anew: anew === true,
    }),
  resync: ({ name, action, minBytesPerSecond, maxBytesPerSecond }, { manager }) =>
    manager.resync(name, {
      action,
      minBytesPerSecond: minBytesPerSecond ?? null,
      maxBytesPerSecond: maxBytesPerSecond ?? null,
    }),
  stats: ({ name, latencies }, { manager }) => manager.stats(name, latencies),
  overview,
  events: ({ name, after, waitMs }, { manager }, signal) =>
    manager.eventsSince(after ?? 0, name, waitMs ?? 0, signal),
};

/** Returns the handler that validates the arguments of a request and runs its command. */
export function createCommandHandler(context: CommandContext): CommandHandler {
  return async ({ command, args }, signal) => {
    // TypeScript cannot correlate the command name with its argument and result types, so a cast is
    // needed.
    const run = COMMANDS[command] as (...all: unknown[]) => unknown;
    return run(parseArgs(command, args), context, signal);
  };
}

/**
 * The width of the region map in an overview. Each cell summarizes the state of a range of regions.
 */
const MAP_CELLS = 512;
const OVERVIEW_EVENT_COUNT = 20;

/**
 * Returns the status of all devices for the dashboard. For the devices in `open`, the result also
 * contains the region map, the I/O history and recent events.
 */
async function overview(
  { open }: CommandArgs<'overview'>,
  { manager, history }: CommandContext,
  signal: AbortSignal,
): Promise<CommandResults['overview']> {
  const getDetails = async (name: string): Promise<DeviceDetails> => {
    const [[status], { events }, lastHour] = await Promise.all([
      manager.status(name, MAP_CELLS),
      manager.eventsSince(0, name, 0, signal),
      history.getReport(name).catch(() => null),
    ]);
    const map = status?.regionMap ?? null;
    return { name, map, history: lastHour, events: events.slice(-OVERVIEW_EVENT_COUNT) };
  };
  // A dashboard page may still show a removed device, and that error must not affect the other
  // pages.
  const [devices, results] = await Promise.all([
    manager.status(),
    Promise.allSettled(open.map(getDetails)),
  ]);
  const details = results.flatMap((item) => (item.status === 'fulfilled' ? [item.value] : []));
  return { devices, details };
}

function reportTables(
  { name, isSuspended, inactive }: Device,
  { getWarnings }: CommandContext,
): TableChangeReport {
  return {
    name,
    state: isSuspended ? 'SUSPENDED' : 'ACTIVE',
    tables: inactive === null ? ['live'] : ['live', 'inactive'],
    warnings: getWarnings(name),
  };
}

/** Grows a device and reports the new size to its attached /dev/nbdN devices. */
async function resizeDevice(
  { name, sizeBytes }: CommandArgs<'resize'>,
  { manager, attachments, getWarnings }: CommandContext,
  signal: AbortSignal,
): Promise<CommandResults['resize']> {
  let beforeBytes = 0;
  const change = async (found: Device, build: DeviceContext): Promise<void> => {
    await found.runner.call('check-not-awaiting-peer', null);
    beforeBytes = found.exported.sizeBytes;
    await growDevice(found, sizeBytes ?? null, build);
  };
  const device = await manager.modify(name, change, signal);
  const bytes = device.exported.sizeBytes;
  const notified = attachments.propagateSize(name, bytes);
  const warnings = [...notified.warnings, ...getWarnings(name)];
  return { name, beforeBytes, sizeBytes: bytes, ...notified, warnings };
}

async function create(
  args: CommandArgs<'create'>,
  { manager, getUri }: CommandContext,
): Promise<CommandResults['create']> {
  const { name } = args;
  const { device, createdLegs } = await manager.create(argsToDeviceRequest(args));
  const { sizeBytes } = device.exported;
  return { name, sizeBytes, uri: getUri(name), createdLegs };
}

/** Starts an existing mirror from its metadata, and reports the resulting state of the legs. */
async function assemble(
  {
    legs: paths,
    name: requestedName,
    force,
    metadata,
    onPeerLoss,
    cwd,
    restart,
  }: CommandArgs<'assemble'>,
  { manager, getUri }: CommandContext,
): Promise<CommandResults['assemble']> {
  if (paths.length === 0) throw new ControlError('bad-argument', 'no legs were specified');
  for (const leg of paths) checkAbsolutePath(leg);
  const { device, leftOut } = await manager.assemble(paths, requestedName ?? null, {
    force: force === true,
    restart: restart === false ? false : undefined,
    onPeerLoss,
    metadataDir: parseExternalDir(mapMetadataPath(metadata, (path) => resolve(cwd ?? '/', path))),
  });
  const { name } = device;
  const [status] = await manager.status(name);
  if (status === undefined) throw new ControlError('no-device', `device ${name} does not exist`);
  const { sizeBytes } = device.exported;
  return {
    name,
    sizeBytes,
    uri: getUri(name),
    state: status.state,
    onPeerLoss: status.onPeerLoss,
    waitsFor: status.waitsFor,
    legs: status.legs,
    leftOut,
  };
}

/**
 * Adds a leg to a mirror. `replaces` names a leg to remove once the new leg is in sync, or is null.
 */
async function addLeg(
  name: string,
  { leg, replaces }: { readonly leg: string; readonly replaces: string | null },
  options: Omit<CommandArgs<'leg-add'>, 'name' | 'leg'>,
  { manager, getWarnings }: CommandContext,
  signal: AbortSignal,
): Promise<CommandResults['leg-add']> {
  checkAbsolutePath(leg);
  const legs = manager.getLegManager(name);
  const addOptions = {
    writeMostly: options.writeMostly === true,
    force: options.force === true,
    create: options.create === true,
    replaces,
  };
  const added = await legs.add(leg, addOptions, signal);
  return { name, ...added, warnings: getWarnings(name) };
}

/**
 * Throws unless `leg` is a valid URI or a normalized absolute path. Relative paths are rejected
 * because the daemon's working directory differs from the user's.
 */
function checkAbsolutePath(leg: string): void {
  const errorText = validateLegs([leg, leg]);
  if (errorText !== undefined) throw new ControlError('bad-argument', errorText);
  if (isLegUri(leg) || resolve(leg) === leg) return;
  throw new ControlError('bad-argument', `leg ${leg}: expected an absolute path`);
}

/**
 * Converts the arguments of `create` to a request for the device manager. `force` permits legs that
 * contain data.
 */
function argsToDeviceRequest(args: CommandArgs<'create'>): DeviceRequest {
  const { cwd, force, ...rest } = args;
  for (const leg of args.mirror ?? []) if (leg !== '') checkAbsolutePath(leg);
  return {
    ...rest,
    ...resolvePathOptions(args, cwd ?? '/'),
    source: 'create',
    assumeClean: args.assumeClean === true,
    readOnly: args.readOnly === true,
    mayCreate: true,
    createHint: 'to create it, use --size SIZE',
    content: force === true ? { kind: 'accept' } : buildContentPolicy(args),
    metadata: 'new',
  };
}

/**
 * Returns the policy that refuses legs with existing data, including the advice for the error
 * message. The advice says "may" instead of "would" with `--assume-clean` or a table (which can
 * specify `nosync`), because the first leg is then not always copied.
 */
function buildContentPolicy({
  assumeClean,
  table,
}: CommandArgs<'create'>): DeviceRequest['content'] {
  const verb = assumeClean === true || table !== undefined ? 'may' : 'would';
  const force = 'To continue anyway, use --force';
  return {
    kind: 'refuse',
    hint: `the initial resync ${verb} overwrite it. ${force}`,
    firstLegHint: `because it is the first leg, its data would be kept and ${verb} overwrite the other legs. ${force}`,
  };
}
