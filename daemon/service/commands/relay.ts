/**
 * Lets a forwarding host run the commands that belong to the serving host.
 *
 * The command table says which commands are relayed, and with which arguments (`isRelayed`). Both hosts
 * apply that rule, because the serving host does not trust the sender. A command that is not relayed, or
 * that the serving host declines, runs on the forwarding host, which refuses it and names the serving host.
 * A command is never repeated, because a lost answer does not show whether the command has run.
 */
import { setTimeout as sleep } from 'node:timers/promises';

import { fallBackOn } from '../../../core/base/expected-errors.ts';
import {
  isCommand,
  isPublicCommand,
  parseCommand,
  type CommandArgs,
  type CommandResults,
  type RelayedCommandName,
} from '../../../core/control/commands.ts';
import { ControlError, isErrorCode } from '../../../core/control/error.ts';
import { isPeerLeg } from '../../../core/control/leg-name.ts';
import type { Forwarding } from '../../devices/forwarding.ts';
import type { DeviceManager } from '../../devices/manager.ts';
import { ask, NoAnswerError } from '../../devices/peers/messages.ts';
import type { PeerAnswer, PeerRequest } from '../../devices/peers/messages.ts';
import { parseRelayedResult } from '../../devices/peers/results.ts';
import { describeError, toErrorInfo } from '../../host/os/system-error.ts';
import type { CommandHandler } from '../control/server.ts';
import type { Call } from './handler.ts';

/** A rollback can take hours, so the wait ends only if the serving host stops answering other requests. */
const COMMAND_TIMEOUT_MS = 7 * 86_400_000;
const WATCH_INTERVAL_MS = 2000;
/** How long a resize waits for this host to learn the new size. */
const RESIZE_WAIT_MS = 10_000;
const RESIZE_POLL_MS = 20;

/** The arguments by which a relayed command names its devices. */
interface Named {
  readonly name?: string | undefined;
  readonly members?: readonly { readonly name: string }[] | undefined;
}

function listNames({ name, members }: Named): readonly string[] {
  return members?.map((member) => member.name) ?? (name === undefined ? [] : [name]);
}

/** Returns the first device's connection if this host forwards all devices of a command to one host. */
export function findServer({ devices }: DeviceManager, args: Named): Forwarding | null {
  const found = listNames(args).map((name) => devices.findRunning(name)?.forwarding ?? null);
  const [first = null] = found;
  return found.every((other) => other?.record.host === first?.record.host) ? first : null;
}

/**
 * Runs a command on the serving host. Returns null if that host declines it (`runRelayedCommand`).
 * @throws ControlError with the command's own error; with code `io` without a valid answer
 */
export async function relayCommand<C extends RelayedCommandName>(
  { target }: Forwarding,
  command: C,
  args: CommandArgs<C>,
  connection: AbortSignal,
): Promise<CommandResults[C] | null> {
  const ended = new AbortController();
  const signal = AbortSignal.any([connection, ended.signal]);
  const answer = await Promise.race([
    ask(target, { action: 'command', command, args }, { timeoutMs: COMMAND_TIMEOUT_MS, signal }),
    watchHost(target, signal),
  ])
    .catch((error: unknown) => {
      if (error instanceof ControlError && error.code === 'unsupported') return null;
      if (!(error instanceof NoAnswerError)) throw error;
      const doubt = isPublicCommand(command) ? '' : ' The command may or may not have run there.';
      throw new ControlError(
        'io',
        `${target.name} is served by host ${target.host}, but dmiod ${error.message}.${doubt} For the next step, run: dmio status ${target.name}`,
      );
    })
    .finally(() => ended.abort());
  if (answer === null) return null;
  if (answer.failure !== undefined) {
    const { code, message } = answer.failure;
    // For `dmio`, the code `unreachable` refers to the local daemon.
    throw new ControlError(isErrorCode(code) && code !== 'unreachable' ? code : 'io', message);
  }
  const result = parseRelayedResult(command, listNames(args), answer.value);
  if (result !== undefined) return result;
  throw new ControlError(
    'io',
    `host ${target.host} has run the command, but its result is invalid. Check that all hosts have the same version of dmiod`,
  );
}

/** Rejects when the host does not answer, or when `signal` is aborted. */
async function watchHost(target: Forwarding['target'], signal: AbortSignal): Promise<never> {
  for (;;) {
    await sleep(WATCH_INTERVAL_MS, undefined, { signal });
    await ask(target, { action: 'volume' }, { signal }).catch((error: unknown) => {
      if (error instanceof NoAnswerError) throw error;
    });
  }
}

/**
 * Runs the command of a forwarding host. A peer can change only a mirror whose legs are all on peers,
 * so that no command makes this host open a path, not even through the index of a leg.
 * @param run executes a command on this host, and never relays it
 * @throws ControlError with code `unsupported` if the command is declined; with code `busy` during a move
 */
export async function runRelayedCommand(
  { manager, signal }: Pick<Call<'ls'>, 'manager' | 'signal'>,
  name: string,
  { command, args }: PeerRequest<'command'>,
  run: CommandHandler,
): Promise<PeerAnswer<'command'>> {
  const declined = new ControlError('unsupported', `a peer cannot run this command on ${name}`);
  if (!isCommand(command)) throw declined;
  const parsed = await Promise.resolve()
    .then(() => parseCommand(command, args))
    // A newer host can send an argument that this version does not know.
    .catch(fallBackOn(['bad-request'], null));
  const names = parsed?.isRelayed === true ? listNames(parsed.args) : [];
  if (names[0] !== name) throw declined;
  await manager.starting.waitFor((one) => names.includes(one.name), signal);
  for (const definition of names.map((one) => manager.devices.findDefinition(one))) {
    if (definition?.forward !== undefined)
      throw new ControlError('busy', `${name} is moving to another host. Try again`);
    if (definition?.spec.kind !== 'mirror') throw declined;
    if (!isPublicCommand(command) && !definition.spec.legs.every(isPeerLeg)) throw declined;
  }
  try {
    return { value: await run({ id: 0, command, args }, signal) };
  } catch (error) {
    const { code, message } = toErrorInfo(error);
    return { failure: { code, message } };
  }
}

interface Sides<C extends RelayedCommandName> {
  readonly forwarding: Forwarding;
  /** Runs the command on the serving host, and returns null if that host declines it. */
  readonly there: () => Promise<CommandResults[C] | null>;
  readonly here: () => Promise<CommandResults[C]>;
}

type SharedHandler<C extends RelayedCommandName> = (
  args: CommandArgs<C>,
  call: Call<'ls'>,
  sides: Sides<C>,
) => Promise<CommandResults[C]>;

/** The commands that also concern the clients of the forwarding host. */
const SHARED_HANDLERS: { readonly [C in RelayedCommandName]?: SharedHandler<C> } = {
  // The clients of this host must be manageable while the serving host is down.
  clients: async (_args, _call, { forwarding, here, there }) => {
    const own = await here();
    const { host } = forwarding.record;
    const served = forwarding.problem ?? (await there().catch(describeError));
    if (served === null || typeof served === 'string') {
      const error = served ?? 'it does not report them to this host';
      return { ...own, server: { host, clients: [], forgotten: [], error } };
    }
    const { clients, forgotten } = served;
    return { ...own, server: { host, clients, forgotten, error: null } };
  },
  acknowledge: async ({ name }, _call, { here, there }) => {
    // The forwarder refuses the command unless its own attachment has a warning.
    const own = await here().catch((error: unknown) => {
      if (error instanceof ControlError && error.code === 'forwarded') return null;
      throw error;
    });
    const served = await there();
    if (served === null) return own ?? here();
    return { name, acknowledged: [...(own?.acknowledged ?? []), ...served.acknowledged] };
  },
  resize: async ({ name, reconnect }, { manager, attachments }, { forwarding, here, there }) => {
    const report = await there();
    if (report === null) return here();
    const { exported } = manager.devices.getRunning(name);
    const deadlineMs = performance.now() + RESIZE_WAIT_MS;
    forwarding.wake();
    while (exported.sizeBytes < report.sizeBytes && performance.now() < deadlineMs)
      await sleep(RESIZE_POLL_MS);
    if (exported.sizeBytes < report.sizeBytes)
      return {
        ...report,
        warnings: [...report.warnings, 'this host does not have the new size yet'],
      };
    const { attached, warnings } = await attachments.propagateSize(name);
    const closed = reconnect === true && {
      closedConnections:
        (report.closedConnections ?? 0) + (await manager.server.forceReconnect(name)),
    };
    return { ...report, attached, warnings: [...report.warnings, ...warnings], ...closed };
  },
};

/** Runs a relayed command for a forwarding device. `here` runs it on this host instead. */
export async function runOnServer<C extends RelayedCommandName>(
  command: C,
  args: CommandArgs<C>,
  call: Call<'ls'>,
  { forwarding, here }: Omit<Sides<C>, 'there'>,
): Promise<CommandResults[C]> {
  const there = () => relayCommand(forwarding, command, args, call.signal);
  const shared: SharedHandler<C> | undefined = SHARED_HANDLERS[command];
  if (shared !== undefined) return shared(args, call, { forwarding, here, there });
  return (await there()) ?? here();
}
