/** Legs of a running mirror come and go: opened, checked and closed here, changed where the set lives. */
import { setTimeout as sleep } from 'node:timers/promises';
import { ControlError } from '../../../core/control/error.ts';
import { isRemoteLeg, parseStackedDeviceName } from '../../../core/control/leg-name.ts';
import type { ConfirmFencedReport, LegStatus } from '../../../core/control/status.ts';
import { isActiveState } from '../../../core/mirror/legs/leg.ts';
import type { MirrorEvent } from '../../../core/mirror/options.ts';
import { validateNewLegPath } from '../../fsio/new-file.ts';
import type { LegInfo } from '../../runtime/rpc-legs.ts';
import { matchLegName, checkNoDuplicateLegs } from '../../legs/names.ts';
import { pathMayExist } from '../../legs/open-leg.ts';
import { LegHotAdder, LegNotPersistedError } from './hot-add.ts';
import { LEG_DRAIN_TIMEOUT_MS } from './detached-legs.ts';
import type { AddInitiator } from './resync-decision.ts';
import { requireMirrorStatus, type LegContext } from './context.ts';
import { isUnknownPath } from '../assemble/plan.ts';
import { ExternalWriteDetector } from '../checks/external-writes.ts';
import { findStackable, findLowerBlocker, checkNoSuspendedLower } from '../../legs/stack.ts';
import { shellQuote } from '../../../core/control/shell-quote.ts';
import { isUnconfirmedKey } from '../../state/leg-keys.ts';
import { isNativeTable, parseMirrorLine } from '../../table/table.ts';
import { withMirrorLegs } from '../../../core/dm/target-mirror.ts';
import { assert } from '../../../core/base/assert.ts';
import { describeLegRecovery } from '../../../core/control/leg-text.ts';

/** For looking where the names of legs lead. */
const RESOLVE_NAME_TIMEOUT_MS = 2000;

export interface LegAddOptions {
  readonly writeMostly: boolean;
  /** Take it whatever it carries. */
  readonly force: boolean;
  /** Make the leg file when it is not there. */
  readonly create: boolean;
  /** The leg that leaves when the new one is in sync, as the user named it. */
  readonly replaces: string | null;
}

export interface LegAddResult extends LegInfo {
  readonly isCreated: boolean;
  readonly replaces: string | null;
}

export interface LegRemoveResult {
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
export class LegManager {
  private readonly context: LegContext;
  private readonly externalWrites: ExternalWriteDetector;
  private readonly hotAdder: LegHotAdder;
  private queueTail: Promise<unknown> = Promise.resolve();
  private stopped = false;
  /** A leg that has lost its file must not count when another is to go. */
  beforeChange: () => Promise<void> = () => Promise.resolve();
  /** A table that waits for `resume` has the leg open: nobody else can open it. */
  isInInactiveTable: (leg: string) => boolean = () => false;
  private readonly releaseWaiters = new Map<string, () => void>();
  /** Legs that no record took, till the set gives them back: what was made for them is removed then. */
  private readonly unpersistedLegs = new Set<string>();
  private readonly closing = new Set<Promise<void>>();

  constructor(context: LegContext) {
    this.context = context;
    this.externalWrites = new ExternalWriteDetector(context);
    this.hotAdder = new LegHotAdder(context, this.externalWrites, (path) => this.findBlocker(path));
  }

  /** Only metadata names it: nobody looks there before an operator has named it, too. */
  isUnconfirmed(leg: string): boolean {
    return isUnconfirmedKey(this.context.getCurrentLegs.keys.get(leg));
  }

  /** Its file, or what else it is, is held by us. */
  isOpen(leg: string): boolean {
    return this.context.getCurrentLegs.isOpen(leg);
  }

  /** The device of this daemon that the leg is: neither gone nor failed. */
  isServing(leg: string): boolean {
    try {
      this.context.stack.find(parseStackedDeviceName(leg) ?? '');
      return true;
    } catch (error) {
      return error instanceof ControlError && error.code !== 'no-leg';
    }
  }

  /** Why the leg cannot be taken now, and what to do first; null: nothing is in the way. */
  async findBlocker(leg: string): Promise<string | null> {
    const lowerBlocker = await findLowerBlocker(leg, this.context);
    if (lowerBlocker !== null) return lowerBlocker;
    if (!this.isInInactiveTable(leg)) return null;
    const name = shellQuote(this.context.name);
    return (
      `leg ${leg} is in use by the inactive table of ${this.context.name}. To activate that ` +
      `table, run: dmio resume ${name}. To discard it, run: dmio clear ${name}`
    );
  }

  /** @throws ControlError no-leg; would-lose-data; io */
  async fail(legName: string, signal?: AbortSignal): Promise<LegInfo> {
    const leg = await this.resolveLegName(legName);
    return this.runExclusive(async () => {
      const info = await this.context.runner.call('fail-leg', { leg });
      // Whoever hears of it may use the leg at once.
      await this.externalWrites.waitForStamp(info.leg);
      return info;
    }, signal);
  }

  /** @throws ControlError exists; what opening refuses; would-lose-data: content; bad-leg; io */
  async add(path: string, options: LegAddOptions, signal?: AbortSignal): Promise<LegAddResult> {
    const replaces = options.replaces === null ? null : await this.resolveLegName(options.replaces);
    return this.runExclusive(() => this.addLocked(path, { ...options, replaces }), signal);
  }

  /** @throws ControlError no-leg; would-lose-data: the last good one; io */
  async remove(legName: string, signal?: AbortSignal): Promise<LegRemoveResult> {
    const leg = await this.resolveLegName(legName);
    return this.runExclusive(() => this.removeLocked(leg), signal);
  }

  /**
   * Takes a leg in again; one that is in already stays as it is.
   * @throws ControlError no-leg; busy; would-lose-data: it is no copy of ours; bad-leg; io
   */
  async reAdd(
    legName: string,
    initiator: AddInitiator,
    create = false,
    signal?: AbortSignal,
  ): Promise<LegInfo> {
    const leg = await this.resolveLegName(legName);
    return this.runExclusive(() => this.reAddLocked(leg, initiator, create), signal);
  }

  /**
   * What the set calls the leg that is meant. A file system that does not answer holds up nobody: then only the
   * leg's own name tells.
   */
  async resolveLegName(legName: string): Promise<string> {
    const { legs } = await this.context.runner.call('status', null);
    const names = legs.map(({ leg }) => leg);
    return Promise.race([
      matchLegName(names, legName),
      sleep(RESOLVE_NAME_TIMEOUT_MS, legName, { ref: false }),
    ]);
  }

  /** Not one after the other: a change under way may be waiting for this. @throws ControlError no-leg; busy; io */
  async confirmFenced(legName: readonly string[], force: boolean): Promise<ConfirmFencedReport> {
    const legs = await Promise.all(legName.map((leg) => this.resolveLegName(leg)));
    const { runner } = this.context;
    // An operator may know before the mirror does that the other host is gone: a write to all legs finds it out.
    await runner.call('record-anew', null).catch(() => undefined);
    return runner.call('confirm-fenced', { legs, force });
  }

  /** When the device started. */
  onInactiveAtStart({ leg, state }: LegStatus): void {
    if (state !== 'missing') this.externalWrites.stampWhenIdle(leg);
  }

  /** From the set. */
  onMirrorEvent({ kind, leg }: MirrorEvent): void {
    if (leg === null) return;
    if (kind === 'leg-failed') this.externalWrites.onLegFailed(leg);
    else if (kind === 'leg-re-added') this.externalWrites.onLegActive(leg);
    else if (kind === 'leg-removed') this.onLegRemoved(leg);
  }

  /** Durably, and nothing is under way there. */
  private onLegRemoved(leg: string): void {
    this.externalWrites.onLegRemoved(leg);
    const closed = this.unpersistedLegs.delete(leg)
      ? this.context.getCurrentLegs.rollBackOne(leg)
      : this.context.getCurrentLegs.closeOne(leg);
    closed.then(() => this.context.legList?.refresh()).catch(() => undefined);
    const closing = closed.finally(() => {
      this.closing.delete(closing);
      this.releaseWaiters.get(leg)?.();
      this.releaseWaiters.delete(leg);
    });
    this.closing.add(closing);
  }

  /** No more changes; fulfilled when the one under way has ended. */
  async stop(): Promise<void> {
    this.stopped = true;
    await this.queueTail;
    await Promise.all(this.closing);
  }

  /** One after the other: also a change of the whole table. */
  runExclusive<T>(change: () => Promise<T>, signal?: AbortSignal): Promise<T> {
    const result = this.queueTail.then(async () => {
      if (this.stopped)
        throw new ControlError('busy', `device ${this.context.name} is being stopped`);
      if (signal?.aborted === true) {
        throw new ControlError(
          'busy',
          `the change to ${this.context.name} was canceled while it waited for an earlier change`,
        );
      }
      await this.beforeChange();
      return change();
    });
    this.queueTail = result.catch(() => undefined);
    return result;
  }

  private async addLocked(path: string, options: LegAddOptions): Promise<LegAddResult> {
    const { name, runner, getCurrentLegs } = this.context;
    const { writeMostly, force, create } = options;
    await runner.call('check-not-held', null);
    if (this.unpersistedLegs.has(path)) {
      await this.waitForRelease(path, () => runner.call('record-legs', null));
    }
    const { legs: currentLegs, tableLines } = await requireMirrorStatus(this.context);
    const replacedLeg =
      options.replaces === null ? null : await runner.call('leg-facts', { leg: options.replaces });
    const replaces = replacedLeg?.leg ?? null;
    await checkNotAlreadyLeg(name, path, currentLegs);
    await checkNoSuspendedLower(this.context);
    if (parseStackedDeviceName(path) !== undefined) {
      findStackable(path, name, this.context.stack);
      const hint = formatStackingHint(name, path, tableLines.join('\n'), replaces);
      throw new ControlError('unsupported', `cannot add leg ${path}: ${hint}`);
    }
    await this.checkNotDuplicate(path);
    try {
      const initiator = force ? 'force' : 'operator';
      const info = await this.hotAdder.hotAdd({
        path,
        initiator,
        create,
        mode: { writeMostly, replaces },
      });
      return { ...info, isCreated: getCurrentLegs.created.includes(path), replaces };
    } catch (error) {
      if (error instanceof LegNotPersistedError) this.unpersistedLegs.add(path);
      throw error;
    }
  }

  private async reAddLocked(
    legName: string,
    initiator: AddInitiator,
    create: boolean,
  ): Promise<LegInfo> {
    const { name, runner } = this.context;
    const info = await runner.call('leg-facts', { leg: legName }).catch((error: unknown) => {
      if (isNoLegError(error)) return null;
      throw error;
    });
    if (info === null) return this.reAddMovedLeg(legName, initiator);
    if (isActiveState(info.state)) return info;
    const path = info.leg;
    if (initiator === 'itself') await this.checkAutoReAddAllowed(path);
    if (isUnknownPath(path))
      throw new ControlError(
        'no-leg',
        `leg ${path}: ${describeLegRecovery({ code: 'needs-path' }, name, path)}`,
      );
    return this.hotAdder.hotAdd({ path, initiator, create, mode: 'back' });
  }

  /** No leg is called so; but what is there may be one that is out and has another name now. */
  private async reAddMovedLeg(path: string, initiator: AddInitiator): Promise<LegInfo> {
    const noSuchLeg = new ControlError('no-leg', `device ${this.context.name} has no leg ${path}`, {
      code: 'unknown-leg',
      leg: path,
    });
    await requireMirrorStatus(this.context);
    // What the command line hands on is absolute, or an address. A device is a leg by its name in the table alone.
    if (!path.startsWith('/') && !isRemoteLeg(path)) throw noSuchLeg;
    await this.checkNotDuplicate(path);
    return this.hotAdder
      .hotAdd({ path, initiator, create: false, mode: 'moved' })
      .catch((error: unknown) => {
        throw isNoLegError(error) ? noSuchLeg : error;
      });
  }

  /** An operator may have been faster, or is asked. */
  private async checkAutoReAddAllowed(path: string): Promise<void> {
    if (this.isUnconfirmed(path)) {
      throw new ControlError(
        'busy',
        `leg ${path}: ${describeLegRecovery({ code: 'needs-confirmation' }, this.context.name, path)}`,
      );
    }
    const { legs } = await requireMirrorStatus(this.context);
    if (legs.find(({ leg }) => leg === path)?.failedByHand !== true) return;
    throw new ControlError('busy', `leg ${path} was failed manually`);
  }

  /** What is out may hang; the lock keeps it from being taken twice. */
  private async checkNotDuplicate(path: string): Promise<void> {
    const { legs } = await requireMirrorStatus(this.context);
    await checkNoDuplicateLegs([
      ...legs.filter(({ state }) => isActiveState(state)).map(({ leg }) => leg),
      path,
    ]);
  }

  private async removeLocked(legName: string): Promise<LegRemoveResult> {
    const { runner } = this.context;
    const { leg } = await runner.call('leg-facts', { leg: legName });
    await checkNoSuspendedLower(this.context);
    // One that had become the last copy of something was kept, and is a leg like any other.
    this.unpersistedLegs.delete(leg);
    const isReleased = await this.waitForRelease(leg, () => runner.call('remove-leg', { leg }));
    return { leg, isReleased };
  }

  /** True: the set has given the leg back, after `change` or in time. */
  private async waitForRelease(leg: string, change: () => Promise<unknown>): Promise<boolean> {
    const released = new Promise<true>((resolve) => {
      this.releaseWaiters.set(leg, () => {
        resolve(true);
      });
    });
    try {
      await change();
    } catch (error) {
      this.releaseWaiters.delete(leg);
      throw error;
    }
    return Promise.race([released, sleep(LEG_DRAIN_TIMEOUT_MS, false, { ref: false })]);
  }
}

function isNoLegError(error: unknown): boolean {
  return error instanceof ControlError && error.code === 'no-leg';
}

async function checkNotAlreadyLeg(
  name: string,
  path: string,
  legs: readonly LegStatus[],
): Promise<void> {
  const known = legs.find(({ leg }) => leg === path);
  if (known === undefined) return;
  const isFileMissing = known.state === 'missing' && path.startsWith('/') && !pathMayExist(path);
  const create = isFileMissing && (await validateNewLegPath(path)) === undefined ? ' --create' : '';
  const hint = isActiveState(known.state)
    ? ''
    : `. To re-add it, run: dmio leg re-add ${name} ${path}${create}`;
  throw new ControlError(
    'exists',
    `leg ${path} is already part of ${name} (${known.state})${hint}`,
  );
}

/**
 * What makes a device a leg of a running mirror, for the user to type. `old`, the leg that is to leave,
 * stays until then: a table without it might hold no leg in sync, and its first would be the truth.
 */
function formatStackingHint(
  name: string,
  leg: string,
  line: string,
  replacedLeg: string | null,
): string {
  const mirror = parseMirrorLine(line);
  assert(mirror !== null, 'cannot add a leg to a device that is not a mirror');
  const { legs } = mirror.args;
  if (isNativeTable(line)) {
    return (
      'with the native log, a dm: device can only become a leg when the mirror is ' +
      `created, as in: dmio create NAME --mirror LEG ${shellQuote(leg)}`
    );
  }
  const table = withMirrorLegs(line, [...legs, { path: leg, startSector: 0 }]);
  const device = shellQuote(name);
  const steps = [`dmio reload ${device} --table ${shellQuote(table)}`, `dmio resume ${device}`];
  if (replacedLeg !== null) {
    steps.push(
      `dmio wait ${device} --in-sync`,
      `dmio leg remove ${device} ${shellQuote(replacedLeg)}`,
    );
  }
  return `a dm: device can only be added by loading a new table. To do so, run: ${steps.join(' && ')}`;
}
