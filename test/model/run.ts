// The run of one seed: rounds of random steps, each followed by a recovery and an audit.
import { Prng } from '../../core/base/prng.ts';
import type { Action, Claim, Context } from './action.ts';
import { ACTIONS } from './actions/all.ts';
import type { Device } from './device.ts';
import { audit, recover, reopen, type Perform } from './recovery.ts';
import { describeTask, runStep, type Task } from './step.ts';
import { Violation } from './violation.ts';
import { World } from './world.ts';

const STEPS_PER_ROUND = 15;
const GLOBAL_CLAIMS: readonly Claim[] = ['daemon', 'storage', 'faults', 'hangs'];

export interface RunOptions {
  readonly seed: number;
  readonly steps: number;
  /** The directory with dmiod.js and dmio.js. */
  readonly programs: string;
  /** The time after which a command, a request or a recovery counts as stuck. */
  readonly timeoutSeconds: number;
  /** Restricts the generator to these actions, unless the list is empty. */
  readonly only: readonly string[];
  /** Restricts the generator to the device with this name. */
  readonly device: string | undefined;
  /** Ends the run at the end of the current round if it returns true. */
  isOver(): boolean;
  onTask(task: Task): void;
}

export class Run {
  readonly world: World;
  /** The tasks of each step of the current round. */
  readonly history: { readonly title: string; readonly tasks: readonly Task[] }[] = [];
  private readonly options: RunOptions;
  private prng: Prng;

  constructor(options: RunOptions) {
    this.options = options;
    this.world = new World(options.programs);
    this.prng = new Prng(options.seed);
  }

  /** Runs all steps. The caller must close `world`. @throws Violation */
  async run(): Promise<void> {
    let timer: NodeJS.Timeout | undefined;
    // Counting ticks ignores the time during which the machine has not run this process.
    const stuck = new Promise<never>((_, reject) => {
      timer = setInterval(() => {
        const waits = [...this.world.waits];
        for (const wait of waits) wait.seconds += 1;
        if (waits.every(({ seconds }) => seconds < this.options.timeoutSeconds)) return;
        const list = waits.map(({ describe, seconds }) => `${describe()} (${seconds} s)`);
        reject(new Violation(`stuck while waiting for ${list.join(', ')}`));
      }, 1000);
    });
    await Promise.race([this.runRounds(), stuck]).finally(() => clearInterval(timer));
  }

  private async runRounds(): Promise<void> {
    const { world, options } = this;
    await world.waitFor('the daemons to start', world.open());
    await this.endRound();
    while (world.step < options.steps && !options.isOver()) {
      this.history.length = 0;
      this.chooseAnchors();
      do {
        world.step += 1;
        // Each step has its own sequence, so that a difference in timing affects few later choices.
        this.prng = new Prng(options.seed * 1000003 + world.step);
        await this.perform(`step ${world.step}`, await this.chooseTasks(), true);
      } while (world.step % STEPS_PER_ROUND !== 0 && world.step < options.steps);
      await this.endRound();
    }
  }

  private async perform(title: string, tasks: readonly Task[], hasClients: boolean): Promise<void> {
    this.history.push({ title, tasks });
    try {
      await runStep(this.world, tasks, this.prng, hasClients);
    } finally {
      for (const task of tasks) this.options.onTask(task);
    }
  }

  private async endRound(): Promise<void> {
    const { world } = this;
    await world.endFaults();
    for (const device of world.devices) {
      const context = this.createContext(device, 0);
      const perform: Perform = (action, plan) =>
        this.perform('recovery', [{ action, device, plan }], false);
      await reopen(context, perform);
      if (device.isMirror) await recover(context, perform);
    }
    await world.waitFor('the audit', audit(world));
    for (const leg of world.storage.legs.values())
      if (!world.devices.some(({ legs }) => legs.includes(leg))) await world.storage.deleteLeg(leg);
  }

  /** Keeps the anchors off one filesystem where possible, so that faults can affect all of it. */
  private chooseAnchors(): void {
    const avoided = this.prng.pick(this.world.storage.legFilesystems);
    for (const device of this.world.devices.filter(({ isMirror }) => isMirror)) {
      const legs = device.legs.filter(({ filesystem }) => filesystem !== avoided);
      device.anchor = this.prng.pick(legs.length > 0 ? legs : device.legs);
    }
  }

  private createContext(device: Device, index: number): Context {
    const { world } = this;
    const uniqueName = `s${world.step}${'abc'.charAt(index)}`;
    return { world, device, prng: new Prng(this.prng.u32()), uniqueName };
  }

  /** Picks up to three actions. Most of a round concerns one device, so that the actions interact. */
  private async chooseTasks(): Promise<readonly Task[]> {
    const { prng, world, options } = this;
    const round = new Prng(options.seed * 1009 + Math.ceil(world.step / STEPS_PER_ROUND));
    const favorite = round.pick(world.devices.filter(({ isMirror }) => isMirror));
    const deck = Object.entries(ACTIONS)
      .filter(([name]) => options.only.length === 0 || options.only.includes(name))
      .flatMap((entry) => new Array<[string, Action]>(entry[1].weight).fill(entry));
    const count = prng.pick([1, 1, 2, 2, 3]);
    const tasks: Task[] = [];
    for (let attempt = 0; attempt < 50 && tasks.length < count; attempt += 1) {
      const [action, declaration] = prng.pick(deck);
      const chosen = prng.ratio(2, 3) ? favorite : prng.pick(world.devices);
      const device = world.devices.find(({ name }) => name === options.device) ?? chosen;
      const context = this.createContext(device, tasks.length);
      const { needs = 'running' } = declaration;
      if ((needs === 'absent') !== (device.status === null)) continue;
      if (needs === 'mirror' && !device.isMirror) continue;
      const plan = await declaration.plan(context);
      const task = plan && { action, device, plan };
      if (task !== null && !tasks.some((other) => areInConflict(task, other))) tasks.push(task);
      if (tasks[0]?.plan.isAlone === true) break;
    }
    return tasks;
  }

  /** Returns the steps of the current round, one line for each task. */
  formatHistory(): string {
    const anchors = this.world.devices
      .filter(({ isMirror }) => isMirror)
      .map(({ name, host, legs, anchor }) => {
        const labels = legs.map((leg) => `${leg.label}${leg === anchor ? ' (anchor)' : ''}`);
        return `  ${name} on host ${host.name} has ${labels.join(', ')}`;
      });
    const lines = this.history.flatMap(({ title, tasks }) =>
      tasks.map((task, i) => `  ${(i === 0 ? title : '').padEnd(9)} ${describeOutcome(task)}`),
    );
    return [...lines, ...anchors].join('\n');
  }
}

function areInConflict(a: Task, b: Task): boolean {
  const isShared = (claim: Claim): boolean =>
    b.plan.claims?.includes(claim) === true &&
    (a.device === b.device || GLOBAL_CLAIMS.includes(claim));
  return a.plan.isAlone === true || a.plan.claims?.some(isShared) === true;
}

export function describeOutcome(task: Task): string {
  const { error } = task;
  if (error === null) return describeTask(task);
  return `${describeTask(task)} -> ${error === undefined ? 'unfinished' : `${error.code}: ${error.message}`}`;
}
