/**
 * STATE/sets/UUID, or DIR/UUID with `external:DIR`: the superblock of a whole mirror. The thread that moves its data
 * writes it in place (core/mirror/superblock/state-file.ts); here it is made, read while nobody writes it or between
 * two writes, removed.
 */
import { closeSync, existsSync, fstatSync, openSync, readdirSync, readSync, rmSync } from 'node:fs';
import { join } from 'node:path';
import { SECTOR_SIZE } from '../../core/base/units.ts';
import type { Loop } from '../../core/block/loop.ts';
import { ControlError } from '../../core/control/error.ts';
import { metadataFolderOf } from '../../core/dm/target-mirror.ts';
import { superblockOfSet } from '../../core/mirror/superblock/state-file.ts';
import { SET_FILE_BYTES, SUPERBLOCK_BYTES } from '../../core/mirror/format/layout.ts';
import {
  decodeSuperblock,
  encodeSuperblock,
  newerCopy,
  type CommonSuperblock,
  type Superblock,
} from '../../core/mirror/format/superblock.ts';
import { openFileDevice } from '../fsio/open-file.ts';
import type { FileDevice } from '../fsio/file-device.ts';
import { makeFolder } from '../os/mkdir.ts';
import { codeOf, reasonOf } from '../os/system-error.ts';
import { removeReplaced, replaceOnce } from './atomic-file.ts';

/** Where such files are: the state directory, or the folder that a mirror's table names (`external:DIR`). */
export class SetFiles {
  private readonly folder: string;

  constructor(folder: string) {
    this.folder = folder;
  }

  /** Where the set of this table is; here, if it names no folder. */
  of(table: readonly string[]): SetFiles {
    const folder = metadataFolderOf(table);
    return folder === null ? this : new SetFiles(folder);
  }

  /** Null: there is none, or none that can be believed. */
  read(setUuid: string): Superblock | null {
    try {
      const bytes = endOf(this.pathOf(setUuid));
      const [b, a] = [0, SUPERBLOCK_BYTES].map((at) =>
        decodeSuperblock(bytes, at, SET_FILE_BYTES / SECTOR_SIZE),
      );
      const found = a === undefined || b === undefined ? a : newerCopy(a, b);
      return found?.kind === 'valid' ? found.superblock : null;
    } catch {
      return null;
    }
  }

  /** All that can be believed. @throws ControlError bad-argument: there is no such folder */
  all(): readonly Superblock[] {
    try {
      return readdirSync(this.folder).flatMap((name) => this.read(name) ?? []);
    } catch (error) {
      throw new ControlError(
        'bad-argument',
        `cannot read metadata directory ${this.folder}: ${reasonOf(error)}`,
      );
    }
  }

  /**
   * A new one in the place of any other, durable, with all the blocks it will ever need. `mapBytes`: room for the map
   * before the superblocks; zeros are no map that can be believed.
   * @throws ControlError io
   */
  async make(common: CommonSuperblock, mapBytes = 0): Promise<void> {
    const bytes = Buffer.alloc(mapBytes + SET_FILE_BYTES);
    const superblock = superblockOfSet(common);
    for (const at of [0, SUPERBLOCK_BYTES]) encodeSuperblock(superblock, bytes, mapBytes + at);
    const path = this.pathOf(common.setUuid);
    try {
      makeFolder(this.folder, 0o700);
      await replaceOnce(path, bytes);
    } catch (error) {
      throw new ControlError('io', `cannot write mirror state file ${path}: ${reasonOf(error)}`);
    }
  }

  /** For whoever moves the data of the mirror. @throws OpenError */
  open(setUuid: string, loop: Loop): Promise<FileDevice> {
    const how = { loop, readOnly: false, exclusive: true, cache: 'writeback' } as const;
    return openFileDevice(this.pathOf(setUuid), how);
  }

  /** @throws ControlError io */
  async remove(setUuid: string | null): Promise<void> {
    if (setUuid === null) return;
    const path = this.pathOf(setUuid);
    await removeReplaced(path).catch((error: unknown) => {
      if (codeOf(error) === 'ENOENT') return;
      throw new ControlError('io', `cannot delete mirror state file ${path}: ${reasonOf(error)}`);
    });
  }

  /** Removes the others. */
  keepOnly(setUuids: readonly string[]): void {
    if (!existsSync(this.folder)) return;
    for (const name of readdirSync(this.folder)) {
      if (!setUuids.includes(name)) rmSync(join(this.folder, name), { force: true });
    }
  }

  private pathOf(setUuid: string): string {
    return join(this.folder, setUuid);
  }
}

/** Both copies of the superblock. No Buffer: a slice of that is no copy. */
function endOf(path: string): Uint8Array {
  const bytes = new Uint8Array(SET_FILE_BYTES);
  const fd = openSync(path, 'r');
  try {
    readSync(fd, bytes, 0, SET_FILE_BYTES, Math.max(0, fstatSync(fd).size - SET_FILE_BYTES));
    return bytes;
  } finally {
    closeSync(fd);
  }
}
