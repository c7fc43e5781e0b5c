// Chooses the actions of each step.
//
// A run is short compared with the number of actions, so the choice is not uniform. An action becomes
// less likely each time it has run, which lets those with rare preconditions catch up. And once an
// error has struck a command, the next steps sweep through that command: they repeat it with later
// errors, and finally without one, because an operator would repeat it too.
import { Prng } from '../support/util/prng.ts';
import type { Action, Claim, Context, Plan } from './action.ts';
import { ACTIONS } from './actions/all.ts';
import { STEP_FAULTS } from './actions/step-faults.ts';
import type { Device } from './device.ts';
import type { Task } from './step.ts';
import type { World } from './world.ts';

const GLOBAL_CLAIMS: readonly Claim[] = ['daemon', 'backups', 'copy', 'storage', 'faults', 'hangs'];
/** Every round has these, so that devices return and faults end. */
const BASIC_ACTIONS = ['create', 'assemble', 'resume', 'end fault'];

export interface GeneratorOptions {
  readonly seed: number;
  /** Restricts the generator to these actions, unless the list is empty. */
  readonly only: readonly string[];
  /** Restricts the generator to the device with this name. */
  readonly device: string | undefined;
}

export class Generator {
  /** Each step has its own sequence, so that a difference in timing affects few later choices. */
  prng: Prng;
  private readonly world: World;
  private readonly options: GeneratorOptions;
  private readonly faults: readonly string[];
  private readonly allActions: readonly string[];
  private roundActions: readonly string[] = [];
  private favorite: Device;
  private readonly counts = new Map<string, number>();
  private tasks: Task[] = [];
  private plans: Plan[] = [];

  constructor(world: World, options: GeneratorOptions) {
    const names = options.only.length > 0 ? options.only : Object.keys(ACTIONS);
    this.world = world;
    this.options = options;
    this.prng = new Prng(options.seed);
    this.faults = names.filter((name) => name in STEP_FAULTS);
    this.allActions = names.filter((name) => !(name in STEP_FAULTS));
    this.favorite = world.plain;
  }

  /** Chooses the actions of the round, the mirror that most of them concern, and the anchors. */
  beginRound(): void {
    const { world, options } = this;
    const prng = new Prng(options.seed * 1009 + world.step);
    const mirrors = world.devices.filter(({ isMirror }) => isMirror);
    // With only a few actions, those meet each other much more often.
    const oneIn = options.only.length > 0 ? 1 : prng.pick([1, 1, 1, 4]);
    this.roundActions = this.allActions.filter(
      (name) => prng.ratio(1, oneIn) || BASIC_ACTIONS.includes(name),
    );
    this.favorite = mirrors.find(({ name }) => name === options.device) ?? prng.pick(mirrors);
    this.favorite.isUnanchored = prng.ratio(1, 3);
    // Keep the anchors off one filesystem where possible, so that faults can affect all of it.
    const avoided = prng.pick(world.storage.legFilesystems);
    for (const device of mirrors) {
      const suitable = device.legs.filter(({ kind }) => kind !== 'served');
      const legs = suitable.filter(({ file }) => file?.filesystem !== avoided);
      device.anchor = prng.pick(legs.length > 0 ? legs : suitable);
    }
  }

  createContext(device: Device, plans: readonly Plan[]): Context {
    const { world } = this;
    const uniqueName = `s${world.step}${'abcd'.charAt(plans.length)}`;
    return { world, device, prng: new Prng(this.prng.u32()), uniqueName, plans };
  }

  /** Picks up to three actions, and for most steps a fault that strikes them. */
  async chooseTasks(): Promise<readonly Task[]> {
    const { world, options } = this;
    const [previous] = this.tasks;
    const prng = (this.prng = new Prng(options.seed * 1000003 + world.step));
    [this.tasks, this.plans] = [[], []];
    const isSweep = world.lastError !== undefined && previous !== undefined;
    if (isSweep && (await this.add([previous.action], previous.device))) {
      const next = prng.ratio(2, 3) ? 'fail operation' : 'power cut after';
      if (this.faults.includes(next) && !this.plans[0]?.isFragile)
        await this.add([next], previous.device);
    }
    world.lastError = undefined;
    if (this.tasks.length === 0) await this.addActions();
    return this.tasks;
  }

  private async addActions(): Promise<void> {
    const { prng, tasks, plans, faults } = this;
    const hasFault = faults.length > 0 && prng.ratio(3, 5);
    const count = prng.pick(hasFault ? [1, 1, 1, 2] : [1, 2, 2, 3]);
    for (let attempt = 0; attempt < 50 && tasks.length < count && !plans[0]?.isAlone; attempt += 1)
      await this.add(attempt < 30 ? this.roundActions : this.allActions, this.pickDevice());
    for (const { action } of tasks) this.counts.set(action, (this.counts.get(action) ?? 0) + 1);
    const [first] = tasks;
    if (first === undefined || plans.some(({ isFragile }) => isFragile)) return;
    if (hasFault && (await this.add(faults, first.device))) return;
    // This check costs almost nothing, so it goes with all other steps.
    await this.add(
      faults.filter((name) => name === 'check syncs'),
      first.device,
    );
  }

  /** Picks one of the actions, and adds it to the step. Returns false if it is not possible now. */
  private async add(names: readonly string[], device: Device): Promise<boolean> {
    const deck = Object.entries(ACTIONS)
      .filter(([name, declaration]) => names.includes(name) && isReady(declaration, device))
      .filter(([, { isAlone }]) => isAlone !== true || this.tasks.length === 0)
      .flatMap((entry) => {
        const copies = Math.ceil((8 * entry[1].weight) / (1 + (this.counts.get(entry[0]) ?? 0)));
        return new Array<[string, Action]>(copies).fill(entry);
      });
    if (deck.length === 0) return false;
    const [action, declaration] = this.prng.pick(deck);
    const plan = await declaration.plan(this.createContext(device, this.plans));
    const task = plan && { action, device, plan };
    if (task === null || this.tasks.some((other) => areInConflict(task, other))) return false;
    this.tasks.push(task);
    this.plans.push(task.plan);
    return true;
  }

  /** Most of a round concerns one device, so that the actions interact. */
  private pickDevice(): Device {
    const { prng, world, options, favorite } = this;
    const absent = world.devices.filter(({ status }) => status === null);
    const others = absent.length > 0 && prng.ratio(1, 2) ? absent : undefined;
    const chosen = prng.pick(others ?? (prng.ratio(2, 3) ? [favorite] : world.devices));
    return world.devices.find(({ name }) => name === options.device) ?? chosen;
  }
}

function isReady({ needs = 'running' }: Action, { status, isRunning, isMirror }: Device): boolean {
  const failed = status !== null && !isRunning;
  const states = { any: true, absent: status === null, failed, running: isRunning };
  return needs === 'mirror' ? isRunning && isMirror : states[needs];
}

function areInConflict(a: Task, b: Task): boolean {
  const isShared = (claim: Claim): boolean =>
    b.plan.claims?.includes(claim) === true &&
    (a.device === b.device || GLOBAL_CLAIMS.includes(claim));
  return a.plan.isAlone === true || a.plan.claims?.some(isShared) === true;
}
