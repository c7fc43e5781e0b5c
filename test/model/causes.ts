// The rule that every error needs a cause. A fault, a state or a concurrent command explains only
// certain error codes, and only for commands that use the affected device. Without a cause, a command
// must succeed, apart from the refusals that its plan declares.
import type { ErrorCode } from '../../core/control/error.ts';
import { ACTIONS } from './actions/all.ts';
import type { Device } from './device.ts';
import { KILLED } from './host.ts';
import type { Task } from './step.ts';
import type { Leg } from './storage/legs.ts';
import { check } from './violation.ts';
import type { World } from './world.ts';

const CODES = {
  'a stopped daemon': ['unreachable', 'io', 'busy', 'timeout', 'not-movable'],
  'a killed dmio': ['unreachable'],
  'a faulty state directory': ['io', 'no-space'],
  'a faulty backup disk': ['io', 'no-space', 'bad-image'],
  'a faulty leg': ['io', 'no-space', 'timeout', 'busy', 'bad-leg', 'no-leg', 'not-movable'],
  'a faulty leg whose data would be lost': ['would-lose-data'],
  'a wait for fencing': ['io', 'busy'],
  'a fault on the last leg': ['io', 'no-space', 'timeout', 'busy', 'would-lose-data', 'bad-leg'],
  'a leg that is out of sync': ['busy'],
  'a leg that is being replaced': ['no-leg', 'busy'],
  'a changed leg': ['would-lose-data', 'bad-leg', 'no-leg', 'io', 'taken-over'],
  'a corrupt block': ['would-lose-data', 'busy', 'bad-leg'],
  'a lost block': ['io', 'untracked-change'],
  'a closed device': ['busy'],
  'a dropped snapshot': ['io', 'no-space', 'no-snapshot'],
  'a concurrent command': ['busy', 'not-movable'],
  'a concurrent removal': ['no-device', 'io', 'no-snapshot'],
  'a concurrent change of the legs': ['no-leg', 'bad-leg'],
  'a concurrent change of the size': ['bad-argument', 'would-lose-data'],
  'a concurrent change of the snapshots': ['no-snapshot', 'io'],
  'a concurrent hold of the snapshot': ['would-lose-data'],
} as const satisfies Record<string, readonly ErrorCode[]>;

export type Cause = keyof typeof CODES;

const listDevices = ({ device, plan }: Task): Device[] => [device, ...(plan.otherDevices ?? [])];

const select = (causes: Partial<Record<Cause, boolean>>): Cause[] =>
  (Object.keys(causes) as Cause[]).filter((cause) => causes[cause]);

/** Returns the causes in the last observed state of the devices that the task uses. */
export function listStateCauses(task: Task): Cause[] {
  return listDevices(task).flatMap(({ status, content, isOpen, isAtRisk, mayHaveLostData }) =>
    select({
      'a fault on the last leg': isAtRisk,
      'a leg that is out of sync': status !== null && status.state !== 'in-sync',
      'a leg that is being replaced':
        status?.legs.some(({ replaces }) => replaces !== null) === true,
      'a corrupt block': content.damage.size > 0,
      'a lost block': mayHaveLostData,
      'a closed device': status !== null && !isOpen,
    }),
  );
}

/** Returns the causes that have arisen during the step, once its outcome has been observed. */
export function listCauses(world: World, task: Task, tasks: readonly Task[]): Cause[] {
  const { plan, stoppedHosts = [] } = task;
  const needsAllLegs = ACTIONS[task.action]?.needsAllLegs === true;
  const devices = listDevices(task);
  const legs = [...devices.flatMap((device) => device.legs)];
  const neededLegs = [...(needsAllLegs ? legs : []), ...(plan.neededLegs ?? [])];
  const isFaulty = (leg: Leg): boolean =>
    world.victims.has(leg) ||
    world.brokenExports.has(leg) ||
    (leg.server !== undefined && (world.victims.has('state') || stoppedHosts.includes(leg.server)));
  const others = tasks.filter(
    (other) => other !== task && listDevices(other).some((device) => devices.includes(device)),
  );
  const isRunning = (actions: RegExp): boolean => others.some(({ action }) => actions.test(action));
  const isBeingHeld = (fact: string): boolean =>
    others.some((other) => other.plan.effects?.[fact.replace(/^checkpoint /, 'held ')] === 'true');
  // A move and a forwarder involve both hosts.
  const usesBothHosts = plan.claims?.includes('role') === true;
  return [
    ...listStateCauses(task),
    ...select({
      'a stopped daemon': stoppedHosts.some(
        (host) => usesBothHosts || devices.some((device) => device.hosts.includes(host)),
      ),
      'a killed dmio': world.victims.has('dmio') && task.error?.message === KILLED,
      'a faulty state directory': world.victims.has('state'),
      'a faulty backup disk': world.victims.has('backups') && plan.usesBackups === true,
      'a faulty leg': neededLegs.some(isFaulty),
      'a faulty leg whose data would be lost':
        plan.refusesFaultyLegs === true && neededLegs.some(isFaulty),
      'a wait for fencing': devices.some(
        (device) => device.mayWaitForFence && device.legs.some(isFaulty),
      ),
      'a changed leg': neededLegs.some((leg) => world.changedLegs.has(leg)),
      'a leg that is out of sync': legs.some(isFaulty),
      'a dropped snapshot': devices.some((device) => device.hasDroppedSnapshot),
      'a concurrent command': others.some(({ action }) => ACTIONS[action]?.commands.length),
      'a concurrent hold of the snapshot':
        task.action === 'snapshot remove' && Object.keys(plan.effects ?? {}).some(isBeingHeld),
      'a concurrent removal': isRunning(/^remove$/),
      'a concurrent change of the legs': isRunning(/^leg (add|remove|replace)/),
      'a concurrent change of the size':
        task.action.startsWith('resize') &&
        isRunning(/^(resize|snapshot create|backup|restore|replicate)/),
      'a concurrent change of the snapshots': isRunning(
        /^(snapshot remove|backup|restore|replicate)/,
      ),
    }),
  ];
}

/** Returns true if the task may fail with this code. */
export function isExcused({ causes = [], plan }: Task, code: ErrorCode): boolean {
  return [...causes.flatMap((cause) => CODES[cause]), ...(plan.refusals ?? [])].includes(code);
}

/** @throws Violation if the task has failed without a cause */
export function checkError(task: Task): void {
  const { action, device, error, causes } = task;
  if (!error) return;
  const known = [...new Set(causes)].join(', ') || 'none';
  check(
    isExcused(task, error.code),
    `${action} ${device.name} failed with ${error.code}: ${error.message} (possible causes: ${known})`,
  );
}
