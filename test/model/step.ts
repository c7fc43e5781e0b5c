// One step: a few actions run concurrently with the clients, and the result is compared with the model.
import { setTimeout as sleep } from 'node:timers/promises';

import { Prng } from '../support/util/prng.ts';
import type { ClientStatus } from '../../core/control/clients.ts';
import { ControlError, EXIT } from '../../core/control/error.ts';
import type { Claim, Plan } from './action.ts';
import { STEP_FAULTS } from './actions/step-faults.ts';
import { checkError, listCauses, listStateCauses, type Cause } from './causes.ts';
import { Client, IoError } from './client.ts';
import { ABSENT, type Device, type FactValues } from './device.ts';
import type { Host } from './host.ts';
import { check } from './violation.ts';
import type { World } from './world.ts';

const CLIENTS_PER_DEVICE = 2;

export interface Task {
  readonly action: string;
  readonly device: Device;
  readonly plan: Plan;
  /** Undefined while the task runs, and null after a success. */
  error?: ControlError | null;
  /** The hosts that were down at some time during the task. */
  stoppedHosts?: readonly Host[];
  /** What could explain an error. */
  causes?: readonly Cause[];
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
  world.victims.clear();
  for (const victim of [...world.faults].flatMap(({ victims }) => victims)) world.onFault(victim);
  const watch = (work: Promise<unknown>): Promise<unknown> =>
    Promise.all([work, ...world.hosts.map((host) => watchStatus(world, host, work))]);
  for (const task of tasks) {
    const preparing = Promise.resolve(task.plan.prepare?.());
    await watch(world.waitFor(`preparing ${describeTask(task)}`, preparing));
  }
  const before = new Map(world.devices.map((device) => [device, new Map(device.facts)]));
  const earlierCauses = new Map(tasks.map((task) => [task, listStateCauses(task)]));
  for (const task of tasks) allowEffects(task);

  const hasError =
    world.isFaulty('state') || tasks.some(({ action }) => action === 'fail operation');
  const mayDisconnect = hasClaim('daemon');
  const state = { isRunning: true, mayDisconnect, mayFailToStart: mayDisconnect && hasError };
  const start = (task: Task, others?: Promise<unknown>): Promise<void> =>
    world.waitFor(describeTask(task), runTask(world, task, others));
  const isStepFault = ({ action }: Task): boolean => action in STEP_FAULTS;
  const others = Promise.all(
    tasks
      .filter((task) => !isStepFault(task))
      .map((task) => sleep(prng.pick([0, 0, 2, 10, 40])).then(() => start(task))),
  );
  const outcome = others.then(() => tasks.every(({ error }) => !error));
  const faults = tasks.filter(isStepFault).map((task) => start(task, outcome));
  const commands = Promise.all([outcome, ...faults]).finally(() => (state.isRunning = false));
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
        const isExplained = device.isAtRisk || ((error as IoError).isDisconnect && mayDisconnect);
        if (!(error instanceof IoError && isExplained)) throw error;
      }),
    );
  await watch(Promise.all([commands, ...clients]));

  for (const device of world.devices) applyEffects(device, tasks, before.get(device));
  await world.observe();
  for (const task of tasks) {
    task.causes = [...(earlierCauses.get(task) ?? []), ...listCauses(world, task, tasks)];
    checkError(task);
  }
  for (const device of world.devices) {
    device.mayExpectClients ||= state.mayDisconnect || hasClaim('clients') || device.isAtRisk;
    const leaving = dismissClients(device);
    await world.waitFor(`the clients of ${device.name} to leave`, leaving);
  }
  for (const task of tasks) {
    const verifying = Promise.resolve(task.plan.verify?.(task.error === null));
    await watch(world.waitFor(`checking ${describeTask(task)}`, verifying));
  }
}

/** Makes the daemons forget the clients of a step, and waits until a forwarder has reported that. */
async function dismissClients(device: Device): Promise<void> {
  const { name, host, forwarder, status, mayExpectClients } = device;
  if (!device.isRunning) return;
  device.mayExpectClients = false;
  if (forwarder === null && status?.expectedClients === undefined) return;
  const list = async (on: Host): Promise<readonly ClientStatus[]> =>
    (await on.call('clients', { name, action: 'list' })).clients;
  const forget = async (on: Host): Promise<void> => {
    const expected = (await list(on)).filter(({ state }) => state === 'expected');
    if (expected.length === 0) return;
    // A client of this test does not return after a disconnect, although its process lives on.
    check(mayExpectClients, `${name} expects a client that has left host ${on.name}`);
    await on.call('clients', { name, action: 'forget' });
  };
  if (forwarder !== null) {
    await forget(forwarder);
    while ((await list(host)).some(({ pid }) => pid !== process.pid)) await sleep(5);
  }
  await forget(host);
}

async function runTask(world: World, task: Task, others?: Promise<unknown>): Promise<void> {
  const stops = world.hosts.map((host) => (host.isDown ? -1 : host.stops));
  try {
    await task.plan.run(others);
    task.error = null;
  } catch (error) {
    if (!(error instanceof ControlError)) throw error;
    task.error = error;
  }
  task.stoppedHosts = world.hosts.filter((host, i) => host.stops !== stops[i]);
}

/** Sends requests until the commands have ended, and a few more, so that a stuck device is found. */
function runClient(
  world: World,
  device: Device,
  prng: Prng,
  state: { readonly isRunning: boolean; readonly mayFailToStart: boolean },
): Promise<void> {
  const { sectors } = device;
  // An exclusive device would take the clients of two hosts for different writers.
  const isShared = device.is('option exclusive', 'false');
  // The clients of a forwarder wait without a time limit for a mirror that has failed.
  const mayFail = state.mayFailToStart || device.isUnanchored || device.isAtRisk;
  const host = isShared && !mayFail ? prng.pick(device.hosts) : device.host;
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
  while (!(await Promise.race([ended, sleep(200, false)]))) {
    if (host.isDown) continue;
    const { stops } = host;
    await world
      .waitFor(`the status of host ${host.name}`, host.confirmFencing())
      .catch((error: unknown) => {
        if (host.stops === stops) throw error;
      });
  }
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
    const values = [...(done.length > 0 ? done : earlier), ...interrupted];
    device.setValues(fact, values);
    if (done.length > 0) device.doubts.delete(fact);
    if (interrupted.length > 0)
      device.doubts.set(fact, new Set([...(device.doubts.get(fact) ?? []), ...values]));
  }
  for (const { plan, error } of own)
    if (error && !isRefusal(error) && plan.mayChange) device.lateRules.push(plan.mayChange);
}

/** Returns true if the error promises that the command has changed nothing. */
function isRefusal({ code, exit }: ControlError): boolean {
  return exit !== EXIT.UNREACHABLE && !['io', 'no-space', 'timeout'].includes(code);
}
