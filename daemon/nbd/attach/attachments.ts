/**
 * Implements `dmio attach` and `dmio detach`. An attachment connects a device of this daemon to the
 * kernel's nbd driver, so that the device appears as /dev/nbdN. Throughout this file, "device" and
 * `name` refer to the dmiod device, "nbd device" means /dev/nbdN, and `index` is that N.
 *
 * The system's nbd-client program makes the first connection. From then on, a `Reconnector`
 * (reconnector.ts) replaces any connection that dies. Attachments are recorded in a state file
 * (attach-state.ts), so that the next daemon can reconnect them after a restart or crash.
 *
 * A managed attachment is one that `dmio attach` made. A manual attachment is one that a user made
 * by running nbd-client directly. The daemon reports manual attachments, but never reconnects,
 * resizes or detaches them.
 */
import { access, open } from 'node:fs/promises';
import { constants, mkdtempSync, rmSync } from 'node:fs';
import { dirname, join } from 'node:path';
import { errnoName, ERRNO } from '../../../core/base/errno.ts';
import type { Log } from '../../../core/base/ports.ts';
import type { AttachmentProblem } from '../../../core/control/conditions.ts';
import { ControlError } from '../../../core/control/error.ts';
import { shellQuote } from '../../../core/control/shell-quote.ts';
import { splitSnapshotName } from '../../../core/control/name.ts';
import { snapshotError } from '../../../core/control/snapshots.ts';
import type { AttachedReport, AttachReport, DetachReport } from '../../../core/control/status.ts';
import type { ExportTable } from '../../../core/export/export-table.ts';
import type { ServedExport } from '../../../core/export/served-export.ts';
import type { NbdServer } from '../server/server.ts';
import { getErrorCode, describeError } from '../../host/os/system-error.ts';
import { makeDirectory } from '../../host/os/filesystem.ts';
import { SerialQueue } from '../../host/os/timing.ts';
import { inheritQueueSettings, isWritebackProtected, protectWriteback } from './queue.ts';
import { Reconnector } from './reconnector.ts';
import { parseNbdIndex, nbdPath, type NbdSysfs } from './nbd-sysfs.ts';
import {
  buildConnectArgs,
  hasCapSysAdmin,
  runNbdClient,
  NO_NBD_CLIENT,
  NO_CAP_SYS_ADMIN,
} from './nbd-client.ts';
import type { NbdReconfigure } from './netlink.ts';
import { describeMissingDriver } from './no-driver.ts';
import { takeEarlierError } from './earlier-error.ts';
import { IoErrors } from './io-errors.ts';
import { FilesystemChecker } from './filesystems.ts';
import { formatReattachCommand } from './recovery.ts';
import {
  copyAttachState,
  DEFAULT_DEAD_CONN_SECONDS,
  DEFAULT_TIMEOUT_SECONDS,
  readAttachState,
  writeAttachState,
  type AttachedDevice,
} from './attach-state.ts';
import {
  markConnecting,
  publishAttachment,
  settleUdev,
  unmarkConnecting,
  withdrawAttachment,
} from './udev.ts';
import { setExemptFromFinalKill } from '../../host/os/final-kill.ts';
import { findProgram, runProgram } from '../../host/os/programs.ts';
import type { MountPoint } from '../../../core/control/status.ts';

/**
 * The kernel accepts no block size above the page size. An export with larger blocks still works,
 * because the server handles unaligned requests.
 */
const MAX_BLOCK_BYTES = 4096;
/**
 * The timeout for nbd-client and modprobe. It is generous because the kernel scans the partition
 * table before nbd-client exits.
 */
const CLIENT_TIMEOUT_MS = 30_000;
const CONNECT_ATTEMPTS = 3;

export interface AttachmentsOptions {
  readonly server: NbdServer;
  readonly exports: ExportTable;
  readonly sysfs: NbdSysfs;
  readonly log: Log;
  /** An existing directory in which temporary sockets for nbd-client are created. */
  readonly socketDir: string;
  /** The path of the state file. */
  readonly statePath: string;
  /**
   * The path of a copy of the state file in the state directory, or null for none. The copy is
   * shared with 1.0.0-rc.1 and with a daemon that is started manually. It may fail to be read or written.
   */
  readonly copyPath: string | null;
  /** Reconfigures a connected /dev/nbdN through netlink. Returns 0 or an errno. */
  reconfigure(change: NbdReconfigure): number;
  /** Called when another program has disconnected `nbd`, the /dev/nbdN of the device `name`. */
  onForeignDisconnect(name: string, nbd: string): void;
  /** Called when I/O on `nbd`, the /dev/nbdN of the device `name`, has failed in the kernel. */
  onFailedIo(name: string, nbd: string): void;
}

/** The paths of the nbd devices that were resized, and a warning for each one that could not be. */
interface ResizeResult {
  readonly attached: readonly string[];
  readonly warnings: readonly string[];
}

/** Manages all attachments of the daemon. */
export class Attachments {
  private readonly options: AttachmentsOptions;
  /** The managed attachments, by index. */
  private readonly reconnectors = new Map<number, Reconnector>();
  private readonly reserved = new Set<number>();
  private readonly attaching = new Map<string, Promise<unknown>>();
  private readonly ioErrors: IoErrors;
  private readonly filesystems: FilesystemChecker;
  private readonly copyWrites = new SerialQueue();
  private isStopped = false;

  constructor(options: AttachmentsOptions) {
    this.options = options;
    const { statePath, sysfs, log } = options;
    this.filesystems = new FilesystemChecker(sysfs);
    this.ioErrors = new IoErrors({
      path: join(dirname(statePath), 'attached-io.json'),
      sysfs,
      log,
      formatRecovery: (attached) => this.formatRecovery(attached),
      onFailedIo: ({ name, index }) => {
        // A snapshot has no status of its own, and its loss is a condition of the device already.
        if (splitSnapshotName(name).snapshot === null) options.onFailedIo(name, nbdPath(index));
      },
    });
  }

  /**
   * Loads the attachments that the previous daemon left during this boot, without reconnecting them
   * yet. Call this before starting the devices, so that a device counts as in use even while its
   * nbd device is still waiting to be reconnected.
   */
  loadState(): void {
    const { statePath, sysfs, log } = this.options;
    const recorded = readAttachState(statePath, sysfs.bootId);
    const all = [
      ...recorded,
      ...this.readCopy().filter((copied) => !recorded.some(({ index }) => index === copied.index)),
    ];
    this.ioErrors.load(all);
    for (const attached of all) {
      log.info(
        { device: attached.name, nbd: nbdPath(attached.index) },
        'restoring an existing attachment',
      );
      this.track(attached);
      // An older version may have made the attachment.
      if (sysfs.readPid(attached.index) === attached.pid) {
        protectWriteback(attached.index).catch((error: unknown) => {
          log.warn(
            { device: attached.name, why: describeError(error) },
            'cannot protect writeback against a shortage of memory',
          );
        });
      }
    }
  }

  /**
   * Writes the state file and its copy again if another program has deleted one of them. Without either file,
   * the next daemon would not reconnect the attachments.
   * @throws the error from the filesystem if the runtime directory cannot be created
   */
  async restoreIfDeleted(): Promise<void> {
    const { statePath, copyPath } = this.options;
    if (this.reconnectors.size === 0) return;
    await this.copyWrites.drain();
    const paths = copyPath === null ? [statePath] : [statePath, copyPath];
    const errors = await Promise.all(paths.map((path) => access(path).catch(getErrorCode)));
    if (!errors.includes('ENOENT') || this.isStopped) return;
    makeDirectory(dirname(statePath));
    this.saveState();
  }

  /** Returns the attachments in the copy of the state file that the kernel still has, if it is readable. */
  private readCopy(): readonly AttachedDevice[] {
    const { copyPath, sysfs } = this.options;
    try {
      const copied = copyPath === null ? [] : readAttachState(copyPath, sysfs.bootId);
      return copied.filter(({ index, pid }) => sysfs.readPid(index) === pid);
    } catch {
      return [];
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
   * Stops making new connections, at shutdown. The nbd devices stay attached and recorded in the
   * state file, and the kernel waits for the next daemon.
   */
  stop(): void {
    this.isStopped = true;
    for (const reconnector of this.reconnectors.values()) {
      reconnector.checkIo();
      reconnector.stop();
    }
  }

  /** Handles an error reply to the client `peer`, which matters if that is an attached /dev/nbdN. */
  onErrorReply(peer: string): void {
    const reconnector = this.reconnectors.get(parseNbdIndex(peer) ?? -1);
    if (reconnector !== undefined) this.ioErrors.recordFailure(reconnector.attached);
  }

  /** Returns why applications may be unable to use the device `name` on this host. */
  async listProblems(name: string): Promise<readonly AttachmentProblem[]> {
    const [attached] = this.pruneAndListManaged(name);
    const reconnector = attached && this.reconnectors.get(attached.index);
    const recovery = this.ioErrors.findRecovery(name);
    if (reconnector === undefined)
      return recovery === null ? [] : [{ kind: 'io-errors', command: recovery }];
    // The attach follows unconditionally, because a detach that reports lost writes exits with 1.
    const detach = `dmio detach ${shellQuote(name)} --unmount; `;
    if (recovery !== null) return [{ kind: 'io-errors', command: detach + recovery }];
    if (reconnector.hasConnection && !reconnector.isDisconnected)
      return this.filesystems.listProblems(
        reconnector.attached.index,
        this.ioErrors.getWatchedSinceMs(name),
      );
    if (reconnector.isReconnectExpected) return [{ kind: 'reconnecting', command: null }];
    return [{ kind: 'disconnected', command: detach + this.formatRecovery(reconnector.attached) }];
  }

  private formatRecovery(attached: AttachedDevice): string {
    const { sysfs } = this.options;
    const { index } = attached;
    return formatReattachCommand(
      attached,
      sysfs.isReadOnly(index),
      sysfs.readMountTable(index) ?? [],
      sysfs.listFstabPaths(),
    );
  }

  /** Clears the warnings about the I/O errors of a device and about its failed filesystems. */
  async acknowledge(name: string): Promise<void> {
    for (const { index } of this.pruneAndListManaged(name))
      await this.filesystems.acknowledge(index);
    this.forgetIoErrors(name);
  }

  /** Forgets the I/O errors of a device, because the operator has dealt with them or removed the device. */
  forgetIoErrors(name: string): void {
    this.ioErrors.forget(name);
    for (const { index } of this.pruneAndListManaged(name)) this.reconnectors.get(index)?.checkIo();
  }

  listNbdPaths(name: string): readonly string[] {
    return this.pruneAndListManaged(name).map(({ index }) => nbdPath(index));
  }

  /** Returns the managed attachments of a device and of its snapshots. */
  listUsers(name: string): readonly (AttachedDevice & { readonly path: string })[] {
    return this.pruneAndListManaged()
      .filter((attached) => splitSnapshotName(attached.name).device === name)
      .map((attached) => ({ ...attached, path: nbdPath(attached.index) }));
  }

  /** Returns the names of the devices that are attached for writing. */
  listWritableDevices(): readonly string[] {
    const { sysfs } = this.options;
    return [...this.reconnectors.values()]
      .map(({ attached }) => attached)
      .filter(({ index, pid }) => sysfs.readPid(index) === pid && !sysfs.isReadOnly(index))
      .map(({ name }) => name);
  }

  /** Returns false if an attachment lacks a kernel setting that it needs when memory runs out (queue.ts). */
  isWritebackProtected(): boolean {
    return this.pruneAndListManaged().every(({ index }) => isWritebackProtected(index));
  }

  findWritableNbdPath(name: string): string | undefined {
    const { sysfs } = this.options;
    const found = this.pruneAndListManaged(name).find(({ index }) => !sysfs.isReadOnly(index));
    return found === undefined ? undefined : nbdPath(found.index);
  }

  listMounts(name: string): readonly MountPoint[] {
    return this.pruneAndListManaged(name).flatMap(({ index }) =>
      this.options.sysfs.listMounts(index).map((mount) => ({ device: nbdPath(index), ...mount })),
    );
  }

  /**
   * Sets the size of the device's managed nbd devices after the device has grown, and saves the new
   * size in the state file. The kernel announces the new size with a udev event. A failure is
   * returned as a warning.
   */
  propagateSize(name: string, sizeBytes: number): ResizeResult {
    const attached: string[] = [];
    const warnings: string[] = [];
    for (const { index } of this.pruneAndListManaged(name)) {
      const errno = this.reconnectors.get(index)?.setSize(sizeBytes);
      const device = nbdPath(index);
      if (errno === ERRNO.OK) attached.push(device);
      else if (errno !== undefined) {
        warnings.push(
          `cannot resize ${device}: netlink returned ${errnoName(errno)}. Detach ` +
            'the device and attach it again to apply the new size',
        );
      }
    }
    return { attached, warnings };
  }

  report(): AttachedReport {
    const { sysfs, server } = this.options;
    const managed = this.pruneAndListManaged().map(({ index, name }) => {
      return {
        index,
        name,
        connections: server.countConnectionsFrom(nbdPath(index)),
        byHand: false,
      };
    });
    const manual = this.listManual().map((entry) => ({ ...entry, byHand: true }));
    const all = [...managed, ...manual].sort((a, b) => a.index - b.index);
    return {
      attached: all.map(({ index, ...entry }) => ({
        ...entry,
        device: nbdPath(index),
        sizeBytes: sysfs.readSizeBytes(index),
        mounts: sysfs.listMounts(index).map(({ path }) => path),
      })),
    };
  }

  /**
   * Attaches a device as the requested /dev/nbdN, or as the first free one from `FIRST_INDEX` on,
   * and loads the nbd kernel module if necessary. Succeeds without a change if the device is
   * already attached as requested. The report has a warning if the attachment will not survive a
   * restart of the daemon.
   * @throws ControlError with code `exists` if the device is attached differently or manually; with
   *   code `no-device` if the device does not exist; with code `busy` if the requested nbd device
   *   is in use; with code `bad-argument` for an
   *   invalid request; with code `unsupported` if the host cannot attach devices; or `io` if
   *   nbd-client fails.
   */
  async attach(request: AttachRequest): Promise<AttachReport> {
    const { name } = request;
    const exported = this.options.exports.list().find((entry) => entry.name === name);
    if (exported === undefined) {
      const { device, snapshot } = splitSnapshotName(name);
      if (snapshot === null)
        throw new ControlError('no-device', `device ${name} does not exist or is not running`);
      throw snapshotError(`attach ${name}`, device, { code: 'not-found', checkpoint: snapshot });
    }
    const requestedIndex = parseRequestedIndex(request.device);
    validateAttachRequest(request);
    // dmiod-attach@.service and an operator may both attach a device as soon as it has started.
    const earlier = this.attaching.get(name);
    if (earlier !== undefined)
      return Promise.allSettled([earlier]).then(() => this.attach(request));
    const existing = this.pruneAndListManaged().find((attached) => attached.name === name);
    if (existing !== undefined) {
      const isReadOnly = request.readOnly === true || exported.readOnly;
      return this.confirmAttached(existing, requestedIndex, isReadOnly);
    }
    this.rejectIfManuallyAttached((entry) => entry.name === name);
    const attached = this.checkHostSupport(request)
      .then(() => this.attachAs(this.reserve(requestedIndex), exported, request))
      .finally(() => this.attaching.delete(name));
    this.attaching.set(name, attached);
    return attached;
  }

  /**
   * Returns the report for a device that is already attached. A device is never attached twice,
   * because the two nbd devices would have separate page caches, which would not be coherent.
   * @throws ControlError with code `exists` if the attachment has another index or access mode,
   *   or `busy` if it is disconnected but still open
   */
  private confirmAttached(
    { index, name }: AttachedDevice,
    requestedIndex: number | undefined,
    wantsReadOnly: boolean,
  ): AttachReport {
    const device = nbdPath(index);
    if (this.reconnectors.get(index)?.isDisconnected === true) {
      throw new ControlError(
        'busy',
        `cannot attach ${name}: another program disconnected ${device}, which is still in use. ` +
          'Unmount or close it, and then try again',
      );
    }
    const isReadOnly = this.options.sysfs.isReadOnly(index);
    if ((requestedIndex ?? index) === index && isReadOnly === wantsReadOnly) {
      return { device, name, warning: null };
    }
    throw new ControlError(
      'exists',
      `device ${name} is already attached ${isReadOnly ? 'read-only' : 'read-write'} as ` +
        `${device}. To attach it differently, first run: dmio detach ${shellQuote(name)} --unmount`,
    );
  }

  /**
   * Connects the nbd device `index`, sets its timeouts, creates its `Reconnector`, saves the
   * state file and waits for udev and LVM. If the state file cannot be saved, the attach is undone.
   * If a later step fails, the attach still succeeds with a warning. The caller
   * has reserved `index`, and this method always releases the reservation.
   */
  private async attachAs(
    index: number,
    exported: ServedExport,
    request: AttachRequest,
  ): Promise<AttachReport> {
    const { name } = exported;
    try {
      markConnecting(index, name);
      const attached = await this.connect(index, exported, request);
      const timeoutWarning = this.applyTimeouts(attached);
      this.track(attached);
      const saveError = this.saveState();
      if (saveError !== null) {
        await this.disconnect(attached);
        throw new ControlError(
          'io',
          `cannot attach ${name}, because it would not survive a restart of the daemon: ${saveError}`,
        );
      }
      const { log } = this.options;
      log.info({ device: name, nbd: nbdPath(index), connections: request.connections }, 'attached');
      const isReadOnly = this.options.sysfs.isReadOnly(index);
      const lossWarning = isReadOnly ? null : await takeEarlierError(nbdPath(index));
      if (lossWarning !== null) log.warn({ device: name }, lossWarning);
      this.forgetIoErrors(name);
      const tuned = Promise.all([
        inheritQueueSettings(index, request.disks ?? []),
        protectWriteback(index),
      ]);
      const queueWarning = await tuned.then(
        () => null,
        (error: unknown) => `cannot tune the queue of ${nbdPath(index)}: ${describeError(error)}`,
      );
      const linkWarning = await publishAttachment(attached, request.mirrorUuid ?? null).then(
        (isReady) =>
          isReady
            ? null
            : `udev or LVM is still busy, so the partitions and volumes of ${name} may appear later`,
        (error: unknown) => `cannot create /dev/dmiod/${name}: ${describeError(error)}`,
      );
      return {
        device: nbdPath(index),
        name,
        warning: lossWarning ?? timeoutWarning ?? linkWarning ?? queueWarning,
      };
    } finally {
      this.reserved.delete(index);
      unmarkConnecting(index);
    }
  }

  /**
   * Flushes and detaches `target`, which is either a /dev/nbdN path or a device name. A name
   * detaches all of that device's managed attachments. With `force`, the nbd device is disconnected
   * without a flush even if it is in use, which makes its I/O fail.
   * @throws ControlError with code `no-device` if the target is not attached, `exists` if it was
   *   attached manually, `busy` if it is in use, or `io` if opening, flushing or disconnecting
   *   fails.
   */
  async detach(target: string, force = false): Promise<DetachReport> {
    const index = target.startsWith('/') ? parseNbdIndex(target) : undefined;
    const found = this.pruneAndListManaged().filter((attached) =>
      target.startsWith('/') ? attached.index === index : attached.name === target,
    );
    if (found.length === 0) {
      this.rejectIfManuallyAttached((entry) => entry.index === index || entry.name === target);
      throw new ControlError('no-device', this.formatNotAttached(target));
    }
    if (!force) for (const attached of found) this.rejectIfInUse(attached.index);
    for (const attached of found) await (force ? this.cutOff(attached) : this.detachOne(attached));
    return { detached: found.map((attached) => nbdPath(attached.index)) };
  }

  private formatNotAttached(target: string): string {
    if (target.startsWith('/')) return `${target} is not attached to a device of this daemon`;
    const isKnown = this.options.exports.list().some(({ name }) => name === target);
    return isKnown
      ? `device ${target} is not attached`
      : `device ${target} does not exist or is not running`;
  }

  /**
   * Disconnects the device's managed nbd devices without flushing them, even if they are in use,
   * which makes their I/O fail. Used when a device is removed by force.
   */
  async forceDetach(name: string): Promise<void> {
    for (const { path: _, ...attached } of this.listUsers(name)) await this.cutOff(attached);
  }

  /** Like `forceDetach`, for a device that will never start again. The status then reports the failed I/O. */
  async failIo(name: string): Promise<void> {
    for (const attached of this.pruneAndListManaged(name)) {
      this.ioErrors.recordFailure(attached);
      await this.cutOff(attached);
    }
  }

  private async cutOff(attached: AttachedDevice): Promise<void> {
    await this.disconnect(attached);
    await withdrawAttachment(attached);
  }

  /**
   * Returns the managed attachments that are still connected. As a side effect, forgets each
   * attachment whose nbd device another process has disconnected or reconnected: reports the
   * disconnect, stops its `Reconnector`, and removes it from the state file and from /dev/dmiod.
   * @param name limits all this to one device, because each attachment costs a read from sysfs
   */
  private pruneAndListManaged(name?: string): readonly AttachedDevice[] {
    const { sysfs } = this.options;
    const select = (): readonly Reconnector[] =>
      [...this.reconnectors.values()].filter(
        ({ attached }) => attached.name === (name ?? attached.name),
      );
    for (const reconnector of select()) {
      const { index } = reconnector.attached;
      if (sysfs.readPid(index) === reconnector.attached.pid) continue;
      reconnector.reportDisconnect();
      reconnector.stop();
      this.reconnectors.delete(index);
      this.saveState();
      withdrawAttachment(reconnector.attached).catch(() => undefined);
    }
    return select().map(({ attached }) => attached);
  }

  private listManual(): readonly ManualAttachment[] {
    const isKnown = (index: number): boolean =>
      this.reconnectors.has(index) || this.reserved.has(index);
    return findManualAttachments(this.options.sysfs, this.options.server, isKnown);
  }

  private rejectIfManuallyAttached(predicate: (entry: ManualAttachment) => boolean): void {
    const entry = this.listManual().find(predicate);
    if (entry !== undefined) throw new ControlError('exists', formatManualAttachment(entry));
  }

  private track(attached: AttachedDevice): Reconnector {
    const reconnector = new Reconnector(attached, {
      ...this.options,
      ioErrors: this.ioErrors,
      onChange: () => void this.saveState(),
      onGone: () => void this.pruneAndListManaged(),
    });
    this.reconnectors.set(attached.index, reconnector);
    this.updateFinalKillExemption();
    if (this.isStopped) reconnector.stop();
    return reconnector;
  }

  /** Without attachments, the daemon must get the signal, so that it stops its mirrors cleanly. */
  private updateFinalKillExemption(): void {
    try {
      setExemptFromFinalKill(this.reconnectors.size > 0);
    } catch (error) {
      this.options.log.warn({ why: describeError(error) }, 'cannot prepare for a forced shutdown');
    }
  }

  /** Writes the state file, and later its copy. Logs and returns a failure of the former, or returns null. */
  private saveState(): string | null {
    const { statePath, copyPath, sysfs, log } = this.options;
    const attached = [...this.reconnectors.values()].map((reconnector) => reconnector.attached);
    this.updateFinalKillExemption();
    try {
      writeAttachState(statePath, sysfs.bootId, attached);
    } catch (error) {
      const reason = `cannot write ${statePath}: ${describeError(error)}`;
      log.error({ reason }, 'cannot save the list of attachments');
      return reason;
    }
    // The system disk may be frozen, so nothing waits for the copy.
    if (copyPath !== null)
      this.copyWrites.run(() => copyAttachState(statePath, copyPath)).catch(() => undefined);
    return null;
  }

  private async checkHostSupport({ name, uri = null, readOnly }: AttachRequest): Promise<void> {
    const { sysfs } = this.options;
    // The driver comes first, because installing nbd-client does not help without it.
    if (!sysfs.isLoaded) {
      const modprobe = findProgram('modprobe');
      if (modprobe !== undefined)
        await runProgram(modprobe, ['nbd'], { timeoutMs: CLIENT_TIMEOUT_MS });
      if (!sysfs.isLoaded)
        throw new ControlError('unsupported', describeMissingDriver(name, uri, readOnly === true));
    }
    if (findProgram('nbd-client') === undefined) {
      throw new ControlError('unsupported', NO_NBD_CLIENT);
    }
    if (!hasCapSysAdmin()) throw new ControlError('unsupported', NO_CAP_SYS_ADMIN);
  }

  /**
   * Reserves and returns the requested index, or the first free index from `FIRST_INDEX` on. The
   * nbd device need not exist, because the kernel creates it when nbd-client connects it.
   * @throws ControlError with code `busy` if the requested nbd device is in use.
   */
  private reserve(requestedIndex: number | undefined): number {
    const { sysfs } = this.options;
    const isFree = (index: number): boolean =>
      sysfs.readPid(index) === null && !this.reserved.has(index);
    let index = requestedIndex ?? FIRST_INDEX;
    while (requestedIndex === undefined && !isFree(index)) index += 1;
    if (!isFree(index)) throw new ControlError('busy', `${nbdPath(index)} is in use`);
    this.reserved.add(index);
    return index;
  }

  /**
   * Connects the nbd device `index` by running nbd-client, and returns the description of the
   * attachment for the state file.
   *
   * nbd-client connects to a temporary private socket, which is removed afterward. The server
   * therefore knows that every connection on that socket is the kernel's, and labels the connection
   * with the path /dev/nbdN. When such a connection ends, a reconnect is scheduled.
   * @throws ControlError with code `io` if nbd-client fails or leaves the nbd device unconnected.
   */
  private async connect(
    index: number,
    exported: ServedExport,
    request: AttachRequest,
  ): Promise<AttachedDevice> {
    const { server, socketDir, sysfs } = this.options;
    const dir = mkdtempSync(join(socketDir, 'attach-'));
    const socketPath = join(dir, 'nbd');
    const timeoutSeconds = request.timeoutSeconds ?? DEFAULT_TIMEOUT_SECONDS;
    const { connections } = request;
    try {
      const listener = await server.listenInternal(socketPath, nbdPath(index), (byRequest) => {
        this.reconnectors.get(index)?.onConnectionClosed(byRequest);
      });
      try {
        await connectWithRetries(
          buildConnectArgs({
            index,
            exportName: exported.name,
            socketPath,
            connections,
            timeoutSeconds,
            blockBytes: Math.min(exported.logicalBlockBytes, MAX_BLOCK_BYTES),
            readOnly: request.readOnly === true,
          }),
          () => sysfs.readPid(index) === null,
        );
      } finally {
        listener.close();
      }
    } finally {
      rmSync(dir, { recursive: true, force: true });
    }
    const pid = sysfs.readPid(index);
    if (pid === null)
      throw new ControlError(
        'io',
        'nbd-client reported success, but the nbd device is not connected',
      );
    const deadSeconds = request.deadSeconds ?? DEFAULT_DEAD_CONN_SECONDS;
    const sizeBytes = sysfs.readSizeBytes(index);
    const { name, parent, snapshot } = exported;
    const byId = parent && snapshot && { exportName: `${parent.name}@${snapshot.id}` };
    return { index, name, ...byId, connections, timeoutSeconds, deadSeconds, sizeBytes, pid };
  }

  /**
   * Sets the request timeout and the dead-connection timeout, which is how long the kernel holds
   * I/O while the nbd device has no live connection. Without the dead-connection timeout, all I/O
   * fails as soon as the connections die. This method uses netlink, because nbd-client 3.24 has no
   * option for that timeout. Logs and returns a warning on failure, and returns null on success.
   */
  private applyTimeouts({ index, timeoutSeconds, deadSeconds }: AttachedDevice): string | null {
    const errno = this.options.reconfigure({ index, timeoutSeconds, deadSeconds });
    if (errno === ERRNO.OK) return null;
    const warning =
      `${nbdPath(index)} will not survive a restart of the daemon: cannot set ` +
      `its timeouts (netlink returned ${errnoName(errno)})`;
    this.options.log.warn({ nbd: nbdPath(index), errno: errnoName(errno) }, warning);
    return warning;
  }

  private rejectIfInUse(index: number): void {
    const users = this.options.sysfs.listUsers(index);
    if (users.length === 0) return;
    throw new ControlError('busy', `${nbdPath(index)} is in use (${users.join(', ')})`);
  }

  /**
   * Waits for udev to settle, flushes the nbd device, and disconnects it. During the flush and the
   * disconnect, the nbd device is held open with O_EXCL, so that it cannot be mounted.
   * @throws ControlError with code `busy` if the exclusive open is refused, or `io` for other
   *   failures.
   */
  private async detachOne(attached: AttachedDevice): Promise<void> {
    const path = nbdPath(attached.index);
    await settleUdev();
    let file;
    try {
      // Open read-only, because udev rescans a disk when a writer closes it, and this disk would be
      // gone by then.
      file = await open(path, constants.O_RDONLY | constants.O_EXCL);
    } catch (error) {
      if (getErrorCode(error) !== 'EBUSY')
        throw new ControlError('io', `cannot open ${path}: ${describeError(error)}`);
      throw new ControlError(
        'busy',
        `${path} is in use: it is mounted, or held open by another device`,
      );
    }
    // Disconnect even if the flush fails. Another flush could not recover the data, and an nbd device
    // that outlives the daemon at shutdown blocks every reader for the dead-connection timeout.
    const flushError = await file.sync().then(() => null, describeError);
    try {
      await this.disconnect(attached);
    } catch (error) {
      if (error instanceof ControlError) throw error;
      throw new ControlError('io', `cannot detach ${path}: ${describeError(error)}`);
    } finally {
      await file.close();
    }
    // Remove the links only now, because the kernel keeps the device's content while it is open.
    await withdrawAttachment(attached);
    if (flushError === null) return;
    throw new ControlError(
      'io',
      `${path} was detached, but its last flush failed (${flushError}), so recent writes may be lost. ` +
        'Check the filesystem before you mount it again',
    );
  }

  private async disconnect({ index, name }: AttachedDevice): Promise<void> {
    const reconnector = this.reconnectors.get(index);
    reconnector?.stop();
    try {
      await runNbdClient(['-d', nbdPath(index)], CLIENT_TIMEOUT_MS);
    } catch (error) {
      if (reconnector !== undefined) this.track(reconnector.attached).scheduleReconnect();
      throw error;
    }
    this.reconnectors.delete(index);
    this.filesystems.forget(index);
    this.saveState();
    if (this.ioErrors.findRecovery(name) === null) this.ioErrors.forget(name);
    this.options.log.info({ device: name, nbd: nbdPath(index) }, 'detached');
  }
}

/**
 * Runs nbd-client with `args`, and repeats it after a failure while `isUnconnected` holds. The kernel refuses
 * to connect an nbd device that is open, and udev opens each one that the kernel has just created or released.
 * @throws as `runNbdClient`
 */
async function connectWithRetries(
  args: readonly string[],
  isUnconnected: () => boolean,
): Promise<void> {
  for (let attempt = 1; ; attempt += 1) {
    try {
      await runNbdClient(args, CLIENT_TIMEOUT_MS);
      return;
    } catch (error) {
      if (attempt === CONNECT_ATTEMPTS || !isUnconnected()) throw error;
    }
    await settleUdev();
  }
}

/** A device of this daemon that a user attached by running nbd-client instead of `dmio attach`. */

export interface ManualAttachment {
  readonly index: number;
  readonly name: string;
  readonly connections: number;
}

/**
 * The part of the NBD server that looks up the connections that a local process made through a Unix
 * socket. The result has one export name per connection.
 */
export interface ClientProcessLookup {
  listExportsForPid(pid: number): readonly string[];
}

/**
 * Finds manual attachments by matching the PID that connected each /dev/nbdN, according to sysfs,
 * against the peer PIDs of the server's Unix socket connections. Indexes for which `isManaged`
 * returns true are skipped. Attachments over TCP or through a proxy have no matching PID and are
 * not found.
 */
export function findManualAttachments(
  sysfs: NbdSysfs,
  server: ClientProcessLookup,
  isManaged: (index: number) => boolean,
): readonly ManualAttachment[] {
  const found: ManualAttachment[] = [];
  for (const index of sysfs.listIndexes()) {
    const pid = isManaged(index) ? null : sysfs.readPid(index);
    const names = pid === null ? [] : server.listExportsForPid(pid);
    const [name] = names;
    if (name !== undefined) found.push({ index, name, connections: names.length });
  }
  return found;
}

/**
 * Returns the error message for an attempt to attach or detach a manually attached device. A second
 * attachment would conflict with the existing one, and the daemon does not remove attachments that
 * it did not make.
 */
export function formatManualAttachment({ index, name }: ManualAttachment): string {
  const device = nbdPath(index);
  return `device ${name} was attached manually as ${device}. To detach it, run: nbd-client -d ${device}`;
}

/**
 * The lowest N of a /dev/nbdN that is chosen automatically. Other tools and their instructions
 * assume that the low numbers are free, and `qemu-nbd -d /dev/nbd0` disconnects whatever is there.
 */
const FIRST_INDEX = 100;
const MAX_SECONDS = 86_400;
const MAX_CONNECTIONS = 16;

interface AttachRequest {
  readonly name: string;
  readonly mirrorUuid?: string | null;
  /** The URI for NBD clients in user space, which the error for a missing driver suggests. */
  readonly uri?: string | null;
  /** The sysfs directories of the legs that are disks. */
  readonly disks?: readonly string[];
  /** The /dev/nbdN to use. If undefined, the first free one from `FIRST_INDEX` on is used. */
  readonly device?: string | undefined;
  /** If true, the kernel rejects writes to the nbd device. */
  readonly readOnly?: boolean | undefined;
  readonly connections: number;
  readonly timeoutSeconds?: number | undefined;
  readonly deadSeconds?: number | undefined;
}

function parseRequestedIndex(device: string | undefined): number | undefined {
  if (device === undefined) return undefined;
  const index = parseNbdIndex(device);
  if (index !== undefined) return index;
  throw new ControlError('bad-argument', `${device}: expected /dev/nbdN`);
}

function validateAttachRequest({ connections, timeoutSeconds, deadSeconds }: AttachRequest): void {
  if (connections < 1 || connections > MAX_CONNECTIONS) {
    throw new ControlError(
      'bad-argument',
      `the number of connections must be from 1 to ${MAX_CONNECTIONS}, got ${connections}`,
    );
  }
  for (const seconds of [timeoutSeconds, deadSeconds]) {
    if (seconds === undefined || (seconds >= 1 && seconds <= MAX_SECONDS)) continue;
    throw new ControlError(
      'bad-argument',
      `the timeout must be from 1 to ${MAX_SECONDS} seconds, got ${seconds}`,
    );
  }
}
