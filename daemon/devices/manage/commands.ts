/** Legs of a running mirror come and go: opened, checked and closed here, changed where the set lives. */
import { setTimeout as sleep } from 'node:timers/promises';
import { ControlError } from '../../../core/control/error.ts';
import { isExport, lowerNameOf } from '../../../core/control/leg-name.ts';
import type { ConfirmFencedReport, LegStatus } from '../../../core/control/status.ts';
import { isIn } from '../../../core/mirror/legs/leg.ts';
import type { MirrorEvent } from '../../../core/mirror/options.ts';
import { newFileProblem } from '../../fsio/new-file.ts';
import type { LegFacts } from '../../runtime/rpc-legs.ts';
import { calledIn, refuseTwins } from '../../legs/names.ts';
import { isAnythingAt } from '../../legs/open-leg.ts';
import { Admissions, UnrecordedLeg } from './hot-add.ts';
import { DRAIN_MS } from './detached-legs.ts';
import type { TakenBy } from './resync-decision.ts';
import { mirrorOf, type LegWork } from './context.ts';
import { isNowhere } from '../assemble/plan.ts';
import { OutsideWrites } from '../checks/external-writes.ts';
import { findFree, obstacleBelow, refuseHeld } from '../../legs/stack.ts';
import { shellWord } from '../../../core/control/shell-quote.ts';
import { isUnnamed } from '../../state/leg-keys.ts';
import { isNativeTable, mirrorLineOf } from '../../table/table.ts';
import { withMirrorLegs } from '../../../core/dm/target-mirror.ts';
import { assert } from '../../../core/base/assert.ts';
import { describeLegRecovery } from '../../../core/control/leg-text.ts';

/** For looking where the names of legs lead. */
const CALLED_MS = 2000;

export interface AddOptions {
  readonly writeMostly: boolean;
  /** Take it whatever it carries. */
  readonly force: boolean;
  /** Make the leg file when it is not there. */
  readonly create: boolean;
  /** The leg that leaves when the new one is in sync, as the user named it. */
  readonly replaces: string | null;
}

export interface Added extends LegFacts {
  readonly isCreated: boolean;
  readonly replaces: string | null;
}

export interface Removed {
  readonly leg: string;
  /** False: requests are under way there; its file is let go when they have ended. */
  readonly isReleased: boolean;
}

/**
 * One change at a time; `signal`: one whose turn comes when nobody waits for it any more is not begun. A refused
 * one leaves everything as it was: what it has opened is closed, what it has made is removed.
 *
 *   add, re-add   hot-add.ts
 *   remove        out of the set, durably -> idle (the event `leg-removed`) -> close
 */
export class LegChanges {
  private readonly work: LegWork;
  private readonly outsideWrites: OutsideWrites;
  private readonly admissions: Admissions;
  private last: Promise<unknown> = Promise.resolve();
  private stopped = false;
  /** A leg that has lost its file must not count when another is to go. */
  lookFirst: () => Promise<void> = () => Promise.resolve();
  /** A table that waits for `resume` has the leg open: nobody else can open it. */
  isLoaded: (leg: string) => boolean = () => false;
  private readonly releases = new Map<string, () => void>();
  /** Legs that no record took, till the set gives them back: what was made for them is removed then. */
  private readonly refused = new Set<string>();
  private readonly closing = new Set<Promise<void>>();

  constructor(work: LegWork) {
    this.work = work;
    this.outsideWrites = new OutsideWrites(work);
    this.admissions = new Admissions(work, this.outsideWrites, (path) => this.obstacleAt(path));
  }

  /** Only metadata names it: nobody looks there before an operator has named it, too. */
  isUnnamed(leg: string): boolean {
    return isUnnamed(this.work.legs.keys.get(leg));
  }

  /** Its file, or what else it is, is held by us. */
  isOpen(leg: string): boolean {
    return this.work.legs.isOpen(leg);
  }

  /** The device of this daemon that the leg is: neither gone nor failed. */
  isServing(leg: string): boolean {
    try {
      this.work.stack.find(lowerNameOf(leg) ?? '');
      return true;
    } catch (error) {
      return error instanceof ControlError && error.code !== 'no-leg';
    }
  }

  /** Why the leg cannot be taken now, and what to do first; null: nothing is in the way. */
  async obstacleAt(leg: string): Promise<string | null> {
    const below = await obstacleBelow(leg, this.work);
    if (below !== null) return below;
    if (!this.isLoaded(leg)) return null;
    const name = shellWord(this.work.name);
    return (
      `leg ${leg} is in use by the inactive table of ${this.work.name}. To activate that ` +
      `table, run: dmio resume ${name}. To discard it, run: dmio clear ${name}`
    );
  }

  /** @throws ControlError no-leg; would-lose-data; io */
  async fail(wanted: string, signal?: AbortSignal): Promise<LegFacts> {
    const leg = await this.called(wanted);
    return this.inTurn(async () => {
      const facts = await this.work.runner.call('fail-leg', { leg });
      // Whoever hears of it may use the leg at once.
      await this.outsideWrites.atRest(facts.leg);
      return facts;
    }, signal);
  }

  /** @throws ControlError exists; what opening refuses; would-lose-data: content; bad-leg; io */
  async add(path: string, options: AddOptions, signal?: AbortSignal): Promise<Added> {
    const replaces = options.replaces === null ? null : await this.called(options.replaces);
    return this.inTurn(() => this.addNow(path, { ...options, replaces }), signal);
  }

  /** @throws ControlError no-leg; would-lose-data: the last good one; io */
  async remove(wanted: string, signal?: AbortSignal): Promise<Removed> {
    const leg = await this.called(wanted);
    return this.inTurn(() => this.removeNow(leg), signal);
  }

  /**
   * Takes a leg in again; one that is in already stays as it is.
   * @throws ControlError no-leg; busy; would-lose-data: it is no copy of ours; bad-leg; io
   */
  async readd(
    wanted: string,
    by: TakenBy,
    create = false,
    signal?: AbortSignal,
  ): Promise<LegFacts> {
    const leg = await this.called(wanted);
    return this.inTurn(() => this.readdNow(leg, by, create), signal);
  }

  /**
   * What the set calls the leg that is meant. A file system that does not answer holds up nobody: then only the
   * leg's own name tells.
   */
  async called(wanted: string): Promise<string> {
    const { legs } = await this.work.runner.call('snapshot', null);
    const names = legs.map(({ leg }) => leg);
    return Promise.race([calledIn(names, wanted), sleep(CALLED_MS, wanted, { ref: false })]);
  }

  /** Not one after the other: a change under way may be waiting for this. @throws ControlError no-leg; busy; io */
  async giveUp(wanted: readonly string[], force: boolean): Promise<ConfirmFencedReport> {
    const legs = await Promise.all(wanted.map((leg) => this.called(leg)));
    const { runner } = this.work;
    // An operator may know before the mirror does that the other host is gone: a write to all legs finds it out.
    await runner.call('record-anew', null).catch(() => undefined);
    return runner.call('confirm-fenced', { legs, force });
  }

  /** When the device started. */
  wasOut({ leg, state }: LegStatus): void {
    if (state !== 'missing') this.outsideWrites.noteRest(leg);
  }

  /** From the set. */
  heard({ kind, leg }: MirrorEvent): void {
    if (leg === null) return;
    if (kind === 'leg-failed') this.outsideWrites.leaves(leg);
    else if (kind === 'leg-re-added') this.outsideWrites.back(leg);
    else if (kind === 'leg-removed') this.removed(leg);
  }

  /** Durably, and nothing is under way there. */
  private removed(leg: string): void {
    this.outsideWrites.removed(leg);
    const closed = this.refused.delete(leg)
      ? this.work.legs.undoOne(leg)
      : this.work.legs.closeOne(leg);
    closed.then(() => this.work.list?.renew()).catch(() => undefined);
    const closing = closed.finally(() => {
      this.closing.delete(closing);
      this.releases.get(leg)?.();
      this.releases.delete(leg);
    });
    this.closing.add(closing);
  }

  /** No more changes; fulfilled when the one under way has ended. */
  async stop(): Promise<void> {
    this.stopped = true;
    await this.last;
    await Promise.all(this.closing);
  }

  /** One after the other: also a change of the whole table. */
  inTurn<T>(change: () => Promise<T>, signal?: AbortSignal): Promise<T> {
    const turn = this.last.then(async () => {
      if (this.stopped) throw new ControlError('busy', `device ${this.work.name} is being stopped`);
      if (signal?.aborted === true) {
        throw new ControlError(
          'busy',
          `the change to ${this.work.name} was canceled while it waited for an earlier change`,
        );
      }
      await this.lookFirst();
      return change();
    });
    this.last = turn.catch(() => undefined);
    return turn;
  }

  private async addNow(path: string, options: AddOptions): Promise<Added> {
    const { name, runner, legs } = this.work;
    const { writeMostly, force, create } = options;
    await runner.call('check-not-held', null);
    if (this.refused.has(path)) {
      await this.released(path, () => runner.call('record-legs', null));
    }
    const { legs: members, tableLines } = await mirrorOf(this.work);
    const old =
      options.replaces === null ? null : await runner.call('leg-facts', { leg: options.replaces });
    const replaces = old?.leg ?? null;
    await refuseKnown(name, path, members);
    await refuseHeld(this.work);
    if (lowerNameOf(path) !== undefined) {
      findFree(path, name, this.work.stack);
      const way = wayToStack(name, path, tableLines.join('\n'), replaces);
      throw new ControlError('unsupported', `cannot add leg ${path}: ${way}`);
    }
    await this.refuseTwin(path);
    try {
      const by = force ? 'force' : 'operator';
      const facts = await this.admissions.admit({
        path,
        by,
        create,
        as: { writeMostly, replaces },
      });
      return { ...facts, isCreated: legs.created.includes(path), replaces };
    } catch (error) {
      if (error instanceof UnrecordedLeg) this.refused.add(path);
      throw error;
    }
  }

  private async readdNow(wanted: string, by: TakenBy, create: boolean): Promise<LegFacts> {
    const { name, runner } = this.work;
    const facts = await runner.call('leg-facts', { leg: wanted }).catch((error: unknown) => {
      if (isNoLeg(error)) return null;
      throw error;
    });
    if (facts === null) return this.readdMoved(wanted, by);
    if (isIn(facts.state)) return facts;
    const path = facts.leg;
    if (by === 'itself') await this.refuseOperators(path);
    if (isNowhere(path))
      throw new ControlError(
        'no-leg',
        `leg ${path}: ${describeLegRecovery({ code: 'needs-path' }, name, path)}`,
      );
    return this.admissions.admit({ path, by, create, as: 'back' });
  }

  /** No leg is called so; but what is there may be one that is out and has another name now. */
  private async readdMoved(path: string, by: TakenBy): Promise<LegFacts> {
    const stranger = new ControlError('no-leg', `device ${this.work.name} has no leg ${path}`, {
      code: 'unknown-leg',
      leg: path,
    });
    await mirrorOf(this.work);
    // What the command line hands on is absolute, or an address. A device is a leg by its name in the table alone.
    if (!path.startsWith('/') && !isExport(path)) throw stranger;
    await this.refuseTwin(path);
    return this.admissions
      .admit({ path, by, create: false, as: 'moved' })
      .catch((error: unknown) => {
        throw isNoLeg(error) ? stranger : error;
      });
  }

  /** An operator may have been faster, or is asked. */
  private async refuseOperators(path: string): Promise<void> {
    if (this.isUnnamed(path)) {
      throw new ControlError(
        'busy',
        `leg ${path}: ${describeLegRecovery({ code: 'needs-confirmation' }, this.work.name, path)}`,
      );
    }
    const { legs } = await mirrorOf(this.work);
    if (legs.find(({ leg }) => leg === path)?.failedByHand !== true) return;
    throw new ControlError('busy', `leg ${path} was failed manually`);
  }

  /** What is out may hang; the lock keeps it from being taken twice. */
  private async refuseTwin(path: string): Promise<void> {
    const { legs } = await mirrorOf(this.work);
    await refuseTwins([...legs.filter(({ state }) => isIn(state)).map(({ leg }) => leg), path]);
  }

  private async removeNow(wanted: string): Promise<Removed> {
    const { runner } = this.work;
    const { leg } = await runner.call('leg-facts', { leg: wanted });
    await refuseHeld(this.work);
    // One that had become the last copy of something was kept, and is a leg like any other.
    this.refused.delete(leg);
    const isReleased = await this.released(leg, () => runner.call('remove-leg', { leg }));
    return { leg, isReleased };
  }

  /** True: the set has given the leg back, after `change` or in time. */
  private async released(leg: string, change: () => Promise<unknown>): Promise<boolean> {
    const released = new Promise<true>((tell) => {
      this.releases.set(leg, () => {
        tell(true);
      });
    });
    try {
      await change();
    } catch (error) {
      this.releases.delete(leg);
      throw error;
    }
    return Promise.race([released, sleep(DRAIN_MS, false, { ref: false })]);
  }
}

function isNoLeg(error: unknown): boolean {
  return error instanceof ControlError && error.code === 'no-leg';
}

async function refuseKnown(name: string, path: string, legs: readonly LegStatus[]): Promise<void> {
  const known = legs.find(({ leg }) => leg === path);
  if (known === undefined) return;
  const isGone = known.state === 'missing' && path.startsWith('/') && !isAnythingAt(path);
  const create = isGone && (await newFileProblem(path)) === undefined ? ' --create' : '';
  const remedy = isIn(known.state)
    ? ''
    : `. To re-add it, run: dmio leg re-add ${name} ${path}${create}`;
  throw new ControlError(
    'exists',
    `leg ${path} is already part of ${name} (${known.state})${remedy}`,
  );
}

/**
 * What makes a device a leg of a running mirror, for the user to type. `old`, the leg that is to leave,
 * stays until then: a table without it might hold no leg in sync, and its first would be the truth.
 */
function wayToStack(name: string, leg: string, line: string, old: string | null): string {
  const mirror = mirrorLineOf(line);
  assert(mirror !== null, 'cannot add a leg to a device that is not a mirror');
  const { legs } = mirror.args;
  if (isNativeTable(line)) {
    return (
      'with the native log, a dm: device can only become a leg when the mirror is ' +
      `created, as in: dmio create NAME --mirror LEG ${shellWord(leg)}`
    );
  }
  const table = withMirrorLegs(line, [...legs, { path: leg, startSector: 0 }]);
  const device = shellWord(name);
  const steps = [`dmio reload ${device} --table ${shellWord(table)}`, `dmio resume ${device}`];
  if (old !== null) {
    steps.push(`dmio wait ${device} --in-sync`, `dmio leg remove ${device} ${shellWord(old)}`);
  }
  return `a dm: device can only be added by loading a new table. To do so, run: ${steps.join(' && ')}`;
}
