// The kinds of legs. The test process serves the disks in memory itself, so it must never access a leg
// with a synchronous call.
import { mkdir, open, readFile, readlink, rm, stat, truncate, writeFile } from 'node:fs/promises';
import { join } from 'node:path';

import type { Prng } from '../../support/util/prng.ts';
import { runOrThrow } from '../../support/process/run.ts';
import type { Host } from '../host.ts';
import { changeSystem, Filesystem, type Undo } from './filesystem.ts';
import { Interceptor } from './interceptor.ts';
import { MemoryDisk, serveDisks } from './memory-disk.ts';

/** The size of a leg that cannot grow. It leaves space for the largest device with its snapshot store. */
const FIXED_LEG_BYTES = 16 * 2 ** 20;

export interface Leg {
  /** The path or URI. */
  readonly name: string;
  /** The name in the list of steps. */
  readonly label: string;
  /** README.md describes the kinds. */
  readonly kind: 'file' | 'served' | 'remote' | 'fuse' | 'disk';
  /** The file that holds the data of a `file` or `served` leg. */
  readonly file?: { readonly path: string; readonly filesystem: Filesystem };
  /** What holds the data of the other kinds. */
  readonly disk?: MemoryDisk;
  /** The daemon that exports a `served` leg. */
  readonly server?: Host;
  readonly dispose: Undo;
}

/** Everything that holds data. */
export class Storage {
  readonly legFilesystems: readonly Filesystem[];
  readonly stateFilesystem: Filesystem;
  /** ext4 commits all metadata at any fsync, so a shared filesystem would hide a missing one. */
  readonly backupFilesystem: Filesystem;
  readonly interceptor: Interceptor;
  readonly legs = new Map<string, Leg>();
  private readonly dir: string;
  private readonly disks = new Map<string, MemoryDisk>();
  private stopServer: (() => void) | undefined;
  private legCount = 0;

  constructor(dir: string) {
    this.dir = dir;
    this.legFilesystems = ['fs0', 'fs1'].map((name) => new Filesystem(join(dir, name)));
    this.stateFilesystem = new Filesystem(join(dir, 'state'));
    this.backupFilesystem = new Filesystem(join(dir, 'backups'));
    this.interceptor = new Interceptor(dir);
  }

  private get filesystems(): readonly Filesystem[] {
    return [...this.legFilesystems, this.stateFilesystem, this.backupFilesystem];
  }

  async open(): Promise<void> {
    this.stopServer = await serveDisks(join(this.dir, 'legs.sock'), this.disks);
    await Promise.all([this.interceptor.open(), ...this.filesystems.map((one) => one.create())]);
  }

  async close(): Promise<void> {
    this.interceptor.close();
    this.stopServer?.();
    for (const leg of this.legs.values()) if (leg.disk !== undefined) await leg.dispose();
    await Promise.all(this.filesystems.map((filesystem) => filesystem.close()));
  }

  /** Loses unflushed writes everywhere. The daemons must be dead. */
  async cutPower(prng: Prng): Promise<void> {
    for (const { kind, disk } of this.legs.values()) {
      if (kind === 'remote') disk?.disconnect();
      disk?.dropCache(prng);
    }
    await Promise.all(this.filesystems.map((filesystem) => filesystem.cutPower()));
  }

  /** Returns the leg to which an intercepted operation belongs. */
  findLeg(path: string): Leg | undefined {
    return [...this.legs.values()].find(({ name, file }) => (file?.path ?? name) === path);
  }

  /** Returns a new leg file, which does not exist until the daemon creates it. */
  createFileLeg(filesystem: Filesystem): Leg {
    const label = this.createLabel('file');
    const path = join(filesystem.path, label);
    const dispose = (): Promise<void> => rm(path, { force: true });
    return this.add({ name: path, label, kind: 'file', file: { path, filesystem }, dispose });
  }

  /** Returns a new leg that `server` exports from a file. */
  async createServedLeg(filesystem: Filesystem, server: Host): Promise<Leg> {
    const label = this.createLabel('served');
    const path = join(filesystem.path, label);
    await runOrThrow('sh', ['-c', `truncate -s ${FIXED_LEG_BYTES} ${path} && sync -f ${path}`]);
    await server.call('create', { name: label, linear: path });
    const dispose = (): Promise<unknown> =>
      server.call('remove', { name: label, force: true }).then(() => rm(path));
    const file = { path, filesystem };
    // A daemon waits this long for a TCP connection that its predecessor has left behind.
    const name = server.getUri(label).replace(/timeout=\d+/, 'timeout=15');
    return this.add({ name, label, kind: 'served', file, server, dispose });
  }

  async createMemoryLeg(kind: 'remote' | 'fuse' | 'disk'): Promise<Leg> {
    const label = this.createLabel(kind);
    const uri = `nbd+unix:///${label}?socket=${this.dir}/legs.sock`;
    const mount = join(this.dir, label);
    let name = kind === 'remote' ? uri : join(mount, 'leg');
    // nbdfuse does not pass O_DSYNC on as FUA, so the disk below a FUSE file must not have a cache.
    const disk = new MemoryDisk(FIXED_LEG_BYTES, kind !== 'fuse');
    this.disks.set(label, disk);
    let dispose: Undo = () => undefined;
    if (kind !== 'remote') {
      await mkdir(mount);
      const attach = `loop=$(losetup --find --show --direct-io=on ${name}) && ln -s $loop ${mount}.dev`;
      dispose = await changeSystem(
        `nbdfuse -C 1 -P ${mount}.pid ${name} '${uri}' >/dev/null 2>&1 &
        until [ -s ${mount}.pid ]; do kill -0 $! || exit; sleep 0.02; done
        ${kind === 'disk' ? attach : 'true'}`,
        `[ -z "$loop" ] || losetup --detach $loop; umount -l ${mount}; kill -9 $! 2>/dev/null; true`,
      );
      if (kind === 'disk') name = await readlink(`${mount}.dev`);
    }
    disk.intercept = (call) => this.interceptor.decide(call, name, null);
    return this.add({ name, label, kind, disk, dispose });
  }

  /** Gives a leg the start of an ext4 filesystem, as if someone had used it for something else. */
  writeFilesystem(leg: Leg): Promise<void> {
    return writeLeg(leg, 0, this.backupFilesystem.firstBlocks);
  }

  async deleteLeg(leg: Leg): Promise<void> {
    this.legs.delete(leg.name);
    await leg.dispose();
    this.disks.delete(leg.label);
  }

  private createLabel(kind: Leg['kind']): string {
    this.legCount += 1;
    return `${kind}${this.legCount}`;
  }

  private add(leg: Leg): Leg {
    this.legs.set(leg.name, leg);
    return leg;
  }
}

/** Returns a copy of what the leg holds, bypassing the daemon and any faults. */
export async function readLeg({ file, disk }: Leg): Promise<Buffer> {
  return disk === undefined ? readFile(file?.path ?? '') : Buffer.from(disk.data);
}

/** Returns the position of the data on a disk that is a leg, as flag 64 of its superblock gives it. */
export function getDataOffsetBytes({ kind, disk }: Leg): number {
  const flags = kind === 'disk' ? (disk?.data.readUInt32LE(FIXED_LEG_BYTES - 8192 + 20) ?? 0) : 0;
  return (flags & 64) === 0 ? 0 : 2 ** 20;
}

/** Writes to a leg durably, as another program would. Creates a leg file if necessary. */
export async function writeLeg(leg: Leg, offset: number, data: Uint8Array): Promise<void> {
  if (leg.kind === 'remote' || leg.kind === 'fuse') return leg.disk?.data.set(data, offset);
  const path = leg.file?.path ?? leg.name;
  await writeFile(path, '', { flag: 'a' });
  const file = await open(path, 'r+');
  await file.write(data, 0, data.length, offset).finally(() => file.close());
  await runOrThrow('sync', [...(leg.kind === 'disk' ? [] : ['-f']), path]);
}

/** Changes a sector durably, and without a trace in the modification time. */
export async function corruptSector(
  leg: Leg,
  sector: number,
  corrupt: (data: Buffer) => void,
): Promise<void> {
  const [start, end] = [sector * 512, (sector + 1) * 512];
  if (leg.disk !== undefined) corrupt(leg.disk.data.subarray(start, end));
  if (leg.file === undefined) return;
  const { path } = leg.file;
  const { mtimeNs } = await stat(path, { bigint: true });
  const data = (await readLeg(leg)).subarray(start, end);
  corrupt(data);
  await writeLeg(leg, start, data);
  const time = String(mtimeNs).replace(/\d{9}$/, '.$&');
  await runOrThrow('sh', ['-c', `touch -m -d @${time} ${path} && sync ${path}`]);
}

/** Extends a leg file, as an operator does before `dmio resize`. */
export async function enlargeFile({ name }: Leg, extraBytes: number): Promise<void> {
  await truncate(name, (await stat(name)).size + extraBytes);
}
