// The interface through which a command or a fault takes part in the test.
import type { Prng } from '../support/util/prng.ts';
import type { ErrorCode } from '../../core/control/error.ts';
import type { CommandName } from '../../core/control/commands.ts';
import type { ChangeRule, Device, Facts } from './device.ts';
import type { Leg } from './storage/legs.ts';
import type { World } from './world.ts';

export interface Context {
  readonly world: World;
  readonly device: Device;
  readonly prng: Prng;
  /** A name that no other action of this run has. */
  readonly uniqueName: string;
  /** The plans that the step has so far. */
  readonly plans: readonly Plan[];
}

export interface Action {
  /** The commands of the control protocol that the action sends. */
  readonly commands: readonly CommandName[];
  /** How often the action is tried, relative to the others. */
  readonly weight: number;
  /** The state that the device must have. The default is `running`, and a `mirror` must run too. */
  readonly needs?: 'running' | 'mirror' | 'absent' | 'failed' | 'any';
  /** True if the action opens or changes legs, so that a fault of any one leg explains an error. */
  readonly needsAllLegs?: boolean;
  /** True if every plan is `isAlone`, which spares the generator the cost of a plan that it must reject. */
  readonly isAlone?: boolean;
  /** Chooses the arguments, or returns null if the action is not possible now. May only create legs. */
  plan(context: Context): Plan | null | Promise<Plan | null>;
}

export interface Plan {
  /** The entry in the list of steps, without the names of the action and the device. */
  readonly text?: string;
  /** The facts after a success. A refusal must leave them unchanged. */
  readonly effects?: Facts;
  /** The facts halfway through the command, which only an interruption may leave behind. */
  readonly partialEffects?: Facts;
  /** Allows further changes, whatever the outcome. */
  readonly mayChange?: ChangeRule;
  /** The refusals that need none of the causes in causes.ts. */
  readonly refusals?: readonly ErrorCode[];
  /** The devices that the command uses, apart from its own. */
  readonly otherDevices?: readonly Device[];
  /** The legs whose faults explain an error, in addition to those that `needsAllLegs` implies. */
  readonly neededLegs?: readonly Leg[];
  /** True if the command refuses a leg that it cannot read, because that leg may hold data that would be lost. */
  readonly refusesFaultyLegs?: boolean;
  /** True if the command uses the backup filesystem. */
  readonly usesBackups?: boolean;
  /** Two actions of one step never have the same claim on a device. See `Claim`. */
  readonly claims?: readonly Claim[];
  /** Keeps all other actions out of the step, except those of `STEP_FAULTS`. */
  readonly isAlone?: boolean;
  /** Keeps those out too, because the action cannot tell their effects from a violation. */
  readonly isFragile?: boolean;
  /** Runs before any client or other action of the step has started. */
  prepare?(): unknown;
  /**
   * Runs concurrently with the clients and the other actions. A ControlError is an outcome.
   * @param others resolves when the other actions have ended, to true if all have succeeded. Only
   *   `STEP_FAULTS` may wait for that.
   */
  run(others?: Promise<unknown>): Promise<unknown>;
  /** Checks the effect after the step, once the facts have been observed. */
  verify?(hasSucceeded: boolean): unknown;
}

export type Claim =
  /** Keeps the clients of the device away. */
  | 'content'
  /** Disconnects the clients of the device. */
  | 'clients'
  | 'suspension'
  /** Changes which clients the device admits, or depends on that. */
  | 'options'
  | 'legs'
  /** Changes which hosts have the device, or what they do with it. */
  | 'role'
  /** Stops daemons. This and the following claims apply to all devices at once. */
  | 'daemon'
  /** Creates, reads or removes backups. */
  | 'backups'
  /** Uses the one file from which nbdcopy reads. */
  | 'copy'
  /** Starts or ends a fault. */
  | 'storage'
  /** Starts a fault, or opens a leg that must not be hanging. */
  | 'faults'
  /** Makes a leg hang, or opens all legs without a timeout. */
  | 'hangs';

/** Returns a random element, or undefined if there is none. */
export function pickAny<T>(prng: Prng, items: readonly T[]): T | undefined {
  return items.length === 0 ? undefined : prng.pick(items);
}
