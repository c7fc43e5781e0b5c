// One step: a few actions run concurrently with the clients, and the result is compared with the model.
import { setTimeout as sleep } from 'node:timers/promises';

import { Prng } from '../../core/base/prng.ts';
import type { ClientStatus } from '../../core/control/clients.ts';
import { ControlError, EXIT, type ErrorCode } from '../../core/control/error.ts';
import type { Claim, Plan } from './action.ts';
import { Client, IoError } from './client.ts';
import { ABSENT, type Device, type FactValues } from './device.ts';
import type { Host } from './host.ts';
import { check } from './violation.ts';
import type { World } from './world.ts';

const CLIENTS_PER_DEVICE = 2;
/** No fault or race excuses these errors. */
const FORBIDDEN: readonly ErrorCode[] = [
  'internal',
  'bad-request',
  'bad-image',
  'untracked-change',
];

export interface Task {
  readonly action: string;
  readonly device: Device;
  readonly plan: Plan;
  /** Undefined while the task runs, and null after a success. */
  error?: ControlError | null;
}

export function describeTask({ action, device, plan }: Task): string {
  return `${action} ${device.name} ${plan.text ?? ''}`.trim();
}

/** Runs the tasks and checks the outcome. @throws Violation */
export async function runStep(
  world: World,
  tasks: readonly Task[],
  prng: Prng,
  hasClients: boolean,
): Promise<void> {
  const hasClaim = (claim: Claim, device?: Device): boolean =>
    tasks.some(
      (task) => (device ?? task.device) === task.device && task.plan.claims?.includes(claim),
    );
  const isCalm = tasks.length === 1 && world.faults.size === 0 && world.devices.every(isSettled);
  const watch = (work: Promise<unknown>): Promise<unknown> =>
    Promise.all([work, ...world.hosts.map((host) => watchStatus(world, host, work))]);
  for (const task of tasks) {
    const preparing = Promise.resolve(task.plan.prepare?.());
    await watch(world.waitFor(`preparing ${describeTask(task)}`, preparing));
  }
  const before = new Map(world.devices.map((device) => [device, new Map(device.facts)]));
  for (const task of tasks) allowEffects(task);

  const state = { isRunning: true, mayDisconnect: hasClaim('daemon') };
  const commands = Promise.all(
    tasks.map(async (task) => {
      await sleep(prng.pick([0, 0, 2, 10, 40]));
      task.error = await world.waitFor(describeTask(task), runTask(task));
    }),
  ).finally(() => (state.isRunning = false));
  // To save time, most steps leave the other devices idle. A fault must not stop those, however.
  const isBusy = (device: Device): boolean =>
    tasks.some((task) => task.device === device) ||
    hasClaim('storage') ||
    [...world.faults].some(({ isBlocking }) => isBlocking);
  const clients = world.devices
    .filter((device) => prng.ratio(1, 4) || isBusy(device))
    .filter((device) => hasClients && device.isOpen && !hasClaim('content', device))
    .flatMap((device) => Array.from({ length: CLIENTS_PER_DEVICE }, () => device))
    .map((device) =>
      runClient(world, device, new Prng(prng.u32()), state).catch((error: unknown) => {
        const mayDisconnect = state.mayDisconnect || hasClaim('clients', device);
        if (!(error instanceof IoError && error.isDisconnect && mayDisconnect)) throw error;
      }),
    );
  await watch(Promise.all([commands, ...clients]));

  for (const task of tasks) checkError(task, isCalm, state.mayDisconnect);
  for (const device of world.devices) applyEffects(device, tasks, before.get(device));
  await world.observe();
  for (const device of world.devices) {
    const leaving = dismissClients(device, state.mayDisconnect || hasClaim('clients'));
    await world.waitFor(`the clients of ${device.name} to leave`, leaving);
  }
  for (const task of tasks) {
    const verifying = Promise.resolve(task.plan.verify?.());
    await watch(world.waitFor(`checking ${describeTask(task)}`, verifying));
  }
}

/** Makes the daemons forget the clients of a step, and waits until a forwarder has reported that. */
async function dismissClients(device: Device, mayBeExpected: boolean): Promise<void> {
  const { name, host, forwarder, status } = device;
  if (forwarder === null && status?.expectedClients === undefined) return;
  const list = async (on: Host): Promise<readonly ClientStatus[]> =>
    (await on.call('clients', { name, action: 'list' })).clients;
  const forget = async (on: Host): Promise<void> => {
    const expected = (await list(on)).filter(({ state }) => state === 'expected');
    if (expected.length === 0) return;
    // A client of this test does not return after a disconnect, although its process lives on.
    check(mayBeExpected, `${name} expects a client that has left host ${on.name}`);
    await on.call('clients', { name, action: 'forget' });
  };
  if (forwarder !== null) {
    await forget(forwarder);
    while ((await list(host)).some(({ pid }) => pid !== process.pid)) await sleep(5);
  }
  await forget(host);
}

function isSettled({ status, content, isOpen }: Device): boolean {
  return status?.state === 'in-sync' && isOpen && content.damage.size === 0;
}

async function runTask({ plan }: Task): Promise<ControlError | null> {
  try {
    await plan.run();
    return null;
  } catch (error) {
    if (error instanceof ControlError) return error;
    throw error;
  }
}

/** Sends requests until the commands have ended, and a few more, so that a stuck device is found. */
function runClient(
  world: World,
  device: Device,
  prng: Prng,
  state: { readonly isRunning: boolean },
): Promise<void> {
  const { sectors } = device;
  // An exclusive device would take the clients of two hosts for different writers.
  const host = device.is('option exclusive', 'false') ? prng.pick(device.hosts) : device.host;
  const send = async (client: Client): Promise<void> => {
    for (let count = 0; state.isRunning; count += 1) {
      await client.sendRandom(prng, sectors);
      // Slow down, so that the work of a step does not depend on the load of the machine.
      await sleep(Math.min(count * count, 200) / 2);
    }
    for (let count = 0; count < 2; count += 1) await client.sendRandom(prng, sectors);
  };
  const description = `a client of ${device.name} on host ${host.name}`;
  return world.waitFor(description, Client.use(device, send, { host }));
}

/** Requires the status to answer during `work`, and confirms the fencing that a mirror waits for. */
async function watchStatus(world: World, host: Host, work: Promise<unknown>): Promise<void> {
  const ended = work.then(
    () => true,
    () => true,
  );
  const poll = async (): Promise<void> => {
    for (const { name, waitsFor } of (await host.call('status', {})).devices) {
      if (waitsFor.length === 0) continue;
      // The leg may have returned meanwhile. The clients would reveal a device that stays suspended.
      await host.call('confirm-fenced', { name, force: true }).catch(() => undefined);
    }
  };
  while (!(await Promise.race([ended, sleep(200, false)]))) {
    if (host.isDown) continue;
    const { stops } = host;
    await world.waitFor(`the status of host ${host.name}`, poll()).catch((error: unknown) => {
      if (host.stops === stops) throw error;
    });
  }
}

function checkError(task: Task, isCalm: boolean, mayDisconnect: boolean): void {
  const { error, plan } = task;
  if (error === null || error === undefined) return;
  const isAllowed =
    error.code === 'unreachable' ? mayDisconnect : !isCalm && !FORBIDDEN.includes(error.code);
  check(
    isAllowed || plan.refusals?.includes(error.code) === true,
    `${describeTask(task)} failed with ${error.code}: ${error.message}`,
  );
}

/** From its start, a command may have had its effect. */
function allowEffects({ device, plan }: Task): void {
  if (plan.mayChange !== undefined) device.changeRules.push(plan.mayChange);
  for (const [fact, value] of Object.entries(plan.effects ?? {}))
    device.setValues(fact, [...device.getValues(fact), value]);
}

/**
 * Narrows the facts down to what the outcomes allow. A fact has the value of any command that has
 * succeeded, or else its earlier value. A command that was interrupted may also have taken effect.
 */
function applyEffects(
  device: Device,
  tasks: readonly Task[],
  before: FactValues | undefined,
): void {
  const own = tasks.filter((task) => task.device === device);
  for (const fact of new Set(own.flatMap(({ plan }) => Object.keys(plan.effects ?? {})))) {
    const setters = own.filter(({ plan }) => plan.effects?.[fact] !== undefined);
    const getValue = ({ plan }: Task): string => plan.effects?.[fact] ?? '';
    const done = setters.filter(({ error }) => error === null).map(getValue);
    const interrupted = setters
      .filter(({ error }) => error && !isRefusal(error))
      .flatMap((task) => [getValue(task), task.plan.partialEffects?.[fact] ?? getValue(task)]);
    const earlier = before?.get(fact) ?? [ABSENT];
    device.setValues(fact, [...(done.length > 0 ? done : earlier), ...interrupted]);
  }
}

/** Returns true if the error promises that the command has changed nothing. */
function isRefusal({ code, exit }: ControlError): boolean {
  return exit !== EXIT.UNREACHABLE && !['io', 'no-space', 'timeout'].includes(code);
}
