/**
 * Implements `dmio attach` and `dmio detach`. An attachment connects a device of this daemon to the
 * kernel's nbd driver, so that the device appears as /dev/nbdN. In the comments, "device" and
 * `name` refer to the dmiod device, "nbd device" means /dev/nbdN, and `index` is that N. In the replies to commands,
 * however, the key `device` holds /dev/nbdN. A name can also be DEVICE@SNAPSHOT, and has at most one attachment.
 *
 * The system's nbd-client program makes the first connection (connect.ts). From then on, a `Reconnector`
 * replaces any connection that dies. The attachments are recorded in attached.json (attach-state.ts).
 * The kernel keeps an nbd device and queues its I/O while no daemon runs, so the next daemon reads that
 * file and reconnects.
 *
 * Another program can disconnect an nbd device at any time. The attachment is then *disconnected*, which is final,
 * but the kernel keeps the nbd device for as long as it is mounted or open. sysfs shows the PID of the nbd-client that
 * has connected it, and the attachment is *gone* once that PID differs from the recorded one. Queries leave out an
 * attachment that is gone, and change nothing. `forgetGone` removes it.
 *
 * `IoErrors` (io-errors.ts) remembers failed I/O, with the *recovery* command that attaches the device again. To detect
 * requests that have timed out in the kernel, `Reconnector.checkIo` compares samples of the nbd device's statistics.
 *
 * A user can also run nbd-client directly. The daemon reports such a manual attachment (manual.ts), but
 * never reconnects, resizes or detaches it.
 */
import { dirname, join } from 'node:path';
import { assert } from '../../../core/base/assert.ts';
import { errnoName, ERRNO } from '../../../core/base/errno.ts';
import type { Log } from '../../../core/base/ports.ts';
import type { Problem } from '../../../core/control/problems.ts';
import { ControlError } from '../../../core/control/error.ts';
import { splitSnapshotName } from '../../../core/control/name.ts';
import { shellQuote } from '../../../core/control/shell-quote.ts';
import { snapshotError } from '../../../core/control/snapshots.ts';
import type {
  AttachedReport,
  AttachReport,
  DetachReport,
  MountPoint,
} from '../../../core/control/status.ts';
import type { ExportTable } from '../../../core/export/export-table.ts';
import type { ServedExport } from '../../../core/export/served-export.ts';
import { setExemptFromFinalKill } from '../../host/os/final-kill.ts';
import { describeError } from '../../host/os/system-error.ts';
import { withTimeout } from '../../host/os/timing.ts';
import { readAttachState, writeAttachState, type AttachedDevice } from './attach-state.ts';
import {
  connectNbdDevice,
  disconnectNbdDevice,
  openExclusively,
  prepareHost,
  type ConnectContext,
} from './connect.ts';
import type { Reconfigure } from './driver.ts';
import { takeEarlierError } from './earlier-error.ts';
import { IoErrors } from './io-errors.ts';
import { findManualAttachments, formatManualAttachment, type ManualAttachment } from './manual.ts';
import { nbdPath, parseNbdIndex } from './nbd-sysfs.ts';
import { inheritQueueSettings, isWritebackProtected, protectWriteback } from './queue.ts';
import { Reconnector } from './reconnector.ts';
import {
  checkLimits,
  formatAttachCommand,
  parseRequestedIndex,
  type AttachRequest,
} from './request.ts';
import { markConnecting, publishAttachment, unmarkConnecting, withdrawAttachment } from './udev.ts';

/**
 * The lowest N of a /dev/nbdN that is chosen automatically. Other tools and their instructions
 * assume that the low numbers are free, and `qemu-nbd -d /dev/nbd0` disconnects whatever is there.
 */
const FIRST_INDEX = 100;
/** The time that dmiod-attach@NAME.service gets to attach a device that has just started. */
const BOOT_ATTACH_MS = 30_000;
/** How long `dmio resize` waits for an nbd device whose I/O has stalled. */
const RESIZE_WAIT_MS = 30_000;

export interface AttachmentsOptions extends ConnectContext {
  readonly exports: ExportTable;
  readonly log: Log;
  /** The path of attached.json. */
  readonly statePath: string;
  /** Returns the names of the devices that the host attaches at boot. */
  listBootAttachments(): Promise<readonly string[]>;
  readonly reconfigure: Reconfigure;
  /** Called when another program has disconnected `nbd`, the /dev/nbdN of the device `name`. */
  onForeignDisconnect(name: string, nbd: string): void;
  /** Called when I/O on `nbd`, the /dev/nbdN of the device `name`, has failed in the kernel. */
  onFailedIo(name: string, nbd: string): void;
}

/** The path of the nbd device if it was resized, or a warning if it could not be. */
interface ResizeResult {
  readonly attached: readonly string[];
  readonly warnings: readonly string[];
}

/** Manages all attachments of the daemon. */
export class Attachments {
  private readonly options: AttachmentsOptions;
  /** One entry for each attachment, by name. */
  private readonly reconnectors = new Map<string, Reconnector>();
  /** The attaches in progress, by name. */
  private readonly attaching = new Map<string, Promise<unknown>>();
  /** The indexes that those attaches have chosen. */
  private readonly reserved = new Set<number>();
  /** The names that have been attached, or whose attach has failed, since this daemon started. */
  private readonly attempted = new Set<string>();
  private readonly ioErrors: IoErrors;
  private isStopped = false;

  constructor(options: AttachmentsOptions) {
    this.options = options;
    const { statePath, sysfs, log } = options;
    this.ioErrors = new IoErrors({
      path: join(dirname(statePath), 'attached-io.json'),
      sysfs,
      log,
      formatRecovery: (attached) => this.formatAttachCommand(attached),
      onFailedIo: ({ name, index }) => {
        // A snapshot emits no events. Its I/O fails when a full store drops it, and the parent device reports that.
        if (splitSnapshotName(name).snapshot === null) options.onFailedIo(name, nbdPath(index));
      },
    });
  }

  // The start and the stop of the daemon.

  /**
   * Loads the attachments that the previous daemon left during this boot, without reconnecting them
   * yet. Call this before starting the devices, so that a device counts as in use even while its
   * nbd device is still waiting to be reconnected.
   * @throws ControlError with code `io` if attached.json cannot be read
   */
  loadState(): void {
    const { statePath, sysfs, log } = this.options;
    const recorded = readAttachState(statePath, sysfs.bootId);
    this.ioErrors.load(recorded);
    for (const attached of recorded) {
      const { name, index } = attached;
      log.info({ device: name, nbd: nbdPath(index) }, 'restoring an existing attachment');
      this.track(attached);
      this.attempted.add(name);
      if (this.isGone(attached)) continue;
      // The previous daemon may have crashed before it could limit the dirty pages (queue.ts).
      protectWriteback(index).catch((error: unknown) => {
        log.warn({ device: name, why: describeError(error) }, 'cannot limit the dirty pages');
      });
    }
  }

  /**
   * Schedules the replacement of all dead connections, each as soon as its device has started.
   * @param findDelay returns a promise while the export is starting, and otherwise undefined
   */
  reconnectAll(findDelay?: (exportName: string) => Promise<void> | undefined): void {
    const schedule = (reconnector: Reconnector): void => {
      const delay = findDelay?.(reconnector.attached.name);
      if (delay === undefined) reconnector.scheduleReconnect();
      else void delay.then(() => schedule(reconnector));
    };
    for (const reconnector of this.reconnectors.values()) schedule(reconnector);
  }

  /**
   * Stops making new connections, at shutdown. The nbd devices stay attached and recorded, and the
   * kernel waits for the next daemon. Keep serving the connections until the promise resolves.
   */
  async stop(): Promise<void> {
    this.isStopped = true;
    for (const reconnector of this.reconnectors.values()) {
      reconnector.checkIo();
      reconnector.stop();
    }
    await Promise.all([...this.reconnectors.values()].map((one) => one.waitForResize()));
  }

  // Attaching.

  /**
   * Attaches a device as the requested /dev/nbdN, or as the first free one from `FIRST_INDEX` on,
   * and loads the nbd kernel module if necessary. Succeeds without a change if the device is
   * already attached as requested.
   * @throws ControlError with code `exists` if the device is attached differently or manually; with
   *   code `no-device` if the device does not exist; with code `busy` if the requested nbd device
   *   is in use, or a disconnected attachment is still open; with code `bad-argument` for an invalid request; with
   *   code `unsupported` if the host cannot attach devices; with code `io` if nbd-client fails or the attachment
   *   cannot be recorded
   */
  async attach(request: AttachRequest): Promise<AttachReport> {
    const { name } = request;
    // dmiod-attach@.service and an operator may both attach a device as soon as it has started.
    while (this.attaching.has(name)) await Promise.allSettled([this.attaching.get(name)]);
    const attach = this.attachAlone(request).finally(() => {
      this.attaching.delete(name);
      this.attempted.add(name);
    });
    this.attaching.set(name, attach);
    return attach;
  }

  /** Implements `attach`, while no other attach of the same name is in progress. */
  private async attachAlone(request: AttachRequest): Promise<AttachReport> {
    const { name } = request;
    const exported = this.getExport(name);
    const requestedIndex = parseRequestedIndex(request);
    checkLimits(request);
    this.forgetGone();
    const existing = this.reconnectors.get(name);
    if (existing !== undefined) {
      const wantsReadOnly = request.readOnly === true || exported.readOnly;
      this.checkAttachedAsRequested(existing, requestedIndex, wantsReadOnly);
      return { device: nbdPath(existing.attached.index), name, warning: null };
    }
    this.checkNotManual((manual) => manual.name === name);
    await prepareHost(this.options.sysfs, request);
    const index = this.reserveIndex(requestedIndex);
    try {
      markConnecting(index, name);
      const attached = await connectNbdDevice(this.options, index, exported, request, (byRequest) =>
        this.findByIndex(index)?.onConnectionClosed(byRequest),
      );
      await this.record(attached);
      const timeoutWarning = await this.applyTimeouts(attached);
      const lossWarning = await this.clearEarlierErrors(attached);
      const setupWarning = await finishSetup(attached, request);
      const warning = lossWarning ?? timeoutWarning ?? setupWarning;
      return { device: nbdPath(index), name, warning };
    } finally {
      this.reserved.delete(index);
      unmarkConnecting(index);
    }
  }

  private getExport(name: string): ServedExport {
    const exported = this.options.exports.list().find((entry) => entry.name === name);
    if (exported !== undefined) return exported;
    const { device, snapshot } = splitSnapshotName(name);
    if (snapshot === null)
      throw new ControlError('no-device', `device ${name} does not exist or is not running`);
    throw snapshotError(`attach ${name}`, device, { code: 'not-found', checkpoint: snapshot });
  }

  /**
   * Checks that an existing attachment satisfies a repeated request. A device is never attached twice,
   * because the two nbd devices would have separate page caches, which would not be coherent.
   * @throws ControlError with code `exists` if the attachment has another index or access mode,
   *   or `busy` if it is disconnected but still open
   */
  private checkAttachedAsRequested(
    { attached: { index, name }, isDisconnected }: Reconnector,
    requestedIndex: number | undefined,
    wantsReadOnly: boolean,
  ): void {
    const path = nbdPath(index);
    if (isDisconnected) {
      throw new ControlError(
        'busy',
        `cannot attach ${name}: another program disconnected ${path}, which is still in use. ` +
          'Unmount or close it, and then try again',
      );
    }
    const isReadOnly = this.options.sysfs.isReadOnly(index);
    if ((requestedIndex ?? index) === index && isReadOnly === wantsReadOnly) return;
    throw new ControlError(
      'exists',
      `device ${name} is already attached ${isReadOnly ? 'read-only' : 'read-write'} as ` +
        `${path}. To attach it differently, first run: dmio detach ${shellQuote(name)} --unmount`,
    );
  }

  /** @throws ControlError with code `exists` if a manual attachment matches */
  private checkNotManual(matches: (manual: ManualAttachment) => boolean): void {
    const manual = this.listManual().find(matches);
    if (manual !== undefined) throw new ControlError('exists', formatManualAttachment(manual));
  }

  /**
   * Reserves and returns the requested index, or the first free index from `FIRST_INDEX` on. The
   * nbd device need not exist, because the kernel creates it when nbd-client connects it.
   * @throws ControlError with code `busy` if the requested nbd device is in use
   */
  private reserveIndex(requestedIndex: number | undefined): number {
    // An attachment that is gone may still hold an index that is free in the kernel.
    this.forgetGone();
    const isFree = (index: number): boolean =>
      this.options.sysfs.readPid(index) === null && !this.reserved.has(index);
    let index = requestedIndex ?? FIRST_INDEX;
    while (requestedIndex === undefined && !isFree(index)) index += 1;
    if (!isFree(index)) throw new ControlError('busy', `${nbdPath(index)} is in use`);
    this.reserved.add(index);
    return index;
  }

  /**
   * Sets the request timeout and the dead-connection timeout, which is how long the kernel holds
   * I/O while the nbd device has no live connection. Without the dead-connection timeout, all I/O
   * fails as soon as the connections die. This method uses netlink, because nbd-client 3.24 has no
   * option for that timeout. Logs and returns a warning on failure, and returns null on success.
   */
  private async applyTimeouts(attached: AttachedDevice): Promise<string | null> {
    const { index, timeoutSeconds, deadSeconds } = attached;
    const change = { index, timeoutSeconds, deadSeconds };
    const errno = await this.options.reconfigure(change, () => !this.isGone(attached));
    if (errno === ERRNO.OK) return null;
    const warning =
      `${nbdPath(index)} will not survive a restart of the daemon: cannot set ` +
      `its timeouts (netlink returned ${errnoName(errno)})`;
    this.options.log.warn({ nbd: nbdPath(index), errno: errnoName(errno) }, warning);
    return warning;
  }

  /**
   * Adds a newly connected nbd device to the attachments and to attached.json.
   * @throws ControlError with code `io`, after disconnecting the nbd device, if the file cannot be written;
   *   as `disconnect` if that fails too
   */
  private async record(attached: AttachedDevice): Promise<void> {
    const { name, index, connections } = attached;
    assert(!this.reconnectors.has(name), 'a device is attached twice');
    this.track(attached);
    const saveError = this.save();
    if (saveError !== null) {
      await this.disconnect(attached);
      throw new ControlError(
        'io',
        `cannot attach ${name}, because it would not survive a restart of the daemon: ${saveError}`,
      );
    }
    this.options.log.info({ device: name, nbd: nbdPath(index), connections }, 'attached');
  }

  /**
   * Lets a new attachment start without the errors of earlier clients. An unreported writeback error of the export
   * would otherwise fail its first flush (earlier-error.ts), and recorded I/O errors would stay in the status.
   * Returns a warning if those clients may have lost writes.
   */
  private async clearEarlierErrors({ name, index }: AttachedDevice): Promise<string | null> {
    const { sysfs, log } = this.options;
    const warning = sysfs.isReadOnly(index) ? null : await takeEarlierError(nbdPath(index));
    if (warning !== null) log.warn({ device: name }, warning);
    this.forgetIoErrors(name);
    return warning;
  }

  // Detaching.

  /**
   * Flushes and detaches `target`, which is either a /dev/nbdN path or a name. With `force`, the nbd
   * device is disconnected without a flush even if it is in use, which makes its I/O fail.
   * @throws ControlError with code `no-device` if the target is not attached, `exists` if it was
   *   attached manually, `busy` if it is in use, or `io` if opening, flushing or disconnecting fails
   */
  async detach(target: string, force = false): Promise<DetachReport> {
    const isPath = target.startsWith('/');
    const matches = ({ index, name }: { index: number; name: string }): boolean =>
      isPath ? index === parseNbdIndex(target) : name === target;
    this.forgetGone();
    const attached = this.list().find(matches);
    if (attached === undefined) {
      this.checkNotManual(matches);
      if (isPath)
        throw new ControlError('no-device', `${target} is not attached to a device of this daemon`);
      const isRunning = this.options.exports.list().some(({ name }) => name === target);
      const reason = isRunning ? 'is not attached' : 'does not exist or is not running';
      throw new ControlError('no-device', `device ${target} ${reason}`);
    }
    await (force ? this.detachByForce(attached) : this.detachCleanly(attached));
    return { detached: [nbdPath(attached.index)] };
  }

  /** Detaches a device and its snapshots by force, because the device is being removed. */
  async detachWithSnapshots(name: string): Promise<void> {
    for (const attached of this.listWithSnapshots(name)) await this.detachByForce(attached);
  }

  private async detachByForce(attached: AttachedDevice): Promise<void> {
    await this.disconnect(attached);
    await withdrawAttachment(attached);
  }

  /** Flushes and disconnects an nbd device that nothing uses, and removes its links in /dev. */
  private async detachCleanly(attached: AttachedDevice): Promise<void> {
    const path = nbdPath(attached.index);
    const users = this.options.sysfs.listUsers(attached.index);
    if (users.length > 0) throw new ControlError('busy', `${path} is in use (${users.join(', ')})`);
    const file = await openExclusively(attached.index);
    // Disconnect even if the flush fails. Another flush could not recover the data, and an nbd device
    // that outlives the daemon at shutdown blocks every reader for the dead-connection timeout.
    const flushError = await file.sync().then(() => null, describeError);
    if (flushError !== null)
      this.options.log.error({ nbd: path, why: flushError }, 'the last flush has failed');
    await this.disconnect(attached).finally(() => file.close());
    // The links go after the close, because the nbd device keeps its size and cached content while it is open.
    await withdrawAttachment(attached);
    if (flushError === null) return;
    throw new ControlError(
      'io',
      `${path} was detached, but its last flush failed (${flushError}), so recent writes may be lost. ` +
        'Check the filesystem before you mount it again',
    );
  }

  /**
   * Disconnects the nbd device and forgets the attachment. If nbd-client fails, the attachment stays. Does nothing
   * if the attachment has gone while the caller was waiting, because its name and index may be in use again.
   */
  private async disconnect({ index, name, pid }: AttachedDevice): Promise<void> {
    const reconnector = this.find(name);
    if (reconnector?.attached.pid !== pid) return;
    // The reconnector stops first, because it would report this disconnect as that of another program.
    reconnector.stop();
    // A concurrent command may forget this attachment while nbd-client runs, and even make a new one.
    const isCurrent = (): boolean => this.reconnectors.get(name) === reconnector;
    try {
      await disconnectNbdDevice(index);
    } catch (error) {
      if (isCurrent()) this.track(reconnector.attached).scheduleReconnect();
      throw error;
    }
    if (isCurrent()) this.untrack(name);
    this.options.log.info({ device: name, nbd: nbdPath(index) }, 'detached');
  }

  /**
   * Forgets each attachment that is gone, reports its disconnect, and removes its links in /dev. A
   * `Reconnector` calls this when it finds its attachment gone. Commands call it too, because the
   * reconnector may not have looked yet.
   */
  private forgetGone(): void {
    for (const [name, reconnector] of this.reconnectors) {
      if (!this.isGone(reconnector.attached)) continue;
      reconnector.reportDisconnect();
      reconnector.stop();
      this.untrack(name);
      withdrawAttachment(reconnector.attached).catch((error: unknown) => {
        const fields = { device: name, why: describeError(error) };
        this.options.log.warn(fields, 'cannot remove the links of a disconnected nbd device');
      });
    }
  }

  // Changes to an existing attachment.

  /**
   * Tells the kernel that the device has grown, if the device is attached. The kernel announces the new
   * size with a udev event. A failure is returned as a warning, and so is a resize that still waits for stalled I/O.
   */
  async propagateSize(name: string): Promise<ResizeResult> {
    const reconnector = this.find(name);
    if (reconnector === undefined) return { attached: [], warnings: [] };
    const path = nbdPath(reconnector.attached.index);
    const errno = await withTimeout(reconnector.updateSize(), RESIZE_WAIT_MS, null);
    if (errno === ERRNO.OK) return { attached: [path], warnings: [] };
    const warning =
      errno === null
        ? `${path} does not have the new size yet, because its I/O has stalled. It grows when the I/O continues`
        : `cannot resize ${path}: ${errnoName(errno)}. Detach the device and attach it again to apply the new size`;
    return { attached: [], warnings: [warning] };
  }

  /**
   * Records failed I/O if the NBD server has sent an error reply to an attached nbd device.
   * @param peer the server's label for the client, which is /dev/nbdN for the kernel's connections
   */
  onErrorReply(peer: string): void {
    const reconnector = this.findByIndex(parseNbdIndex(peer));
    if (reconnector !== undefined) this.ioErrors.recordFailure(reconnector.attached);
  }

  /** Forgets the I/O errors of a device, because the operator has dealt with them or removed the device. */
  forgetIoErrors(name: string): void {
    this.ioErrors.forget(name);
    // The search for later errors needs a new sample of the kernel's statistics (io-errors.ts).
    this.find(name)?.checkIo();
  }

  // Queries.

  /**
   * Returns why applications may be unable to use a device as an nbd device, or null. A device that is not
   * attached has no problem, unless its I/O has failed or the host attaches it at boot.
   * @param startedAtMs the value of `performance.now()` when the device started
   */
  async findProblem(name: string, startedAtMs: number): Promise<Problem | null> {
    const isAttachedAtBoot = (await this.options.listBootAttachments()).includes(name);
    const reconnector = this.find(name);
    const commandAfterErrors = this.ioErrors.findRecovery(name);
    if (reconnector === undefined) {
      if (commandAfterErrors !== null)
        return { code: 'attachment-io-errors', command: commandAfterErrors };
      if (!isAttachedAtBoot || this.listManual().some((manual) => manual.name === name))
        return null;
      const isUnitPending =
        !this.attempted.has(name) && performance.now() - startedAtMs < BOOT_ATTACH_MS;
      return {
        code: isUnitPending || this.attaching.has(name) ? 'attaching' : 'attachment-missing',
      };
    }
    // The commands are joined with `;`, because a detach that reports lost writes exits with 1.
    const detach = `dmio detach ${shellQuote(name)} --unmount; `;
    if (commandAfterErrors !== null)
      return { code: 'attachment-io-errors', command: detach + commandAfterErrors };
    if (reconnector.hasConnection && !reconnector.isDisconnected) return null;
    if (reconnector.isReconnectExpected) return { code: 'reconnecting' };
    const attach = this.formatAttachCommand(reconnector.attached);
    return { code: 'attachment-disconnected', command: detach + attach };
  }

  /**
   * Returns the names of the devices that are attached, or that the host attaches at boot, without snapshots.
   * The status lists such a device as failed if the daemon does not know it.
   */
  async listExpectedDevices(): Promise<readonly string[]> {
    const atBoot = await this.options.listBootAttachments();
    const attached = this.list().map(({ name }) => name);
    const devices = attached.filter((name) => splitSnapshotName(name).snapshot === null);
    return [...new Set([...atBoot, ...devices])];
  }

  /** Returns the path of the device's nbd device, in a list that is empty if the device is not attached. */
  listNbdPaths(name: string): readonly string[] {
    const index = this.find(name)?.attached.index;
    return index === undefined ? [] : [nbdPath(index)];
  }

  /** Returns the /dev/nbdN path if the attachment is writable. Such an attachment counts as a writing client. */
  findWritableNbdPath(name: string): string | undefined {
    const index = this.find(name)?.attached.index;
    return index === undefined || this.options.sysfs.isReadOnly(index) ? undefined : nbdPath(index);
  }

  /** Returns the mounts of the device's nbd device, of its partitions, and of the volumes on top. */
  listMounts(name: string): readonly MountPoint[] {
    const index = this.find(name)?.attached.index;
    if (index === undefined) return [];
    const mounts = this.options.sysfs.listMounts(index);
    return mounts.map((mount) => ({ device: nbdPath(index), ...mount }));
  }

  /** Returns the attachments of a device and of its snapshots. */
  listWithSnapshots(name: string): readonly (AttachedDevice & { readonly path: string })[] {
    return this.list()
      .filter((attached) => splitSnapshotName(attached.name).device === name)
      .map((attached) => ({ ...attached, path: nbdPath(attached.index) }));
  }

  /** Returns false if an nbd device lacks the limit on dirty pages that it needs when memory runs out (queue.ts). */
  isWritebackProtected(): boolean {
    return this.list().every(({ index }) => isWritebackProtected(index));
  }

  /** Returns the answer to `dmio attached`, which includes the manual attachments. */
  report(): AttachedReport {
    const { sysfs, server } = this.options;
    const own = this.list().map(({ index, name }) => {
      const connections = server.countConnectionsFrom(nbdPath(index));
      return { index, name, connections, byHand: false };
    });
    const manual = this.listManual().map((entry) => ({ ...entry, byHand: true }));
    const all = [...own, ...manual].sort((a, b) => a.index - b.index);
    return {
      attached: all.map(({ index, ...entry }) => ({
        ...entry,
        device: nbdPath(index),
        sizeBytes: sysfs.readSizeBytes(index),
        mounts: sysfs.listMounts(index).map(({ path }) => path),
      })),
    };
  }

  private formatAttachCommand(attached: AttachedDevice): string {
    return formatAttachCommand(attached, this.options.sysfs.isReadOnly(attached.index));
  }

  // The list of attachments.

  /** Returns the attachments that are not gone. */
  private list(): readonly AttachedDevice[] {
    const all = [...this.reconnectors.values()].map(({ attached }) => attached);
    return all.filter((attached) => !this.isGone(attached));
  }

  /** Returns the reconnector of a device, unless the device has no attachment or the attachment is gone. */
  private find(name: string): Reconnector | undefined {
    const reconnector = this.reconnectors.get(name);
    return reconnector === undefined || this.isGone(reconnector.attached) ? undefined : reconnector;
  }

  /** Also finds an attachment that is gone, because its connections can still report a close or an error. */
  private findByIndex(index: number | undefined): Reconnector | undefined {
    return [...this.reconnectors.values()].find(({ attached }) => attached.index === index);
  }

  private isGone({ index, pid }: AttachedDevice): boolean {
    return this.options.sysfs.readPid(index) !== pid;
  }

  private listManual(): readonly ManualAttachment[] {
    const { sysfs, server } = this.options;
    const own = new Set([...this.reserved, ...this.list().map(({ index }) => index)]);
    return findManualAttachments(sysfs, server, (index) => own.has(index));
  }

  /** Gives an attachment a new `Reconnector`. Does not write attached.json. */
  private track(attached: AttachedDevice): Reconnector {
    const reconnector = new Reconnector(attached, {
      ...this.options,
      ioErrors: this.ioErrors,
      onChange: () => void this.save(),
      onGone: () => this.forgetGone(),
    });
    this.reconnectors.set(attached.name, reconnector);
    this.updateFinalKillExemption();
    if (this.isStopped) reconnector.stop();
    return reconnector;
  }

  /** Removes an attachment from memory and from attached.json. The status keeps reporting its failed I/O. */
  private untrack(name: string): void {
    this.reconnectors.delete(name);
    this.updateFinalKillExemption();
    this.save();
    // Without a failure, the entry has only a sample of the statistics, which is now useless.
    if (this.ioErrors.findRecovery(name) === null) this.ioErrors.forget(name);
  }

  /** Writes attached.json. Returns null on success, and otherwise logs and returns the reason. */
  private save(): string | null {
    const { statePath, sysfs, log } = this.options;
    const attached = [...this.reconnectors.values()].map((reconnector) => reconnector.attached);
    try {
      writeAttachState(statePath, sysfs.bootId, attached);
      return null;
    } catch (error) {
      const reason = `cannot write ${statePath}: ${describeError(error)}`;
      log.error({ reason }, 'cannot save the list of attachments');
      return reason;
    }
  }

  /**
   * Exempts the daemon from the signal with which systemd ends all processes at shutdown, as long as a
   * filesystem may need the daemon (final-kill.ts). Without attachments, the daemon must get that signal,
   * so that it stops its mirrors cleanly.
   */
  private updateFinalKillExemption(): void {
    try {
      setExemptFromFinalKill(this.reconnectors.size > 0);
    } catch (error) {
      this.options.log.warn({ why: describeError(error) }, 'cannot prepare for a forced shutdown');
    }
  }
}

/**
 * Tunes the queue of a newly attached nbd device, and has udev create its links. Returns a warning if a step
 * has failed, because the attachment works anyway. Returns null otherwise.
 */
async function finishSetup(
  attached: AttachedDevice,
  { disks = [], mirrorUuid = null }: AttachRequest,
): Promise<string | null> {
  const { name, index } = attached;
  const tuned = Promise.all([inheritQueueSettings(index, disks), protectWriteback(index)]);
  const queueWarning = await tuned.then(
    () => null,
    (error: unknown) => `cannot tune the queue of ${nbdPath(index)}: ${describeError(error)}`,
  );
  try {
    if (await publishAttachment(attached, mirrorUuid)) return queueWarning;
    return `udev or LVM is still busy, so the partitions and volumes of ${name} may appear later`;
  } catch (error) {
    return `cannot create /dev/dmiod/${name}: ${describeError(error)}`;
  }
}
