// The run of one seed: rounds of random steps, each followed by a recovery and an audit.
import type { Plan } from './action.ts';
import { restart } from './actions/restarts.ts';
import { STEP_FAULTS } from './actions/step-faults.ts';
import { checkOpenFiles } from './audit.ts';
import { Generator, type GeneratorOptions } from './generator.ts';
import { audit, recover, reopen, type Perform } from './recovery.ts';
import { chooseSetup } from './setup.ts';
import { describeTask, runStep, type Task } from './step.ts';
import { Violation } from './violation.ts';
import { World } from './world.ts';

const STEPS_PER_ROUND = 15;

export interface RunOptions extends GeneratorOptions {
  readonly steps: number;
  /** The directory with dmiod.js and dmio.js. */
  readonly programs: string;
  /** The time after which a command, a request or a recovery counts as stuck. */
  readonly timeoutSeconds: number;
  /** Ends the run at the end of the current round if it returns true. */
  isOver(): boolean;
  onTask(task: Task): void;
}

export class Run {
  readonly world: World;
  /** The tasks of each step of the current round. */
  readonly history: { readonly title: string; readonly tasks: readonly Task[] }[] = [];
  private readonly options: RunOptions;
  private readonly generator: Generator;

  constructor(options: RunOptions) {
    this.options = options;
    this.world = new World(options.programs, chooseSetup(options.seed));
    this.generator = new Generator(this.world, options);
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
    const { world, options, generator } = this;
    await world.waitFor('the daemons to start', world.open());
    await this.endRound();
    while (world.step < options.steps && !options.isOver()) {
      this.history.length = 0;
      generator.beginRound();
      do {
        world.step += 1;
        const tasks = await generator.chooseTasks();
        // Most of the operations that a fault counts should belong to the commands.
        const isCounting = tasks.some(
          ({ action }) => action in STEP_FAULTS && action !== 'check syncs',
        );
        await this.perform(`step ${world.step}`, tasks, !isCounting || generator.prng.ratio(1, 2));
      } while (world.step % STEPS_PER_ROUND !== 0 && world.step < options.steps);
      await this.endRound();
    }
  }

  private async perform(title: string, tasks: readonly Task[], hasClients: boolean): Promise<void> {
    this.history.push({ title, tasks });
    try {
      await runStep(this.world, tasks, this.generator.prng, hasClients);
    } finally {
      for (const task of tasks) this.options.onTask(task);
    }
  }

  private async endRound(): Promise<void> {
    const { world } = this;
    await world.endFaults();
    // This is the documented remedy for an export whose flush has failed.
    for (const host of new Set([...world.brokenExports].flatMap(({ server }) => server ?? []))) {
      const run = (): Promise<void> => restart(world, [host], 'SIGTERM');
      const plan: Plan = { text: `host ${host.name}`, claims: ['daemon'], run };
      await this.perform('recovery', [{ action: 'restart', device: world.plain, plan }], false);
    }
    world.brokenExports.clear();
    for (const device of world.devices) {
      const context = this.generator.createContext(device, []);
      const perform: Perform = (action, plan) =>
        this.perform('recovery', [{ action, device, plan }], false);
      await reopen(context, perform);
      if (device.isMirror) await recover(context, perform);
    }
    for (const device of world.devices) device.endRound();
    await world.waitFor('the audit', audit(world));
    for (const leg of world.storage.legs.values())
      if (!world.devices.some(({ legs }) => legs.includes(leg))) await world.storage.deleteLeg(leg);
    await checkOpenFiles(world);
  }

  /** Returns the steps of the current round, one line for each task. */
  formatHistory(): string {
    const anchors = this.world.devices
      .filter(({ isMirror }) => isMirror)
      .map(({ name, host, legs, anchor, isUnanchored }) => {
        const labels = legs.map((leg) => `${leg.label}${leg === anchor ? ' (anchor)' : ''}`);
        return `  ${name} on host ${host.name} has ${labels.join(', ')}${isUnanchored ? ', which may all fail' : ''}`;
      });
    const lines = this.history.flatMap(({ title, tasks }) =>
      tasks.map((task, i) => `  ${(i === 0 ? title : '').padEnd(9)} ${describeOutcome(task)}`),
    );
    return [...lines, ...anchors].join('\n');
  }
}

export function describeOutcome(task: Task): string {
  const { error } = task;
  if (error === null) return describeTask(task);
  return `${describeTask(task)} -> ${error === undefined ? 'unfinished' : `${error.code}: ${error.message}`}`;
}
