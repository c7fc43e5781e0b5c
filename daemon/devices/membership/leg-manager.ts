/**
 * Implements the `dmio leg` commands, which add, re-add, fail and remove the legs of a running mirror.
 *
 * This code runs in the control thread, where it opens, checks and closes the legs. The mirror
 * itself is changed through `runner.call`, because the mirror may run in another thread.
 */
import { ignore, isOperationalError } from '../../../core/base/expected-errors.ts';
import { ControlError, isControlError } from '../../../core/control/error.ts';
import { isLegUri, isUnknownPath } from '../../../core/control/leg-name.ts';
import { shellQuote } from '../../../core/control/shell-quote.ts';
import type { ConfirmFencedReport, ErrorInfo, LegStatus } from '../../../core/control/status.ts';
import { isActiveState } from '../../../core/mirror/legs/leg.ts';
import type { MirrorEvent } from '../../../core/mirror/options.ts';
import { validateNewLegPath } from '../../host/files/open-file.ts';
import type { LegInfo } from '../../engine/running-device/rpc-legs.ts';
import { matchLegName, checkNoDuplicateLegs } from '../../legs/names.ts';
import { pathMayExist } from '../../legs/open-leg.ts';
import { findDisk, getLegLink, sightDisk, type SoughtLeg } from '../../legs/find-disk.ts';
import { type AddLegRequest, LegHotAdder, LegNotPersistedError } from './hot-add.ts';
import { LEG_DRAIN_TIMEOUT_MS } from './detached-legs.ts';
import type { AddInitiator } from '../../legs/inspect/decide.ts';
import { requireMirrorStatus, type LegContext } from './context.ts';
import { ExternalWriteDetector } from './write-detector.ts';
import { isUnconfirmedKey } from '../../state/leg-keys.ts';
import { describeLegRecovery } from '../../../core/control/leg-text.ts';
import { SerialQueue, withTimeout } from '../../host/os/timing.ts';
import { toErrorInfo } from '../../host/os/system-error.ts';
import { findLabelState } from '../../legs/label.ts';

const RESOLVE_NAME_TIMEOUT_MS = 2000;
const MANUAL = { code: 'needs-re-add', attempts: 0, lastError: null } as const;

export interface LegAddOptions {
  /** Runs in the change queue, so that no automatic re-add takes the leg that it provides. */
  readonly prepare?: () => Promise<void>;
  readonly writeMostly: boolean;
  /** Overwrite any data or metadata on the leg. */
  readonly force: boolean;
  readonly create: boolean;
  /** The leg to remove once the new leg is in sync, as specified by the user, or null. */
  readonly replaces: string | null;
}

export interface LegAddResult extends LegInfo {
  readonly isCreated: boolean;
  readonly replaces: string | null;
  readonly warnings: readonly string[];
}

export interface LegRemoveResult {
  readonly leg: string;
  /** False if I/O is still in flight on the leg. The leg is then closed when that I/O completes. */
  readonly isReleased: boolean;
  /** Says what becomes of a disk, or that the server of an export could not be notified. */
  readonly warnings: readonly string[];
}

/**
 * Changes the legs of one device, one change at a time. A change whose `signal` is aborted while it
 * is queued never starts. A refused change closes any newly opened legs and deletes any newly
 * created files.
 *
 * hot-add.ts performs add and re-add. For a removal, the mirror first drops the leg durably and
 * waits until the leg is idle. The mirror then "releases" the leg by emitting `leg-removed`, and
 * this class closes the leg. This class also keeps the device record current.
 */
export class LegManager {
  private readonly context: LegContext;
  private readonly externalWrites: ExternalWriteDetector;
  private readonly hotAdder: LegHotAdder;
  private readonly changes = new SerialQueue();
  private stopped = false;
  /**
   * Runs before each change. `Device` uses this hook to fail truncated or deleted legs, so that
   * they do not count as good copies when another leg is removed.
   */
  beforeChange: () => Promise<void> = () => Promise.resolve();
  private readonly releaseWaiters = new Map<string, (warnings: readonly string[]) => void>();
  /**
   * New legs whose addition could not be stored in the metadata. When the mirror releases such a
   * leg, a newly created leg file is deleted.
   */
  private readonly unpersistedLegs = new Set<string>();
  private readonly operatorErrors = new Map<string, ErrorInfo>();
  private readonly closing = new Set<Promise<void>>();
  /** The re-add in progress, which opens, reads and closes its leg in this thread. */
  private reAdding: { readonly path: string; readonly ended: Promise<unknown> } | null = null;

  constructor(context: LegContext) {
    this.context = context;
    this.externalWrites = new ExternalWriteDetector(context);
    this.hotAdder = new LegHotAdder(
      context,
      this.externalWrites,
      () => this.stopped || this.changes.hasWaitingTask,
    );
  }

  /**
   * Returns true if the leg's path is known only from metadata, or the leg now belongs to another
   * mirror. The daemon does not open such a path until an operator specifies that path.
   */
  isUnconfirmed(leg: string): boolean {
    return isUnconfirmedKey(this.context.currentLegs.keys.get(leg));
  }

  isOpen(leg: string): boolean {
    return this.context.currentLegs.isOpen(leg);
  }

  /**
   * Marks a leg as failed at the operator's request, which also excludes the leg from automatic
   * re-adds. Then waits briefly for the leg's write stamp to be saved, so that later
   * writes by other programs can be detected.
   * @throws ControlError with code `no-leg`; with code `would-lose-data` if the leg holds the last
   *   good copy; with code `io`
   */
  async fail(legName: string, signal?: AbortSignal): Promise<LegInfo> {
    const leg = await this.resolveLegName(legName);
    return this.runExclusive(() => this.failLocked(leg), signal);
  }

  private async failLocked(leg: string): Promise<LegInfo> {
    const info = await this.context.runner.call('fail-leg', { leg });
    // The operator may modify the leg as soon as the command returns, so first save the leg's
    // write stamp, which will reveal such writes.
    await this.externalWrites.waitForStamp(info.leg);
    return info;
  }

  /**
   * Adds a new leg, which then gets a full resync. A device that replaces an inactive leg of the same
   * name is re-added in its place instead, because two legs cannot have one name. A plain disk that replaces
   * itself is failed first, and returns with a label. If an earlier replacement has failed, the new leg takes over
   * its task and the failed leg is removed, as with `zpool replace`.
   * @throws ControlError with code `exists`; with code `would-lose-data` if the leg contains data
   *   and `force` is not set; with code `busy`; with
   *   code `bad-leg`; with code `io`; any error from opening the leg
   */
  async add(path: string, options: LegAddOptions, signal?: AbortSignal): Promise<LegAddResult> {
    const replaces = options.replaces === null ? null : await this.resolveLegName(options.replaces);
    return this.runExclusive(() => this.addLocked(path, { ...options, replaces }), signal);
  }

  /**
   * Removes a leg from the mirror, and waits up to LEG_DRAIN_TIMEOUT_MS for the leg to be closed.
   * @throws ControlError with code `no-leg`; with code `would-lose-data` if the leg holds the last
   *   good copy; with code `io`
   */
  async remove(legName: string, signal?: AbortSignal): Promise<LegRemoveResult> {
    const leg = await this.resolveLegName(legName);
    return this.runExclusive(() => this.removeLocked(leg), signal);
  }

  /**
   * Reactivates an inactive leg, possibly under a new path. Does nothing if the leg is already
   * active.
   * @param initiator the origin of the request. An `automatic` re-add is refused if the leg was
   *   failed manually or `isUnconfirmed` is true. `force` (an operator with `--force`) may
   *   overwrite data that does not belong to this mirror.
   * @param create create the leg file if it does not exist
   * @throws ControlError with code `no-leg`; with code `busy`; with code `would-lose-data` if the
   *   device is not a copy of this mirror; with code `bad-leg`; with code `io`
   */
  async reAdd(
    legName: string,
    initiator: AddInitiator,
    create = false,
    signal?: AbortSignal,
  ): Promise<LegInfo> {
    const leg = await this.resolveLegName(legName);
    const reAdd = async (): Promise<LegInfo> => {
      this.operatorErrors.delete(leg);
      return this.reAddLocked(leg, initiator, create).catch((error: unknown) => {
        // An absent or busy leg is worth another attempt later.
        const isFinal = error instanceof ControlError && !['no-leg', 'busy'].includes(error.code);
        if (isFinal && initiator !== 'automatic') this.operatorErrors.set(leg, toErrorInfo(error));
        throw error;
      });
    };
    return this.runExclusive(reAdd, signal);
  }

  /** Returns why an operator's re-add of an inactive leg has failed, if that was the last attempt. */
  findOperatorError(leg: string): ErrorInfo | undefined {
    return this.operatorErrors.get(leg);
  }

  /**
   * Returns the mirror's name for the leg that `legName` refers to, for example through a symbolic
   * link. If a hung filesystem prevents the lookup, returns `legName` unchanged after a timeout.
   */
  async resolveLegName(legName: string): Promise<string> {
    const { legs } = await this.context.runner.call('status', null);
    const names = legs.map(({ leg }) => leg);
    return withTimeout(matchLegName(names, legName), RESOLVE_NAME_TIMEOUT_MS, legName);
  }

  /**
   * Resumes a mirror that suspended I/O when it lost contact with the given remote legs. The
   * operator has confirmed that the host of those legs can no longer write. This bypasses the
   * change queue, because the change in progress may itself be waiting for the confirmation.
   * @throws ControlError with code `no-leg`, `busy` or `io`
   */
  async confirmFenced(legNames: readonly string[], ifToken?: string): Promise<ConfirmFencedReport> {
    const legs = await Promise.all(legNames.map((leg) => this.resolveLegName(leg)));
    const { runner } = this.context;
    // Write the superblocks to all legs first, so that the mirror notices the loss of the other
    // host. The operator may have learned of that loss before the mirror. An error from the write
    // is ignored. A caller with a token confirms only the losses that the status has already shown.
    if (ifToken === undefined)
      await runner.call('force-superblock-update', null).catch(ignore(isControlError));
    return runner.call('confirm-fenced', { legs, ifToken });
  }

  onInactiveAtStart({ leg, state }: LegStatus): void {
    if (state !== 'missing') this.externalWrites.stampWhenIdle(leg);
  }

  onMirrorEvent({ kind, leg }: MirrorEvent): void {
    if (leg === null) return;
    if (kind === 'leg-re-added' || kind === 'leg-removed') this.operatorErrors.delete(leg);
    if (kind === 'leg-failed') this.externalWrites.onLegFailed(leg);
    else if (kind === 'leg-re-added') this.externalWrites.forgetStamp(leg);
    else if (kind === 'leg-removed') this.onLegRemoved(leg);
  }

  /**
   * Closes a leg that the mirror has durably removed and that has no I/O in flight, and updates the
   * device record in the background. If the leg's addition was never stored, a newly created leg
   * file is also deleted.
   *
   * A replacement ends outside the change queue, so the mirror can remove a leg while a re-add is
   * examining that leg. The leg is then closed after the re-add, which the mirror refuses.
   */
  private onLegRemoved(leg: string): void {
    this.externalWrites.forgetStamp(leg);
    const { currentLegs } = this.context;
    let warnings: readonly string[] = [];
    const isUnpersisted = this.unpersistedLegs.delete(leg);
    const close = async (): Promise<void> => {
      if (this.reAdding?.path === leg) await this.reAdding.ended;
      if (isUnpersisted) return currentLegs.rollBackOne(leg);
      await currentLegs.closeOne(leg);
      warnings = await currentLegs.releaseClaims([leg]);
    };
    const closed = close();
    closed.then(() => this.context.legList.refresh()).catch(ignore(isOperationalError));
    const closing = closed.finally(() => {
      this.closing.delete(closing);
      this.releaseWaiters.get(leg)?.(warnings);
      this.releaseWaiters.delete(leg);
    });
    this.closing.add(closing);
  }

  /**
   * Rejects further changes, and resolves when the change in progress has finished and removed legs
   * are closed.
   */
  async stop(): Promise<void> {
    this.stopped = true;
    await this.changes.drain();
    await Promise.all(this.closing);
  }

  /**
   * Runs `change` after all earlier changes have finished. Other changes of the device use the same queue.
   * @throws ControlError with code `busy` if the device is stopping or `signal` was aborted; any
   *   error of `change`
   */
  runExclusive<T>(change: () => Promise<T>, signal?: AbortSignal): Promise<T> {
    return this.changes.run(async () => {
      if (this.stopped)
        throw new ControlError(
          'busy',
          `device ${this.context.name} is being stopped or moved. After a move, try again`,
        );
      if (signal?.aborted === true) {
        throw new ControlError(
          'busy',
          `the change to ${this.context.name} was canceled while it waited for an earlier change`,
        );
      }
      await this.beforeChange();
      return change();
    });
  }

  /**
   * Performs `add` inside the change queue. If an earlier addition of this path could not be
   * stored, first waits for the mirror to release that leg.
   */
  private async addLocked(path: string, options: LegAddOptions): Promise<LegAddResult> {
    const { name, runner, currentLegs: openLegs } = this.context;
    const { writeMostly, force, create } = options;
    await options.prepare?.();
    await runner.call('check-not-awaiting-peer', null);
    if (this.unpersistedLegs.has(path)) {
      await this.waitForRelease(path, () => runner.call('wait-for-commit', null));
    }
    const { legs: currentLegs, spec } = await requireMirrorStatus(this.context);
    const replacedLeg =
      options.replaces === null
        ? null
        : await runner.call('get-leg-info', { leg: options.replaces });
    const initiator = force ? 'force' : 'operator';
    const old = currentLegs.find(({ leg }) => leg === replacedLeg?.leg);
    const needsLabel = findLabelState(openLegs, path, spec) === 'absent';
    if (old?.leg === path && (needsLabel || !isActiveState(old.state))) {
      if (writeMostly && !old.writeMostly) {
        const reason = `a new leg under the name ${path} keeps the settings of the old one`;
        throw new ControlError(
          'bad-argument',
          `--write-mostly: ${reason}. Remove the leg, and add it again`,
        );
      }
      if (isActiveState(old.state)) await this.failLocked(path);
      await this.checkNotDuplicate(path);
      const isMissing = create && !isLegUri(path) && !(await pathMayExist(path));
      const info = await this.reAddAt({ path, initiator, create, relabels: true });
      return { ...info, isCreated: isMissing, replaces: null, warnings: [] };
    }
    await checkNotAlreadyLeg(name, path, currentLegs);
    await this.checkNotDuplicate(path);
    const failed = old && findFailedReplacement(currentLegs, old);
    const replaces = failed?.replaces ?? old?.leg ?? null;
    // The replaced leg may already be closed when `hotAdd` returns, if the resync is short.
    const warnings = this.describeRemovedDisk(replaces);
    try {
      const info = await this.hotAdder.hotAdd({
        path,
        initiator,
        create,
        mode: { writeMostly, replaces },
      });
      const isCreated = openLegs.created.includes(path);
      if (failed !== undefined) await runner.call('remove-leg', { leg: failed.leg });
      return { ...info, isCreated, replaces, warnings };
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
    const info = await runner.call('get-leg-info', { leg: legName }).catch((error: unknown) => {
      if (isNoLegError(error)) return null;
      throw error;
    });
    if (info === null) return this.reAddMovedLeg(legName, initiator);
    if (isActiveState(info.state)) return info;
    const path = info.leg;
    if (initiator === 'automatic') await this.checkAutoReAddAllowed(path);
    // Look for the disk even with `--force`, because the old name may now belong to an unrelated disk.
    const current = (await this.locate(path)) ?? (initiator === 'force' ? path : null);
    if (current === null)
      throw new ControlError('no-leg', `leg ${path} is absent, and another disk has its name`);
    if (current !== path) {
      // `--force` applies only to the disk that the operator has named.
      const namesOtherDisk = initiator === 'force' && legName === path && !isUnknownPath(path);
      return this.followDisk(path, current, namesOtherDisk ? 'operator' : initiator);
    }
    if (isUnknownPath(path))
      throw new ControlError('no-leg', `leg ${path}: ${describeLegRecovery(MANUAL, name, path)}`);
    return this.reAddAt({ path, initiator, create });
  }

  private reAddAt(request: Omit<AddLegRequest, 'mode'>): Promise<LegInfo> {
    const result = this.hotAdder.hotAdd({ ...request, mode: 're-add' });
    this.reAdding = { path: request.path, ended: Promise.allSettled([result]) };
    return result.finally(() => (this.reAdding = null));
  }

  /**
   * Re-adds the leg `path`, whose disk is now `disk`. A refusal to overwrite the disk names udev's link,
   * which cannot pass to an unrelated disk before the operator acts.
   */
  private async followDisk(path: string, disk: string, initiator: AddInitiator): Promise<LegInfo> {
    try {
      return await this.reAddMovedLeg(disk, initiator);
    } catch (error) {
      if (!(error instanceof ControlError) || error.code !== 'would-lose-data') throw error;
      // A modified or older leg needs no `--force`, and its superblock identifies it under either name.
      const reason = error.refusal?.code === 're-add-refused' ? error.refusal.reason : null;
      if (reason === 'modified' || reason === 'older-copy') throw error;
      const link = getLegLink(
        (await this.listSoughtLegs()).find((leg) => leg.path === path) ?? { path },
      );
      const message = `${error.message}, and name the disk as ${link}`;
      throw new ControlError(error.code, message, { code: 'leg-moved', disk, link });
    }
  }

  /** Returns the path at which an inactive leg is now, as `findDisk` does. */
  private async locate(path: string): Promise<string | null> {
    const legs = await this.listSoughtLegs();
    const leg = legs.find((one) => one.path === path) ?? { path };
    const current = await findDisk(leg, this.context.environment.loop);
    // Two legs cannot have one name, so use udev's link if another leg is still listed as `current`.
    const isTaken = current !== path && legs.some((one) => one.path === current);
    return isTaken ? getLegLink(leg) : current;
  }

  /** Returns a value that changes whenever the disk of a leg is connected, or null if there is none. */
  async identifyDisk(path: string): Promise<string | null> {
    if (!/^\/(dev|missing)\//.test(path)) return null;
    const leg = (await this.listSoughtLegs()).find((one) => one.path === path);
    return (await sightDisk(leg ?? { path }))?.id ?? null;
  }

  private async listSoughtLegs(): Promise<readonly SoughtLeg[]> {
    return (await this.context.runner.call('get-leg-states', null))?.legs ?? [];
  }

  /**
   * Handles a re-add of a path that the mirror does not know, which may be an inactive leg under a
   * new name.
   */
  private async reAddMovedLeg(path: string, initiator: AddInitiator): Promise<LegInfo> {
    const noSuchLeg = new ControlError('no-leg', `device ${this.context.name} has no leg ${path}`, {
      code: 'unknown-leg',
      leg: path,
    });
    await requireMirrorStatus(this.context);
    // Accept only an absolute path or an NBD URI as the leg's new name, which is what the CLI
    // sends.
    if (!path.startsWith('/') && !isLegUri(path)) throw noSuchLeg;
    await this.checkNotDuplicate(path);
    return this.hotAdder
      .hotAdd({ path, initiator, create: false, mode: 'moved' })
      .catch((error: unknown) => {
        throw isNoLegError(error) ? noSuchLeg : error;
      });
  }

  /**
   * Refuses an automatic re-add if the leg needs an operator's confirmation, or was failed manually
   * while the re-add was queued.
   */
  private async checkAutoReAddAllowed(path: string): Promise<void> {
    if (this.isUnconfirmed(path))
      throw new ControlError('busy', `leg ${path} has not been confirmed by an administrator`);
    const { legs } = await requireMirrorStatus(this.context);
    if (legs.find(({ leg }) => leg === path)?.failedByHand !== true) return;
    throw new ControlError('busy', `leg ${path} was failed manually`);
  }

  /**
   * Refuses a path that leads to an active leg. Inactive legs are not examined, because accessing
   * them may hang. Their file lock still prevents them from being opened twice.
   */
  private async checkNotDuplicate(path: string): Promise<void> {
    const { legs } = await requireMirrorStatus(this.context);
    await checkNoDuplicateLegs([
      ...legs.filter(({ state }) => isActiveState(state)).map(({ leg }) => leg),
      path,
    ]);
  }

  private async removeLocked(legName: string): Promise<LegRemoveResult> {
    const { runner } = this.context;
    const { leg } = await runner.call('get-leg-info', { leg: legName });
    // Take the leg out of `unpersistedLegs`, so that the removal does not delete its file. A leg in
    // that set can still be in the mirror if it has become the last copy of some data.
    this.unpersistedLegs.delete(leg);
    const diskNotes = this.describeRemovedDisk(leg);
    const warnings = await this.waitForRelease(leg, () => runner.call('remove-leg', { leg }));
    return {
      leg,
      isReleased: warnings !== null,
      warnings: [...(warnings ?? []), ...diskNotes],
    };
  }

  /**
   * Says what becomes of a disk that leaves the mirror. Says nothing about a file or an export, or about a disk
   * that is not open as this leg, because its path may lead to any other disk by now.
   */
  private describeRemovedDisk(leg: string | null): readonly string[] {
    if (leg?.startsWith('/dev/') !== true || !this.context.currentLegs.isOpen(leg)) return [];
    const disk = shellQuote(leg);
    return [
      `${leg} keeps a copy of the data. To give up that copy once the disk has left the mirror, run: dmio zero-superblock ${disk} && wipefs -a ${disk}`,
    ];
  }

  /**
   * Runs `change`, and waits for the mirror to release the leg. Returns the warnings from closing
   * the leg, or null if the leg is not closed within LEG_DRAIN_TIMEOUT_MS.
   */
  private async waitForRelease(
    leg: string,
    change: () => Promise<unknown>,
  ): Promise<readonly string[] | null> {
    const released = new Promise<readonly string[]>((resolve) => {
      this.releaseWaiters.set(leg, resolve);
    });
    try {
      await change();
    } catch (error) {
      this.releaseWaiters.delete(leg);
      throw error;
    }
    return withTimeout(released, LEG_DRAIN_TIMEOUT_MS, null);
  }
}

/** Returns the inactive leg that was meant to replace `old`, or that is `old` and was meant to replace another. */
function findFailedReplacement(legs: readonly LegStatus[], old: LegStatus): LegStatus | undefined {
  return legs.find(
    (leg) =>
      !isActiveState(leg.state) &&
      leg.replaces !== null &&
      (leg === old || leg.replaces === old.leg),
  );
}

function isNoLegError(error: unknown): boolean {
  return error instanceof ControlError && error.code === 'no-leg';
}

/**
 * Throws a ControlError with code `exists` if the mirror already has a leg at `path`. For an
 * inactive leg, the message suggests a re-add.
 */
async function checkNotAlreadyLeg(
  name: string,
  path: string,
  legs: readonly LegStatus[],
): Promise<void> {
  const known = legs.find(({ leg }) => leg === path);
  if (known === undefined) return;
  const isFileMissing =
    known.state === 'missing' && path.startsWith('/') && !(await pathMayExist(path));
  const create = isFileMissing && (await validateNewLegPath(path)) === undefined ? ' --create' : '';
  const hint = isActiveState(known.state)
    ? ''
    : `. To re-add it, run: dmio leg re-add ${shellQuote(name)} ${shellQuote(path)}${create}`;
  throw new ControlError(
    'exists',
    `leg ${path} is already part of ${name} (${known.state})${hint}`,
  );
}
