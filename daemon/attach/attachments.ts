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
import { codeOf, reasonOf } from '../os/system-error.ts';
import { Keeper } from './reconnector.ts';
import { nbdIndexOf, nbdPath, type NbdBlocks } from './nbd-sysfs.ts';
import {
  connectArguments,
  findProgram,
  mayAdminister,
  nbdClient,
  NO_MODULE,
  NO_NBD_CLIENT,
  NO_RIGHTS,
  runToEnd,
} from './nbd-client.ts';
import type { Reconfigure } from './netlink.ts';
import { readRecord, writeRecord, type AttachedDevice } from './attach-state.ts';
import {
  checkNumbers,
  DEAD_SECONDS,
  TIMEOUT_SECONDS,
  wantedIndex,
  type AttachRequest,
} from './request.ts';

/** The kernel takes no blocks above a page; unaligned requests are served all the same. */
const MAX_BLOCK_BYTES = 4096;
/** The kernel asks for partitions before nbd-client ends. */
const CLIENT_LIMIT_MS = 30_000;
const SETTLE_LIMIT_MS = 10_000;

export interface AttachmentsOptions {
  readonly server: NbdServer;
  readonly exports: ExportTable;
  readonly blocks: NbdBlocks;
  readonly log: Log;
  /** Where sockets for nbd-client are opened for a moment; an existing folder. */
  readonly socketFolder: string;
  /** Null: nothing is remembered. */
  readonly recordPath: string | null;
  /** Changes a connected /dev/nbdN: 0, or an errno. */
  reconfigure(change: Reconfigure): number;
}

/** Which nbd devices have a new size, and what went wrong. */
interface SizeTold {
  readonly attached: readonly string[];
  readonly warnings: readonly string[];
}

export class Attachments {
  private readonly options: AttachmentsOptions;
  private readonly keepers = new Map<number, Keeper>();
  /** Numbers that an attach or a detach is at work on. */
  private readonly reserved = new Set<number>();
  /** Names of devices that an attach is at work on. */
  private readonly attaching = new Set<string>();
  private stopped = false;

  constructor(options: AttachmentsOptions) {
    this.options = options;
  }

  /** Before the devices start: what the kernel waits for is in use. */
  recall(): void {
    const { recordPath, blocks, log } = this.options;
    if (recordPath === null) return;
    for (const attached of readRecord(recordPath, blocks.bootId)) {
      log.info(
        { device: attached.name, nbd: nbdPath(attached.index) },
        'restoring an existing attachment',
      );
      this.keep(attached);
    }
  }

  /** After the devices have started: gives the kernel new connections for those that died. */
  restore(): void {
    for (const keeper of this.keepers.values()) keeper.check();
  }

  /** No new connections from now on; the kernel waits for the next daemon, which is told of all it has. */
  stop(): void {
    this.stopped = true;
    for (const keeper of this.keepers.values()) keeper.stop();
  }

  /** The nbd devices of a device, as long as the kernel says they are what we have connected. */
  of(name: string): readonly string[] {
    return this.current()
      .filter((attached) => attached.name === name)
      .map(({ index }) => nbdPath(index));
  }

  /** An nbd device by which the device may be written to. */
  writableOf(name: string): string | undefined {
    const { blocks } = this.options;
    const found = this.current().find((one) => one.name === name && !blocks.isReadOnly(one.index));
    return found === undefined ? undefined : nbdPath(found.index);
  }

  mountsOf(name: string): readonly { readonly device: string; readonly path: string }[] {
    return this.current()
      .filter((attached) => attached.name === name)
      .flatMap(({ index }) =>
        this.options.blocks.mountsOf(index).map((path) => ({ device: nbdPath(index), path })),
      );
  }

  /**
   * The device has grown: so do its nbd devices, and who uses them hears of it from the kernel. A line for
   * each that could not be told.
   */
  tellSize(name: string, sizeBytes: number): SizeTold {
    const attached: string[] = [];
    const warnings: string[] = [];
    for (const { index } of this.current().filter((one) => one.name === name)) {
      const errno = this.keepers.get(index)?.tellSize(sizeBytes);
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
    const { blocks, server } = this.options;
    const ours = this.current().map(({ index, name }) => {
      return { index, name, connections: server.connectionsFrom(nbdPath(index)), byHand: false };
    });
    const theirs = this.byHand().map((one) => ({ ...one, byHand: true }));
    const all = [...ours, ...theirs].sort((a, b) => a.index - b.index);
    return {
      attached: all.map(({ index, ...one }) => ({
        ...one,
        device: nbdPath(index),
        sizeBytes: blocks.sizeBytesOf(index),
        mounts: blocks.mountsOf(index),
      })),
    };
  }

  /** @throws ControlError no-device, bad-argument, busy, unsupported, io; nothing is attached then */
  async attach(request: AttachRequest): Promise<AttachReport> {
    const { name } = request;
    const exported = this.options.exports.list().find((one) => one.name === name);
    if (exported === undefined)
      throw new ControlError('no-device', `device ${name} does not exist or is not running`);
    const wanted = wantedIndex(request.device);
    checkNumbers(request);
    const [already] = this.of(name);
    if (already !== undefined) {
      // Two page caches upon one device would not know of each other.
      throw new ControlError('exists', `device ${name} is already attached as ${already}`);
    }
    if (this.attaching.has(name)) {
      throw new ControlError('busy', `device ${name} is already being attached`);
    }
    this.refuseByHand((one) => one.name === name);
    this.attaching.add(name);
    try {
      await this.checkMachine();
      return await this.attachAs(this.reserve(wanted), exported, request);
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
      const survives = this.giveTimeouts(attached);
      this.keep(attached);
      this.remember();
      const { log } = this.options;
      log.info({ device: name, nbd: nbdPath(index), connections: request.connections }, 'attached');
      return { device: nbdPath(index), name, warning: survives };
    } finally {
      this.reserved.delete(index);
    }
  }

  /** `target`: a device's name, which detaches all it is attached as, or /dev/nbdN. */
  async detach(target: string): Promise<DetachReport> {
    const index = target.startsWith('/') ? nbdIndexOf(target) : undefined;
    const found = this.current().filter((attached) =>
      target.startsWith('/') ? attached.index === index : attached.name === target,
    );
    if (found.length === 0) {
      this.refuseByHand((one) => one.index === index || one.name === target);
      throw new ControlError('no-device', this.notAttached(target));
    }
    for (const attached of found) this.refuseIfUsed(attached.index);
    for (const attached of found) await this.detachOne(attached);
    return { detached: found.map((attached) => nbdPath(attached.index)) };
  }

  private notAttached(target: string): string {
    if (target.startsWith('/')) return `${target} is not attached to a device of this daemon`;
    const isKnown = this.options.exports.list().some(({ name }) => name === target);
    return isKnown
      ? `device ${target} is not attached`
      : `device ${target} does not exist or is not running`;
  }

  /** A device that is removed by force takes its nbd devices along: their I/O fails. */
  async drop(name: string): Promise<void> {
    for (const attached of this.current().filter((one) => one.name === name)) {
      await this.disconnect(attached);
    }
  }

  /** What the kernel has disconnected is forgotten. */
  private current(): readonly AttachedDevice[] {
    const { blocks } = this.options;
    for (const [index, keeper] of this.keepers) {
      if (blocks.pidOf(index) === keeper.attached.pid) continue;
      keeper.stop();
      this.keepers.delete(index);
      this.remember();
    }
    return [...this.keepers.values()].map(({ attached }) => attached);
  }

  private byHand(): readonly ByHand[] {
    const isKnown = (index: number): boolean => this.keepers.has(index) || this.reserved.has(index);
    return attachedByHand(this.options.blocks, this.options.server, isKnown);
  }

  /** @throws ControlError exists */
  private refuseByHand(isMeant: (one: ByHand) => boolean): void {
    const one = this.byHand().find(isMeant);
    if (one !== undefined) throw new ControlError('exists', byHandWords(one));
  }

  private keep(attached: AttachedDevice): Keeper {
    const keeper = new Keeper(attached, { ...this.options, changed: () => this.remember() });
    this.keepers.set(attached.index, keeper);
    if (this.stopped) keeper.stop();
    return keeper;
  }

  private remember(): void {
    const { recordPath, blocks, log } = this.options;
    if (recordPath === null) return;
    const attached = [...this.keepers.values()].map((keeper) => keeper.attached);
    try {
      writeRecord(recordPath, blocks.bootId, attached);
    } catch (error) {
      log.error(
        { path: recordPath, reason: reasonOf(error) },
        'cannot save the list of attachments',
      );
    }
  }

  /** @throws ControlError unsupported */
  private async checkMachine(): Promise<void> {
    const { blocks } = this.options;
    if (findProgram('nbd-client') === undefined) {
      throw new ControlError('unsupported', NO_NBD_CLIENT);
    }
    if (!blocks.isLoaded) {
      const modprobe = findProgram('modprobe');
      if (modprobe !== undefined) await runToEnd(modprobe, ['nbd'], CLIENT_LIMIT_MS);
      if (!blocks.isLoaded) throw new ControlError('unsupported', NO_MODULE);
    }
    if (!mayAdminister()) throw new ControlError('unsupported', NO_RIGHTS);
  }

  private reserve(wanted: number | undefined): number {
    const { blocks } = this.options;
    const isFree = (index: number): boolean =>
      blocks.pidOf(index) === null && !this.reserved.has(index);
    const indexes = blocks.indexes();
    const index = wanted ?? indexes.find(isFree);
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
    const { server, socketFolder, blocks } = this.options;
    const folder = mkdtempSync(join(socketFolder, 'attach-'));
    const socketPath = join(folder, 'nbd');
    const timeoutSeconds = request.timeoutSeconds ?? TIMEOUT_SECONDS;
    const { connections } = request;
    try {
      const listener = await server.listenFor(socketPath, nbdPath(index), () => {
        this.keepers.get(index)?.check();
      });
      try {
        await nbdClient(
          connectArguments({
            index,
            exportName: exported.name,
            socketPath,
            connections,
            timeoutSeconds,
            blockBytes: Math.min(exported.logicalBlockBytes, MAX_BLOCK_BYTES),
          }),
          CLIENT_LIMIT_MS,
        );
      } finally {
        listener.close();
      }
    } finally {
      rmSync(folder, { recursive: true, force: true });
    }
    const pid = blocks.pidOf(index);
    if (pid === null)
      throw new ControlError(
        'io',
        'nbd-client reported success, but the nbd device is not connected',
      );
    const deadSeconds = request.deadSeconds ?? DEAD_SECONDS;
    const sizeBytes = blocks.sizeBytesOf(index);
    const { name } = exported;
    return { index, name, connections, timeoutSeconds, deadSeconds, sizeBytes, pid };
  }

  /** nbd-client 3.24 cannot: without it a dead connection fails all I/O at once. Null: done. */
  private giveTimeouts({ index, timeoutSeconds, deadSeconds }: AttachedDevice): string | null {
    const errno = this.options.reconfigure({ index, timeoutSeconds, deadSeconds });
    if (errno === ERRNO.OK) return null;
    const warning =
      `${nbdPath(index)} will not survive a restart of the daemon: cannot set ` +
      `its timeouts (netlink returned ${errnoName(errno)})`;
    this.options.log.warn({ nbd: nbdPath(index), errno: errnoName(errno) }, warning);
    return warning;
  }

  private refuseIfUsed(index: number): void {
    const users = this.options.blocks.usersOf(index);
    if (users.length === 0) return;
    throw new ControlError('busy', `${nbdPath(index)} is in use (${users.join(', ')})`);
  }

  /** Holds the device exclusively meanwhile: nobody can mount what is going away. */
  private async detachOne(attached: AttachedDevice): Promise<void> {
    const path = nbdPath(attached.index);
    const settle = findProgram('udevadm');
    if (settle !== undefined) await runToEnd(settle, ['settle', '--timeout=5'], SETTLE_LIMIT_MS);
    let file;
    try {
      // Not for writing: when a writer closes a disk udev reads it again, and this one is gone by then.
      file = await open(path, constants.O_RDONLY | constants.O_EXCL);
    } catch (error) {
      if (codeOf(error) !== 'EBUSY')
        throw new ControlError('io', `cannot open ${path}: ${reasonOf(error)}`);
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
      throw new ControlError('io', `cannot detach ${path}: ${reasonOf(error)}`);
    } finally {
      await file.close();
    }
  }

  private async disconnect({ index, name }: AttachedDevice): Promise<void> {
    const keeper = this.keepers.get(index);
    keeper?.stop();
    try {
      await nbdClient(['-d', nbdPath(index)], CLIENT_LIMIT_MS);
    } catch (error) {
      if (keeper !== undefined) this.keep(keeper.attached).check();
      throw error;
    }
    this.keepers.delete(index);
    this.remember();
    this.options.log.info({ device: name, nbd: nbdPath(index) }, 'detached');
  }
}

/** Devices of this daemon that somebody has attached with nbd-client, past `dmio attach`. */

export interface ByHand {
  readonly index: number;
  readonly name: string;
  readonly connections: number;
}

/** Who connected by a unix socket, and is served: the name of an export for each connection. */
export interface ServedProcesses {
  exportsOf(pid: number): readonly string[];
}

/**
 * The kernel says which process connected /dev/nbdN, our sockets which one connected to us. `known`:
 * numbers that are our own. What came over TCP, or through a proxy, has no such mark and is not found.
 */
export function attachedByHand(
  blocks: NbdBlocks,
  server: ServedProcesses,
  known: (index: number) => boolean,
): readonly ByHand[] {
  const found: ByHand[] = [];
  for (const index of blocks.indexes()) {
    const pid = known(index) ? null : blocks.pidOf(index);
    const names = pid === null ? [] : server.exportsOf(pid);
    const [name] = names;
    if (name !== undefined) found.push({ index, name, connections: names.length });
  }
  return found;
}

/** Ours would come between, or take away what is not ours. */
export function byHandWords({ index, name }: ByHand): string {
  const device = nbdPath(index);
  return `device ${name} was attached manually as ${device}. To detach it, run: nbd-client -d ${device}`;
}
