import { release } from 'node:os';

import { getFilesystemMagic } from '../os/filesystem.ts';
import { FolioSplitter } from './folio-split.ts';

const EXT4_SUPER_MAGIC = 0xef53;
/** The first kernel whose ext4 keeps files in large folios. */
const LARGE_FOLIO_MAJOR = 6;
const LARGE_FOLIO_MINOR = 16;

/** Null: the file is not kept in such folios, as far as we can tell. */
export function createFolioSplitter(fd: number, fileBytes: number): FolioSplitter | null {
  return hasExt4LargeFolios(release()) && getFilesystemMagic(fd) === EXT4_SUPER_MAGIC
    ? new FolioSplitter(fd, fileBytes)
    : null;
}

/** `kernel`: as uname -r tells it. */
export function hasExt4LargeFolios(kernel: string): boolean {
  const match = /^(\d+)\.(\d+)/.exec(kernel);
  const major = Number(match?.[1] ?? 0);
  const minor = Number(match?.[2] ?? 0);
  return major > LARGE_FOLIO_MAJOR || (major === LARGE_FOLIO_MAJOR && minor >= LARGE_FOLIO_MINOR);
}
