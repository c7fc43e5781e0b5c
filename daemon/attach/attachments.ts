/** Devices attached as /dev/nbdN on this machine: made, kept through restarts, taken back. */
import { open } from 'node:fs/promises';
import { constants, mkdtempSync, rmSync } from 'node:fs';
import { join } from 'node:path';
import { errnoName, ERRNO } from '../../core/base/errno.ts';
import type { Log } from '../../core/base/ports.ts';
import { ControlError } from '../../core/control/error.ts';
import type { AttachedReport, AttachReport, DetachReport } from '../../core/control/status.ts';
import type { ExportTable } from '../../core/export/export-table.ts';
import type { ServedExport } from '../../core/export/served-export.ts';
import type { NbdServer } from '../net/server.ts';
import { getErrorCode, describeError } from '../os/system-error.ts';
import { Reconnector } from './reconnector.ts';
import { parseNbdIndex, nbdPath, type NbdSysfs } from './nbd-sysfs.ts';
import {
  buildConnectArgs,
  findProgram,
  hasCapSysAdmin,
  runNbdClient,
  NO_NBD_MODULE,
  NO_NBD_CLIENT,
  NO_CAP_SYS_ADMIN,
  runProgram,
} from './nbd-client.ts';
import type { NbdReconfigure } from './netlink.ts';
import { readAttachState, writeAttachState, type AttachedDevice } from './attach-state.ts';
import {
  validateAttachRequest,
  DEFAULT_DEAD_CONN_SECONDS,
  DEFAULT_TIMEOUT_SECONDS,
  parseRequestedIndex,
  type AttachRequest,
} from './request.ts';

/** The kernel takes no blocks above a page; unaligned requests are served all the same. */
const MAX_BLOCK_BYTES = 4096;
/** The kernel asks for partitions before nbd-client ends. */
const CLIENT_TIMEOUT_MS = 30_000;
const UDEV_SETTLE_TIMEOUT_MS = 10_000;

export interface AttachmentsOptions {
  readonly server: NbdServer;
  readonly exports: ExportTable;
  readonly sysfs: NbdSysfs;
  readonly log: Log;
  /** Where sockets for nbd-client are opened for a moment; an existing folder. */
  readonly socketDir: string;
  /** Null: nothing is remembered. */
  readonly statePath: string | null;
  /** Changes a connected /dev/nbdN: 0, or an errno. */
  reconfigure(change: NbdReconfigure): number;
}

/** Which nbd devices have a new size, and what went wrong. */
interface ResizeResult {
  readonly attached: readonly string[];
  readonly warnings: readonly string[];
}

export class Attachments {
  private readonly options: AttachmentsOptions;
  private readonly reconnectors = new Map<number, Reconnector>();
  /** Numbers that an attach or a detach is at work on. */
  private readonly reserved = new Set<number>();
  /** Names of devices that an attach is at work on. */
  private readonly attaching = new Set<string>();
  private isStopped = false;

  constructor(options: AttachmentsOptions) {
    this.options = options;
  }

  /** Before the devices start: what the kernel waits for is in use. */
  loadState(): void {
    const { statePath, sysfs, log } = this.options;
    if (statePath === null) return;
    for (const attached of readAttachState(statePath, sysfs.bootId)) {
      log.info(
        { device: attached.name, nbd: nbdPath(attached.index) },
        'restoring an existing attachment',
      );
      this.track(attached);
    }
  }

  /** After the devices have started: gives the kernel new connections for those that died. */
  reconnectAll(): void {
    for (const reconnector of this.reconnectors.values()) reconnector.scheduleReconnect();
  }

  /** No new connections from now on; the kernel waits for the next daemon, which is told of all it has. */
  stop(): void {
    this.isStopped = true;
    for (const reconnector of this.reconnectors.values()) reconnector.stop();
  }

  /** The nbd devices of a device, as long as the kernel says they are what we have connected. */
  listNbdPaths(name: string): readonly string[] {
    return this.listLive()
      .filter((attached) => attached.name === name)
      .map(({ index }) => nbdPath(index));
  }

  /** An nbd device by which the device may be written to. */
  findWritableNbdPath(name: string): string | undefined {
    const { sysfs } = this.options;
    const found = this.listLive().find(
      (entry) => entry.name === name && !sysfs.isReadOnly(entry.index),
    );
    return found === undefined ? undefined : nbdPath(found.index);
  }

  listMounts(name: string): readonly { readonly device: string; readonly path: string }[] {
    return this.listLive()
      .filter((attached) => attached.name === name)
      .flatMap(({ index }) =>
        this.options.sysfs.listMounts(index).map((path) => ({ device: nbdPath(index), path })),
      );
  }

  /**
   * The device has grown: so do its nbd devices, and who uses them hears of it from the kernel. A line for
   * each that could not be told.
   */
  propagateSize(name: string, sizeBytes: number): ResizeResult {
    const attached: string[] = [];
    const warnings: string[] = [];
    for (const { index } of this.listLive().filter((entry) => entry.name === name)) {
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
    const managed = this.listLive().map(({ index, name }) => {
      return {
        index,
        name,
        connections: server.countConnectionsFrom(nbdPath(index)),
        byHand: false,
      };
    });
    const manual = this.byHand().map((entry) => ({ ...entry, byHand: true }));
    const all = [...managed, ...manual].sort((a, b) => a.index - b.index);
    return {
      attached: all.map(({ index, ...entry }) => ({
        ...entry,
        device: nbdPath(index),
        sizeBytes: sysfs.readSizeBytes(index),
        mounts: sysfs.listMounts(index),
      })),
    };
  }

  /** @throws ControlError no-device, bad-argument, busy, unsupported, io; nothing is attached then */
  async attach(request: AttachRequest): Promise<AttachReport> {
    const { name } = request;
    const exported = this.options.exports.list().find((entry) => entry.name === name);
    if (exported === undefined)
      throw new ControlError('no-device', `device ${name} does not exist or is not running`);
    const requestedIndex = parseRequestedIndex(request.device);
    validateAttachRequest(request);
    const [existing] = this.listNbdPaths(name);
    if (existing !== undefined) {
      // Two page caches upon one device would not know of each other.
      throw new ControlError('exists', `device ${name} is already attached as ${existing}`);
    }
    if (this.attaching.has(name)) {
      throw new ControlError('busy', `device ${name} is already being attached`);
    }
    this.rejectIfManuallyAttached((entry) => entry.name === name);
    this.attaching.add(name);
    try {
      await this.checkHostSupport();
      return await this.attachAs(this.reserve(requestedIndex), exported, request);
    } finally {
      this.attaching.delete(name);
    }
  }

  /** `index` is reserved, and free again afterwards. */
  private async attachAs(
    index: number,
    exported: ServedExport,
    request: AttachRequest,
  ): Promise<AttachReport> {
    const { name } = exported;
    try {
      const attached = await this.connect(index, exported, request);
      const timeoutWarning = this.applyTimeouts(attached);
      this.track(attached);
      this.saveState();
      const { log } = this.options;
      log.info({ device: name, nbd: nbdPath(index), connections: request.connections }, 'attached');
      return { device: nbdPath(index), name, warning: timeoutWarning };
    } finally {
      this.reserved.delete(index);
    }
  }

  /** `target`: a device's name, which detaches all it is attached as, or /dev/nbdN. */
  async detach(target: string): Promise<DetachReport> {
    const index = target.startsWith('/') ? parseNbdIndex(target) : undefined;
    const found = this.listLive().filter((attached) =>
      target.startsWith('/') ? attached.index === index : attached.name === target,
    );
    if (found.length === 0) {
      this.rejectIfManuallyAttached((entry) => entry.index === index || entry.name === target);
      throw new ControlError('no-device', this.formatNotAttached(target));
    }
    for (const attached of found) this.rejectIfInUse(attached.index);
    for (const attached of found) await this.detachOne(attached);
    return { detached: found.map((attached) => nbdPath(attached.index)) };
  }

  private formatNotAttached(target: string): string {
    if (target.startsWith('/')) return `${target} is not attached to a device of this daemon`;
    const isKnown = this.options.exports.list().some(({ name }) => name === target);
    return isKnown
      ? `device ${target} is not attached`
      : `device ${target} does not exist or is not running`;
  }

  /** A device that is removed by force takes its nbd devices along: their I/O fails. */
  async forceDetach(name: string): Promise<void> {
    for (const attached of this.listLive().filter((entry) => entry.name === name)) {
      await this.disconnect(attached);
    }
  }

  /** What the kernel has disconnected is forgotten. */
  private listLive(): readonly AttachedDevice[] {
    const { sysfs } = this.options;
    for (const [index, reconnector] of this.reconnectors) {
      if (sysfs.readPid(index) === reconnector.attached.pid) continue;
      reconnector.stop();
      this.reconnectors.delete(index);
      this.saveState();
    }
    return [...this.reconnectors.values()].map(({ attached }) => attached);
  }

  private byHand(): readonly ManualAttachment[] {
    const isKnown = (index: number): boolean =>
      this.reconnectors.has(index) || this.reserved.has(index);
    return findManualAttachments(this.options.sysfs, this.options.server, isKnown);
  }

  /** @throws ControlError exists */
  private rejectIfManuallyAttached(predicate: (entry: ManualAttachment) => boolean): void {
    const entry = this.byHand().find(predicate);
    if (entry !== undefined) throw new ControlError('exists', formatManualAttachment(entry));
  }

  private track(attached: AttachedDevice): Reconnector {
    const reconnector = new Reconnector(attached, {
      ...this.options,
      onChange: () => this.saveState(),
    });
    this.reconnectors.set(attached.index, reconnector);
    if (this.isStopped) reconnector.stop();
    return reconnector;
  }

  private saveState(): void {
    const { statePath, sysfs, log } = this.options;
    if (statePath === null) return;
    const attached = [...this.reconnectors.values()].map((reconnector) => reconnector.attached);
    try {
      writeAttachState(statePath, sysfs.bootId, attached);
    } catch (error) {
      log.error(
        { path: statePath, reason: describeError(error) },
        'cannot save the list of attachments',
      );
    }
  }

  /** @throws ControlError unsupported */
  private async checkHostSupport(): Promise<void> {
    const { sysfs } = this.options;
    if (findProgram('nbd-client') === undefined) {
      throw new ControlError('unsupported', NO_NBD_CLIENT);
    }
    if (!sysfs.isLoaded) {
      const modprobe = findProgram('modprobe');
      if (modprobe !== undefined) await runProgram(modprobe, ['nbd'], CLIENT_TIMEOUT_MS);
      if (!sysfs.isLoaded) throw new ControlError('unsupported', NO_NBD_MODULE);
    }
    if (!hasCapSysAdmin()) throw new ControlError('unsupported', NO_CAP_SYS_ADMIN);
  }

  private reserve(requestedIndex: number | undefined): number {
    const { sysfs } = this.options;
    const isFree = (index: number): boolean =>
      sysfs.readPid(index) === null && !this.reserved.has(index);
    const indexes = sysfs.listIndexes();
    const index = requestedIndex ?? indexes.find(isFree);
    if (index === undefined) {
      throw new ControlError('busy', `all ${indexes.length} nbd devices are in use`);
    }
    if (!indexes.includes(index)) {
      const last = indexes.at(-1) ?? 0;
      throw new ControlError(
        'no-device',
        `${nbdPath(index)} does not exist: the last nbd device is ${nbdPath(last)}. For ` +
          'more devices, raise the nbds_max parameter of the nbd module',
      );
    }
    if (!isFree(index)) throw new ControlError('busy', `${nbdPath(index)} is in use`);
    this.reserved.add(index);
    return index;
  }

  /** nbd-client on a socket of its own: who comes there is the kernel's, and known as such. */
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
      const listener = await server.listenInternal(socketPath, nbdPath(index), () => {
        this.reconnectors.get(index)?.scheduleReconnect();
      });
      try {
        await runNbdClient(
          buildConnectArgs({
            index,
            exportName: exported.name,
            socketPath,
            connections,
            timeoutSeconds,
            blockBytes: Math.min(exported.logicalBlockBytes, MAX_BLOCK_BYTES),
          }),
          CLIENT_TIMEOUT_MS,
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
    const { name } = exported;
    return { index, name, connections, timeoutSeconds, deadSeconds, sizeBytes, pid };
  }

  /** nbd-client 3.24 cannot: without it a dead connection fails all I/O at once. Null: done. */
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

  /** Holds the device exclusively meanwhile: nobody can mount what is going away. */
  private async detachOne(attached: AttachedDevice): Promise<void> {
    const path = nbdPath(attached.index);
    const udevadm = findProgram('udevadm');
    if (udevadm !== undefined)
      await runProgram(udevadm, ['settle', '--timeout=5'], UDEV_SETTLE_TIMEOUT_MS);
    let file;
    try {
      // Not for writing: when a writer closes a disk udev reads it again, and this one is gone by then.
      file = await open(path, constants.O_RDONLY | constants.O_EXCL);
    } catch (error) {
      if (getErrorCode(error) !== 'EBUSY')
        throw new ControlError('io', `cannot open ${path}: ${describeError(error)}`);
      throw new ControlError(
        'busy',
        `${path} is in use: it is mounted, or held open by another device`,
      );
    }
    try {
      await file.sync();
      await this.disconnect(attached);
    } catch (error) {
      if (error instanceof ControlError) throw error;
      throw new ControlError('io', `cannot detach ${path}: ${describeError(error)}`);
    } finally {
      await file.close();
    }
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
    this.saveState();
    this.options.log.info({ device: name, nbd: nbdPath(index) }, 'detached');
  }
}

/** Devices of this daemon that somebody has attached with nbd-client, past `dmio attach`. */

export interface ManualAttachment {
  readonly index: number;
  readonly name: string;
  readonly connections: number;
}

/** Who connected by a unix socket, and is served: the name of an export for each connection. */
export interface ClientProcessLookup {
  listExportsForPid(pid: number): readonly string[];
}

/**
 * The kernel says which process connected /dev/nbdN, our sockets which one connected to us. `known`:
 * numbers that are our own. What came over TCP, or through a proxy, has no such mark and is not found.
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

/** Ours would come between, or take away what is not ours. */
export function formatManualAttachment({ index, name }: ManualAttachment): string {
  const device = nbdPath(index);
  return `device ${name} was attached manually as ${device}. To detach it, run: nbd-client -d ${device}`;
}
