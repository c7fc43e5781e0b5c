// The events that strike the pair, and the choice of those that strike together.
import { setTimeout as sleep } from 'node:timers/promises';

import { EXIT } from '../../../core/control/error.ts';
import type { MoveHost } from '../../support/process/move-hosts.ts';
import { pauseProcess } from '../../support/process/test-process.ts';
import type { Prng } from '../../support/util/prng.ts';
import { createTag } from '../client.ts';
import { check } from '../violation.ts';
import { ROLES, type Pair, type Role, type Roles } from './pair.ts';

interface Context {
  readonly pair: Pair;
  /** The host that the event strikes, or on which its command runs. */
  readonly host: MoveHost;
  /** The host that served the volume when the step began. */
  readonly server: MoveHost;
  /** What else happens in the step. A command may fail during any other event, and I/O may wait during a fault. */
  readonly beside: 'nothing' | 'command' | 'fault';
  /** Replaces the command with which the operator ends the event. HOST stands for the affected host. */
  readonly remedy?: string | undefined;
}

interface Event {
  /**
   * An `outage` ends by itself. A `loss` makes the volume give up a host, which only one event of a step may do.
   * An `isolated` fault would lose data or be an operator's mistake during another fault.
   */
  readonly kind: 'command' | 'outage' | 'loss' | 'isolated';
  run(context: Context): Promise<unknown>;
}

const COMMON_EVENTS = {
  move: { kind: 'command', run: (context) => runCommand(context, 'dmio move data') },
  'snapshot and resize': {
    kind: 'command',
    run: async (context) => {
      await runCommand(context, `dmio snapshot create data@s${createTag()} --label auto --keep 2`);
      await runCommand(context, 'dmio resize data +1M');
    },
  },
  migration: { kind: 'command', run: migrate },
  'restart of the guest': {
    kind: 'command',
    run: async ({ pair }) => {
      await pair.clients.guests[0]?.stop();
      pair.startClients();
    },
  },

  crash: { kind: 'outage', run: (context) => restartDaemon(context, 'SIGKILL') },
  upgrade: { kind: 'outage', run: (context) => restartDaemon(context, 'SIGTERM') },
  shutdown: { kind: 'outage', run: shutDown },

  'disk failure': { kind: 'isolated', run: failDisk },
  'upgrade of all hosts': {
    kind: 'isolated',
    run: (context) => restartDaemons(context, [...context.pair.hosts], 'SIGTERM'),
  },
} satisfies Record<string, Event>;

/** The events of a pair without a witness. */
const OPERATOR_EVENTS = {
  'power cut': { kind: 'outage', run: (context) => interrupt(context, die) },
  hang: { kind: 'outage', run: (context) => interrupt(context, hang) },
  partition: { kind: 'outage', run: (context) => interrupt(context, cutOff) },

  'death and failover': { kind: 'loss', run: (context) => lose(context, die) },
  'hang and failover': { kind: 'loss', run: (context) => lose(context, hang) },
  'partition and failover': { kind: 'loss', run: (context) => lose(context, cutOff) },
  'wake-up during a failover': { kind: 'isolated', run: wakeDuringFailover },
  'failover across a broken link': { kind: 'isolated', run: breakLink },
} satisfies Record<string, Event>;

/** The events of a pair with a witness. Only the last one runs `dmio failover`. */
const WITNESS_EVENTS = {
  'brief power cut': { kind: 'outage', run: (context) => silenceBriefly(context, die) },
  'brief hang': { kind: 'outage', run: (context) => silenceBriefly(context, hang) },
  'brief partition': { kind: 'outage', run: (context) => silenceBriefly(context, cutOff) },
  'broken link': { kind: 'outage', run: (context) => silenceBriefly(context, cutOneLink) },

  death: { kind: 'loss', run: (context) => leaveToWitness(context, die) },
  'long hang': { kind: 'loss', run: (context) => leaveToWitness(context, hang) },
  'long partition': { kind: 'loss', run: (context) => leaveToWitness(context, cutOff) },

  'witness dies': {
    kind: 'outage',
    run: ({ pair }) => stopWitness(pair, () => pair.etcd.start()),
  },
  'witness hangs': {
    kind: 'outage',
    run: async ({ pair }) => {
      pair.etcd.signal('SIGSTOP');
      await sleep(pair.prng.below(MAX_SILENCE_MS));
      pair.etcd.signal('SIGCONT');
    },
  },
  'witness is emptied': {
    kind: 'outage',
    run: ({ pair }) => stopWitness(pair, () => pair.etcd.wipe()),
  },
  'witness is restored': {
    kind: 'outage',
    run: ({ pair }) => stopWitness(pair, pair.backUpWitness()),
  },
  'death without a witness': { kind: 'isolated', run: loseHostAndWitness },
} satisfies Record<string, Event>;

const EVENTS = { ...COMMON_EVENTS, ...OPERATOR_EVENTS, ...WITNESS_EVENTS };

/** A little more than the longest time for which the daemons tolerate a silent host. */
const MAX_SILENCE_MS = 20_000;
/** A little less than the shortest time after which a host asks the witness, which is 8 heartbeats. */
const TOLERATED_SILENCE_MS = 6000;

type Strike = readonly [event: keyof typeof EVENTS, on: Role];

export interface Step {
  readonly guestOn: Role;
  readonly strikes: readonly [Strike] | readonly [Strike, Strike];
  /** True if no rival competes with the guest, so that the witness can never cost the guest its right to write. */
  readonly isAlone?: boolean;
  readonly followsAdvice?: boolean;
  readonly remedy?: string | undefined;
}

/** Returns a random step. Two thirds of the steps have two events. */
export function chooseStep(prng: Prng, hasWitness = false): Step {
  const events = { ...COMMON_EVENTS, ...(hasWitness ? WITNESS_EVENTS : OPERATOR_EVENTS) };
  const names = Object.keys(events) as Strike[0][];
  const commands = names.filter((name) => EVENTS[name].kind === 'command');
  const first: Strike = [prng.pick(names), prng.pick(ROLES)];
  const second: Strike = [
    prng.pick(prng.pick([names, commands, ['move'] as const])),
    prng.pick(ROLES),
  ];
  const kinds = [first, second].map(([name]) => EVENTS[name].kind);
  const witnessFaults = [first, second].filter(([name]) => name.startsWith('witness')).length;
  const haveSameTarget = witnessFaults === 0 ? first[1] === second[1] : witnessFaults === 2;
  const areCompatible =
    kinds.includes('command') ||
    (kinds.includes('outage') && !kinds.includes('isolated') && !haveSameTarget);
  const guestOn = prng.pick(ROLES);
  const strikes: Step['strikes'] = areCompatible && prng.ratio(3, 4) ? [first, second] : [first];
  return {
    guestOn,
    strikes,
    isAlone: hasWitness && strikes.every(([name]) => name !== 'migration') && prng.ratio(1, 2),
    followsAdvice: !hasWitness && prng.ratio(1, 2),
  };
}

/** Runs the events of a step concurrently. @throws Violation */
export function runStep(pair: Pair, step: Step): Promise<void> {
  const { guestOn, strikes, isAlone = false, followsAdvice, remedy } = step;
  const kinds = strikes.map(([name]) => EVENTS[name].kind);
  const hasTwoFaults = kinds.length > 1 && !kinds.includes('command');
  pair.clients.usesFua = hasTwoFaults;
  pair.clients.hasRivals = !isAlone;
  const strike = ([name, role]: Strike, i: number, host: MoveHost, server: MoveHost) => {
    const other = kinds[1 - i];
    const beside = other === undefined ? 'nothing' : other === 'command' ? other : 'fault';
    // A command needs some time to start, so a fault must often be late in order to interrupt it.
    const delayMs = beside === 'nothing' ? 0 : pair.prng.below(kinds[i] === 'command' ? 300 : 1000);
    return sleep(delayMs).then(() => {
      pair.log(`${name} on host ${host.name} (${role})`);
      return EVENTS[name].run({ pair, host, server, beside, remedy });
    });
  };
  const strikeAll = (roles: Roles): Promise<unknown> => {
    // Requests may fail if a server loses all its legs at once (docs/reference/failures.md).
    const losesAllLegs =
      hasTwoFaults && !pair.hasLeg(roles.server) && strikes.every(([, role]) => role !== 'server');
    const chosen = strikes.slice(0, losesAllLegs ? 1 : undefined);
    return Promise.all(chosen.map((one, i) => strike(one, i, roles[one[1]], roles.server)));
  };
  return pair.runStep(guestOn, strikeAll, followsAdvice);
}

async function runCommand({ pair, host, beside }: Context, command: string): Promise<void> {
  await (beside === 'nothing' ? pair.succeed(host, command) : pair.run(host, command));
}

/** Admits one of the rivals, and then completes or cancels the migration. */
async function migrate(context: Context): Promise<void> {
  const { pair, beside } = context;
  const { clients } = pair;
  clients.admissions += 1;
  await runCommand(context, 'dmio clients data --admit-one');
  // A move or a restart may end the admission.
  if (beside === 'nothing')
    await pair.waitFor('a rival is admitted', () => clients.guests.length > 1);
  await pair.waitForProgress();
  if (clients.guests.length > 1) await pair.prng.pick(clients.guests).stop();
  pair.startClients();
}

function restartDaemon(context: Context, signal: NodeJS.Signals): Promise<void> {
  return restartDaemons(context, [context.host], signal);
}

/**
 * Stops the daemons together, and starts them in a random order. On a busy machine, that can take so long that
 * the witness rightly counts a host as lost. Only a server that has stopped cleanly keeps its guests in any case.
 */
async function restartDaemons(
  { pair, server, beside }: Context,
  hosts: MoveHost[],
  signal: NodeJS.Signals,
): Promise<void> {
  const down = new Set(hosts);
  if (signal === 'SIGTERM' && beside === 'nothing') down.delete(server);
  const timer = setTimeout(() => {
    if (pair.options.hasWitness !== true || !pair.clients.hasRivals) return;
    for (const client of pair.clients.all) if (down.has(client.host)) client.mayBeRevoked = true;
  }, TOLERATED_SILENCE_MS);
  try {
    await Promise.all(hosts.map((host) => host.kill(signal)));
    pair.prng.shuffle(hosts);
    for (const host of hosts) {
      await pair.startDaemon(host);
      down.delete(host);
    }
  } finally {
    clearTimeout(timer);
  }
}

/** Follows the order of the systemd units. The other hosts must continue without any command. */
async function shutDown(context: Context): Promise<void> {
  const { pair, host, beside } = context;
  pair.stoppedHosts.add(host);
  await pair.clients.find(host)?.stop();
  await pair.run(host, 'dmio leave-peers');
  await host.kill('SIGTERM');
  const boot = await die(context);
  if (beside !== 'fault') await pair.waitForProgress();
  await boot();
}

/** Makes a host fall silent, and returns the function that brings it back. */
type Silence = (context: Context) => Promise<() => unknown>;

const die: Silence = async ({ pair, host }) => {
  const repair = pair.network.cut(host.name);
  await pair.cutPower(host);
  return async () => {
    repair();
    await pair.startDaemon(host);
    pair.stoppedHosts.delete(host);
    pair.startClients();
  };
};

const hang: Silence = ({ host: { daemon } }) => {
  if (daemon !== undefined) pauseProcess(daemon.pid);
  return Promise.resolve(() => daemon?.signal('SIGCONT'));
};

const cutOff: Silence = ({ pair, host }) => Promise.resolve(pair.network.cut(host.name));

const cutOneLink: Silence = ({ pair, host }) =>
  Promise.resolve(pair.network.cut(host.name, pair.prng.pick(pair.listOthers(host)).name));

/** Waits until one of `hosts` advises a failover of the silent host, if that keeps a guest waiting. */
async function waitForAdvice(context: Context, hosts: readonly MoveHost[]): Promise<MoveHost> {
  const { pair, host, server, beside } = context;
  const operator = pair.prng.pick(hosts);
  const isNeeded =
    beside !== 'fault' && (pair.hasLeg(host) || (host === server && beside === 'nothing'));
  const command = `dmio failover ${host.name}`;
  let advice: string[] = [];
  await pair.waitFor(
    () => `host ${operator.name} prints "${command}" instead of "${advice.join()}"`,
    async () => {
      if (!isNeeded || pair.clients.guests.every((guest) => guest.host === host)) return true;
      advice = await pair.listAdvice(operator);
      return advice.includes(command);
    },
  );
  return operator;
}

/** The host returns before the operator acts, so the printed command must be refused. */
async function interrupt(context: Context, silence: Silence): Promise<void> {
  const { pair, host, beside } = context;
  const bringBack = await silence(context);
  const operator = await waitForAdvice(context, pair.listOthers(host));
  if (beside !== 'nothing') await sleep(pair.prng.pick([0, 1000, 7000]));
  pair.log(`host ${host.name} returns`);
  await bringBack();
  if (beside !== 'fault') await checkRefusal(context, operator);
}

/** Two hosts lose each other, but the remaining one still reaches both. */
async function breakLink(context: Context): Promise<void> {
  const { pair, host } = context;
  const operator = pair.prng.pick(pair.listOthers(host));
  const repair = pair.network.cut(host.name, operator.name);
  await checkRefusal(context, operator);
  repair();
}

async function checkRefusal({ pair, host }: Context, operator: MoveHost): Promise<void> {
  const { code } = await pair.run(operator, `dmio failover ${host.name}`);
  check(
    code === EXIT.REFUSED,
    `the failover of host ${host.name} was not refused, although it answers`,
  );
}

/** Declares the host lost, and returns true if that has succeeded. */
async function failOver(context: Context, operator: MoveHost): Promise<boolean> {
  const { pair, host, remedy = 'dmio failover HOST' } = context;
  const client = pair.clients.find(host);
  if (client !== undefined) client.mayBeRevoked = true;
  const { code } = await pair.run(operator, remedy.replaceAll('HOST', host.name));
  if (code === 0) client?.revoke();
  return code === 0;
}

async function lose(context: Context, silence: Silence): Promise<void> {
  const { pair, host, beside } = context;
  const bringBack = await silence(context);
  const operator = await waitForAdvice(context, pair.listOthers(host));
  // A second fault can leave only an outdated leg, or take the operator's host down.
  let hasSucceeded = await failOver(context, operator);
  if (beside !== 'nothing' && (!hasSucceeded || pair.prng.ratio(1, 3)))
    hasSucceeded = await failOver(context, pair.prng.pick(pair.listOthers(host)));
  check(hasSucceeded || beside === 'fault', `the failover of host ${host.name} has failed`);
  if (beside !== 'fault') await pair.waitForProgress();
  pair.log(`host ${host.name} returns`);
  await bringBack();
  await provokeRevoked(context);
}

/** Either the failover is refused and harms no guest, or it succeeds and the host's guest is revoked. */
async function wakeDuringFailover(context: Context): Promise<void> {
  const { pair, host } = context;
  const bringBack = await pair.prng.pick([hang, cutOff])(context);
  const operator = await waitForAdvice(context, pair.listOthers(host));
  // The command gives up on the host after 5 seconds.
  const woken = sleep(pair.prng.between(4500, 7500)).then(() => {
    pair.log(`host ${host.name} returns`);
    return bringBack();
  });
  const [hasSucceeded] = await Promise.all([failOver(context, operator), woken]);
  const client = pair.clients.find(host);
  if (hasSucceeded) return provokeRevoked(context);
  check(client?.state !== 'revoked', 'a refused failover has revoked a guest');
  if (client !== undefined) client.mayBeRevoked = false;
}

/** Gives a revoked client its chances to write, also after a restart of its daemon and a move to its host. */
async function provokeRevoked(context: Context): Promise<void> {
  const { pair, host, beside } = context;
  const client = pair.clients.find(host);
  if (client?.state !== 'revoked') return;
  const waitForFailures = (): Promise<void> => {
    const goal = client.failures + 5;
    // Another event may be stopping the client.
    const isDone = (): boolean => client.failures >= goal || !pair.clients.all.has(client);
    return pair.waitFor(`${client.name} gets errors`, isDone);
  };
  await waitForFailures();
  if (beside !== 'nothing' && pair.prng.ratio(1, 2)) await restartDaemon(context, 'SIGKILL');
  await pair.run(host, 'dmio move data');
  await waitForFailures();
}

async function failDisk({ pair, host: chosen, beside, remedy }: Context): Promise<void> {
  const host = pair.hasLeg(chosen) ? chosen : pair.hosts[0];
  const operator = pair.prng.pick(pair.hosts);
  await pair.failDisk(host);
  let advice: string[] = [];
  await pair.waitFor(
    () => `host ${operator.name} advises replacing the leg instead of "${advice.join()}"`,
    async () => {
      advice = await pair.listAdvice(operator);
      return advice[0]?.startsWith('dmio leg replace') === true;
    },
  );
  await pair.waitForProgress();
  await pair.swapDisk(host);
  const command = remedy?.replaceAll('HOST', host.name) ?? advice[0] ?? '';
  // A move refuses the leg commands that arrive during it, and tells the operator to try again.
  for (let attempt = 0; beside === 'command' && attempt < 3; attempt += 1) {
    const { code, stderr } = await pair.run(operator, command);
    if (code === 0) return;
    check(/try again/i.test(stderr), `"${command}" has failed on host ${operator.name}`);
  }
  await pair.succeed(operator, command);
}

/**
 * Marks the clients whose place a rival may take. The guest on a host with a leg must survive a partition,
 * because that host asks the witness first. After a second fault, either side can be the one that continues.
 */
function permitRevocation({ pair, host, server, beside }: Context, silence: Silence): void {
  if (!pair.clients.hasRivals) return;
  const isLinkFault = silence === cutOff || silence === cutOneLink;
  const isSimple = beside === 'nothing' && pair.hasLeg(server);
  for (const client of pair.clients.all) {
    const isAtRisk = isLinkFault ? !isSimple || !pair.hasLeg(client.host) : client.host === host;
    if (isAtRisk || beside === 'fault') client.mayBeRevoked = true;
  }
}

/** The host returns before, during or after the failover. */
async function silenceBriefly(context: Context, silence: Silence): Promise<void> {
  const { pair, host } = context;
  permitRevocation(context, silence);
  const bringBack = await silence(context);
  await sleep(pair.prng.below(MAX_SILENCE_MS));
  pair.log(`host ${host.name} returns`);
  await bringBack();
}

/** A guest must write again without any command, unless there is a second fault or it may be on the silent host. */
async function leaveToWitness(context: Context, silence: Silence): Promise<void> {
  const { pair, host, beside } = context;
  permitRevocation(context, silence);
  const bringBack = await silence(context);
  const mayWait = beside === 'fault' || (!pair.clients.hasRivals && silence !== die);
  await (mayWait ? sleep(MAX_SILENCE_MS) : pair.waitForProgress());
  pair.log(`host ${host.name} returns`);
  await bringBack();
  await provokeRevoked(context);
}

async function stopWitness(pair: Pair, restart: () => Promise<void>): Promise<void> {
  // A loss in the same step is sometimes decided before the witness goes back in time.
  await sleep(pair.prng.pick([0, pair.prng.below(MAX_SILENCE_MS)]));
  pair.log('the witness stops');
  await pair.etcd.kill();
  await sleep(pair.prng.below(MAX_SILENCE_MS / 2));
  pair.log('the witness returns');
  await restart();
}

/** The double failure that needs an operator. The witness then returns with a record that misses the failover. */
async function loseHostAndWitness(context: Context): Promise<void> {
  await context.pair.etcd.kill();
  await lose(context, async () => {
    const boot = await die(context);
    return () => Promise.all([boot(), context.pair.etcd.start()]);
  });
}
