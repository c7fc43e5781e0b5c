// The kinds of legs. The test process serves the remote and FUSE legs itself, so it must never access
// a leg with a synchronous call.
import { mkdir, open, readFile, rm, stat, truncate, writeFile } from 'node:fs/promises';
import { join } from 'node:path';

import type { Prng } from '../../../core/base/prng.ts';
import { runOrThrow } from '../../support/process/run.ts';
import { changeSystem, Filesystem, type Undo } from './filesystem.ts';
import { MemoryDisk, serveDisks } from './memory-disk.ts';

/** Leaves space for the largest device with its snapshot store. */
const MEMORY_DISK_BYTES = 16 * 2 ** 20;

export interface Leg {
  /** The path or URI. */
  readonly name: string;
  /** The name in the list of steps. */
  readonly label: string;
  /** A `fuse` leg is a local file whose data nbdfuse keeps on a disk in memory. */
  readonly kind: 'file' | 'fuse' | 'remote';
  readonly filesystem?: Filesystem;
  readonly disk?: MemoryDisk;
  readonly dispose: Undo;
}

/** Everything that holds data: two filesystems for legs, one for state directories, and disks. */
export class Storage {
  readonly legFilesystems: readonly Filesystem[];
  readonly stateFilesystem: Filesystem;
  readonly legs = new Map<string, Leg>();
  private readonly dir: string;
  private readonly disks = new Map<string, MemoryDisk>();
  private stopServer: (() => void) | undefined;
  private legCount = 0;

  constructor(dir: string) {
    this.dir = dir;
    this.legFilesystems = ['fs0', 'fs1'].map((name) => new Filesystem(join(dir, name)));
    this.stateFilesystem = new Filesystem(join(dir, 'state'));
  }

  private get filesystems(): readonly Filesystem[] {
    return [...this.legFilesystems, this.stateFilesystem];
  }

  async open(): Promise<void> {
    this.stopServer = await serveDisks(join(this.dir, 'legs.sock'), this.disks);
    for (const filesystem of this.filesystems) await filesystem.create();
  }

  async close(): Promise<void> {
    this.stopServer?.();
    for (const leg of this.legs.values()) if (leg.kind === 'fuse') await leg.dispose();
    for (const filesystem of this.filesystems) await filesystem.close();
  }

  /** Loses unflushed writes everywhere. The daemons must be dead. */
  async cutPower(prng: Prng): Promise<void> {
    for (const { kind, disk } of this.legs.values()) if (kind === 'remote') disk?.cutPower(prng);
    await Promise.all(this.filesystems.map((filesystem) => filesystem.cutPower()));
  }

  /** Returns a new leg. A file does not exist until the daemon creates it. */
  async createLeg(place: Filesystem | 'fuse' | 'remote'): Promise<Leg> {
    this.legCount += 1;
    const kind = typeof place === 'string' ? place : 'file';
    const label = `${kind}${this.legCount}`;
    let leg: Leg;
    if (typeof place === 'string') leg = await this.createMemoryLeg(place, label);
    else {
      const name = join(place.path, label);
      leg = { name, label, kind, filesystem: place, dispose: () => rm(name, { force: true }) };
    }
    this.legs.set(leg.name, leg);
    return leg;
  }

  async deleteLeg(leg: Leg): Promise<void> {
    this.legs.delete(leg.name);
    await leg.dispose();
    this.disks.delete(leg.label);
  }

  private async createMemoryLeg(kind: 'fuse' | 'remote', label: string): Promise<Leg> {
    // nbdfuse does not pass O_DSYNC on as FUA, so the disk below it must not have a cache.
    const disk = new MemoryDisk(MEMORY_DISK_BYTES, kind === 'remote');
    this.disks.set(label, disk);
    const uri = `nbd+unix:///${label}?socket=${this.dir}/legs.sock`;
    if (kind === 'remote') return { name: uri, label, kind, disk, dispose: () => undefined };
    const mount = join(this.dir, label);
    await mkdir(mount);
    const dispose = await changeSystem(
      `nbdfuse -C 1 -P ${mount}.pid ${mount}/leg '${uri}' >/dev/null 2>&1 &
      until [ -s ${mount}.pid ]; do kill -0 $! || exit; sleep 0.02; done`,
      `umount -l ${mount}; kill -9 $! 2>/dev/null; true`,
    );
    return { name: join(mount, 'leg'), label, kind, disk, dispose };
  }
}

/** Returns what the leg holds, bypassing the daemon and any faults. */
export async function readLeg({ name, disk }: Leg): Promise<Buffer> {
  return disk?.data ?? readFile(name);
}

/** Inverts the lowest bit of one byte, durably, and without changing the modification time. */
export async function flipBit({ name, disk }: Leg, offset: number): Promise<void> {
  const byte = disk?.data.subarray(offset, offset + 1) ?? Buffer.alloc(1);
  if (disk !== undefined) {
    byte.writeUInt8(byte.readUInt8() ^ 1);
    return;
  }
  const { mtimeNs } = await stat(name, { bigint: true });
  const file = await open(name, 'r+');
  try {
    await file.read(byte, 0, 1, offset);
    await file.write(Buffer.of(byte.readUInt8() ^ 1), 0, 1, offset);
    await runOrThrow('touch', ['-m', '-d', `@${String(mtimeNs).replace(/\d{9}$/, '.$&')}`, name]);
    await file.sync();
  } finally {
    await file.close();
  }
}

/** Extends a leg file, as an operator does before `dmio resize`. */
export async function enlargeFile({ name }: Leg, extraBytes: number): Promise<void> {
  await truncate(name, (await stat(name)).size + extraBytes);
}

/** Creates a file of zeros that survives a power cut. */
export async function createDurableFile(path: string, sizeBytes: number): Promise<void> {
  await writeFile(path, Buffer.alloc(sizeBytes));
  await runOrThrow('sync', ['-f', path]);
}
