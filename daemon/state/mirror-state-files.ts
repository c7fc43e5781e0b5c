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
import { parseMetadataDir } from '../../core/dm/target-mirror.ts';
import { toStateFileSuperblock } from '../../core/mirror/superblock/state-file.ts';
import { STATE_FILE_BYTES, SUPERBLOCK_BYTES } from '../../core/mirror/format/layout.ts';
import {
  decodeSuperblock,
  encodeSuperblock,
  pickNewerCopy,
  type CommonSuperblock,
  type Superblock,
} from '../../core/mirror/format/superblock.ts';
import { openFileDevice } from '../fsio/open-file.ts';
import type { FileDevice } from '../fsio/file-device.ts';
import { makeDirectory } from '../os/mkdir.ts';
import { getErrorCode, describeError } from '../os/system-error.ts';
import { removeFileDurably, writeFileAtomic } from './atomic-file.ts';

/** Where such files are: the state directory, or the folder that a mirror's table names (`external:DIR`). */
export class StateFileDir {
  private readonly dir: string;

  constructor(dir: string) {
    this.dir = dir;
  }

  /** Where the set of this table is; here, if it names no folder. */
  forTable(table: readonly string[]): StateFileDir {
    const dir = parseMetadataDir(table);
    return dir === null ? this : new StateFileDir(dir);
  }

  /** Null: there is none, or none that can be believed. */
  read(mirrorUuid: string): Superblock | null {
    try {
      const bytes = readFileTail(this.getPath(mirrorUuid));
      const [b, a] = [0, SUPERBLOCK_BYTES].map((at) =>
        decodeSuperblock(bytes, at, STATE_FILE_BYTES / SECTOR_SIZE),
      );
      const found = a === undefined || b === undefined ? a : pickNewerCopy(a, b);
      return found?.kind === 'valid' ? found.superblock : null;
    } catch {
      return null;
    }
  }

  /** All that can be believed. @throws ControlError bad-argument: there is no such folder */
  readAll(): readonly Superblock[] {
    try {
      return readdirSync(this.dir).flatMap((name) => this.read(name) ?? []);
    } catch (error) {
      throw new ControlError(
        'bad-argument',
        `cannot read metadata directory ${this.dir}: ${describeError(error)}`,
      );
    }
  }

  /**
   * A new one in the place of any other, durable, with all the blocks it will ever need. `bitmapBytes`: room for the map
   * before the superblocks; zeros are no map that can be believed.
   * @throws ControlError io
   */
  async create(common: CommonSuperblock, bitmapBytes = 0): Promise<void> {
    const bytes = Buffer.alloc(bitmapBytes + STATE_FILE_BYTES);
    const superblock = toStateFileSuperblock(common);
    for (const at of [0, SUPERBLOCK_BYTES]) encodeSuperblock(superblock, bytes, bitmapBytes + at);
    const path = this.getPath(common.mirrorUuid);
    try {
      makeDirectory(this.dir, 0o700);
      await writeFileAtomic(path, bytes);
    } catch (error) {
      throw new ControlError(
        'io',
        `cannot write mirror state file ${path}: ${describeError(error)}`,
      );
    }
  }

  /** For whoever moves the data of the mirror. @throws OpenError */
  open(mirrorUuid: string, loop: Loop): Promise<FileDevice> {
    const options = { loop, readOnly: false, exclusive: true, cache: 'writeback' } as const;
    return openFileDevice(this.getPath(mirrorUuid), options);
  }

  /** @throws ControlError io */
  async remove(mirrorUuid: string | null): Promise<void> {
    if (mirrorUuid === null) return;
    const path = this.getPath(mirrorUuid);
    await removeFileDurably(path).catch((error: unknown) => {
      if (getErrorCode(error) === 'ENOENT') return;
      throw new ControlError(
        'io',
        `cannot delete mirror state file ${path}: ${describeError(error)}`,
      );
    });
  }

  /** Removes the others. */
  keepOnly(mirrorUuids: readonly string[]): void {
    if (!existsSync(this.dir)) return;
    for (const name of readdirSync(this.dir)) {
      if (!mirrorUuids.includes(name)) rmSync(join(this.dir, name), { force: true });
    }
  }

  private getPath(mirrorUuid: string): string {
    return join(this.dir, mirrorUuid);
  }
}

/** Both copies of the superblock. No Buffer: a slice of that is no copy. */
function readFileTail(path: string): Uint8Array {
  const bytes = new Uint8Array(STATE_FILE_BYTES);
  const fd = openSync(path, 'r');
  try {
    readSync(fd, bytes, 0, STATE_FILE_BYTES, Math.max(0, fstatSync(fd).size - STATE_FILE_BYTES));
    return bytes;
  } finally {
    closeSync(fd);
  }
}
