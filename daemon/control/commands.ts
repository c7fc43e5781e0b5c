/** What each command of the control protocol does. */
import { resolve } from 'node:path';
import { ControlError } from '../../core/control/error.ts';
import { isLegUri } from '../../core/control/leg-name.ts';
import { parseArgs } from '../../core/control/messages.ts';
import type { CommandArgs, CommandName, CommandResults } from '../../core/control/messages.ts';
import { PROTOCOL_VERSION, VERSION } from '../../core/control/version.ts';
import { absoluteTable, fromFolder } from '../config/load.ts';
import { externalFolderOf, legsError, mapMetadataPath } from '../devices/create/spec.ts';
import type { Attachments } from '../attach/attachments.ts';
import type { EngineName } from '../uring/select-engine.ts';
import type { Device } from '../devices/device.ts';
import { notInSyncOf } from '../devices/close.ts';
import { clear, load, resume, suspend } from '../devices/reconfigure/reload.ts';
import { resize } from '../devices/reconfigure/resize.ts';
import { changeRules } from '../devices/reconfigure/restart-mirror.ts';
import { isSafe } from '../../core/control/redundancy.ts';
import type { DeviceDetails, TableChangeReport } from '../../core/control/status.ts';
import type { DeviceManager } from '../devices/manager.ts';
import type { DeviceRequest } from '../devices/create/spec.ts';
import type { History } from '../monitoring/stats-history.ts';
import type { Handler } from './server.ts';
import { ALL_TARGET_TYPES } from '../table/table.ts';
import type { BuildContext } from '../devices/context.ts';

export interface CommandContext {
  readonly manager: DeviceManager;
  readonly history: History;
  /** True for a device that the config file brings back. */
  readonly isConfigured: (name: string) => boolean;
  /** Where the config file differs from what the device has become, a sentence each. */
  readonly warningsOf: (name: string) => readonly string[];
  readonly uriOf: (name: string) => string | null;
  readonly engine: EngineName;
  readonly attachments: Attachments;
  /** A device is no more. */
  readonly removed: () => void;
  /** Another try with a device that is failed. @throws ControlError why it is so still */
  readonly startAgain: (name: string) => Promise<void>;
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
  remove: async ({ name, force }, { manager, isConfigured, attachments, removed }) => {
    // It may have no connection now, and be mounted.
    const [attached] = force === true ? [] : attachments.of(name);
    if (attached !== undefined) {
      const remedy = `To remove it anyway, use --force. To detach it first, run: dmio detach ${name}`;
      throw new ControlError(
        'busy',
        `cannot remove device ${name}: it is attached as ${attached}. ${remedy}`,
      );
    }
    const last = await manager.remove(name, force === true, () => attachments.drop(name));
    removed();
    return { name, inConfig: isConfigured(name), notInSync: notInSyncOf(last) };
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
      const attached = attachments.of(device.name);
      const mounts = attachments.mountsOf(device.name);
      return { ...device, attached, mounts, safe: isSafe(device) };
    });
    return { safe: devices.every(({ safe }) => safe), devices };
  },
  attach: (args, { manager, attachments }) => {
    manager.refuseFailed(args.name);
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
  wait: ({ name, ...wanted }, { manager }, signal) => manager.wait(name, wanted, signal),
  suspend: ({ name, flush }, context, signal) =>
    changeTable(name, context, signal, (device) => suspend(device, flush !== false)),
  resume: async ({ name }, context, signal) => {
    if (context.manager.isFailed(name)) await context.startAgain(name);
    return changeTable(name, context, signal, async (device) => {
      const { sizeBytes } = device.exported;
      await resume(device);
      const after = device.exported.sizeBytes;
      if (after !== sizeBytes) context.attachments.tellSize(name, after);
    });
  },
  reload: ({ name, table, cwd, force }, context, signal) =>
    changeTable(name, context, signal, async (device, build) => {
      await device.runner.call('check-not-held', null);
      await load(device, absoluteTable(table, cwd ?? '/'), force === true, build);
    }),
  clear: ({ name }, context, signal) => changeTable(name, context, signal, clear),
  resize: resizeDevice,
  checksums: async ({ name, keep }, { manager, warningsOf }, signal) => {
    const checksums = keep ? ('on' as const) : ('off' as const);
    const rules = keep ? { checksums } : { checksums, verifyReads: false };
    await manager.change(name, (device) => changeRules(device, rules), signal);
    return { name, checksums, warnings: warningsOf(name) };
  },
  message: async ({ name, sector, words }, { manager }) => ({
    name,
    answer: await manager.message(name, sector ?? 0, words),
  }),
  'confirm-fenced': ({ name, legs = [], force }, { manager }) =>
    manager.legsOf(name).giveUp(legs, force === true),
  'leg-add': ({ name, leg, ...options }, context, signal) =>
    addLeg(name, { leg, replaces: null }, options, context, signal),
  'leg-replace': ({ name, old, leg, ...options }, context, signal) =>
    addLeg(name, { leg, replaces: old }, options, context, signal),
  'leg-fail': async ({ name, leg }, { manager }, signal) => ({
    name,
    ...(await manager.legsOf(name).fail(leg, signal)),
  }),
  'leg-remove': async ({ name, leg }, { manager, warningsOf }, signal) => {
    const removed = await manager.legsOf(name).remove(leg, signal);
    return { name, ...removed, warnings: warningsOf(name) };
  },
  'leg-re-add': async ({ name, leg, force, create: mayCreate }, context, signal) => {
    const by = force === true ? 'force' : 'operator';
    const legs = context.manager.legsOf(name);
    const returned = await legs.readd(leg, by, mayCreate === true, signal);
    return { name, ...returned, warnings: context.warningsOf(name) };
  },
  scrub: ({ name, action, repair, from, anew }, { manager }) =>
    manager.scrub(name, {
      action,
      repair: repair ?? 'none',
      from: from ?? null,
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

export function makeHandler(context: CommandContext): Handler {
  return async ({ command, args }, signal) => {
    // One command, its arguments and its function: the union of all three is too wide for TypeScript.
    const run = COMMANDS[command] as (...all: unknown[]) => unknown;
    return run(parseArgs(command, args), context, signal);
  };
}

const MAP_CELLS = 512;
const LAST_EVENTS = 20;

async function overview(
  { open }: CommandArgs<'overview'>,
  { manager, history }: CommandContext,
  signal: AbortSignal,
): Promise<CommandResults['overview']> {
  const detailsOf = async (name: string): Promise<DeviceDetails> => {
    const [[status], { events }, lastHour] = await Promise.all([
      manager.status(name, MAP_CELLS),
      manager.eventsSince(0, name, 0, signal),
      history.of(name).catch(() => null),
    ]);
    const map = status?.regionMap ?? null;
    return { name, map, history: lastHour, events: events.slice(-LAST_EVENTS) };
  };
  // A page may have a device open that has been removed: that takes nothing from the other pages.
  const [devices, asked] = await Promise.all([
    manager.status(),
    Promise.allSettled(open.map(detailsOf)),
  ]);
  const details = asked.flatMap((one) => (one.status === 'fulfilled' ? [one.value] : []));
  return { devices, details };
}

async function changeTable(
  name: string,
  { manager, warningsOf }: CommandContext,
  signal: AbortSignal,
  change: (device: Device, context: BuildContext) => Promise<void>,
): Promise<TableChangeReport> {
  const { isSuspended, inactive } = await manager.change(name, change, signal);
  return {
    name,
    state: isSuspended ? 'SUSPENDED' : 'ACTIVE',
    tables: inactive === null ? ['live'] : ['live', 'inactive'],
    warnings: warningsOf(name),
  };
}

async function resizeDevice(
  { name, sizeBytes }: CommandArgs<'resize'>,
  { manager, attachments, warningsOf }: CommandContext,
  signal: AbortSignal,
): Promise<CommandResults['resize']> {
  let beforeBytes = 0;
  const change = async (found: Device, build: BuildContext): Promise<void> => {
    await found.runner.call('check-not-held', null);
    beforeBytes = found.exported.sizeBytes;
    await resize(found, sizeBytes ?? null, build);
  };
  const device = await manager.change(name, change, signal);
  const bytes = device.exported.sizeBytes;
  const told = attachments.tellSize(name, bytes);
  const warnings = [...told.warnings, ...warningsOf(name)];
  return { name, beforeBytes, sizeBytes: bytes, ...told, warnings };
}

async function create(
  args: CommandArgs<'create'>,
  { manager, uriOf }: CommandContext,
): Promise<CommandResults['create']> {
  const { name } = args;
  const { device, createdLegs } = await manager.create(requestOf(args));
  const { sizeBytes } = device.exported;
  return { name, sizeBytes, uri: uriOf(name), createdLegs };
}

async function assemble(
  { legs: paths, name: asked, force, metadata, onPeerLoss, cwd, restart }: CommandArgs<'assemble'>,
  { manager, uriOf }: CommandContext,
): Promise<CommandResults['assemble']> {
  if (paths.length === 0) throw new ControlError('bad-argument', 'no legs were specified');
  for (const leg of paths) refuseRelative(leg);
  const { device, leftOut } = await manager.assemble(paths, asked ?? null, {
    force: force === true,
    restart: restart === false ? false : undefined,
    onPeerLoss,
    folder: externalFolderOf(mapMetadataPath(metadata, (path) => resolve(cwd ?? '/', path))),
  });
  const { name } = device;
  const [status] = await manager.status(name);
  if (status === undefined) throw new ControlError('no-device', `device ${name} does not exist`);
  const { sizeBytes } = device.exported;
  return {
    name,
    sizeBytes,
    uri: uriOf(name),
    state: status.state,
    onPeerLoss: status.onPeerLoss,
    waitsFor: status.waitsFor,
    legs: status.legs,
    leftOut,
  };
}

async function addLeg(
  name: string,
  { leg, replaces }: { readonly leg: string; readonly replaces: string | null },
  options: Omit<CommandArgs<'leg-add'>, 'name' | 'leg'>,
  { manager, warningsOf }: CommandContext,
  signal: AbortSignal,
): Promise<CommandResults['leg-add']> {
  refuseRelative(leg);
  const legs = manager.legsOf(name);
  const how = {
    writeMostly: options.writeMostly === true,
    force: options.force === true,
    create: options.create === true,
    replaces,
  };
  const added = await legs.add(leg, how, signal);
  return { name, ...added, warnings: warningsOf(name) };
}

/** The daemon stands elsewhere than the user. */
function refuseRelative(leg: string): void {
  const problem = legsError([leg, leg]);
  if (problem !== undefined) throw new ControlError('bad-argument', problem);
  if (isLegUri(leg) || resolve(leg) === leg) return;
  throw new ControlError('bad-argument', `leg ${leg}: expected an absolute path`);
}

function requestOf(args: CommandArgs<'create'>): DeviceRequest {
  const { cwd, force, ...rest } = args;
  for (const leg of args.mirror ?? []) if (leg !== '') refuseRelative(leg);
  return {
    ...rest,
    ...fromFolder(args, cwd ?? '/'),
    source: 'create',
    assumeClean: args.assumeClean === true,
    readOnly: args.readOnly === true,
    mayCreate: true,
    createHint: 'to create it, use --size SIZE',
    content: force === true ? { kind: 'take' } : refusalOf(args),
    metadata: 'new',
  };
}

/** Legs that are called equal, and tables, which may call them so, are not always copied. */
function refusalOf({ assumeClean, table }: CommandArgs<'create'>): DeviceRequest['content'] {
  const verb = assumeClean === true || table !== undefined ? 'may' : 'would';
  const force = 'To continue anyway, use --force';
  return {
    kind: 'refuse',
    remedy: `the first leg ${verb} be copied over it. ${force}`,
    remedyOfFirst: `as the first leg, it keeps its data, which ${verb} be copied over the other legs. ${force}`,
  };
}
