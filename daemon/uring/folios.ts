/*
 * Decides which files need the workaround in folio-split.ts. Recent kernels cache ext4 files in
 * large folios (groups of pages), which makes small buffered writes slow. The workaround splits a
 * folio before writing to it.
 */

import { release } from 'node:os';

import { getFilesystemMagic } from '../os/filesystem.ts';
import { FolioSplitter } from './folio-split.ts';

const EXT4_SUPER_MAGIC = 0xef53;
/** Linux 6.16 is the first version in which ext4 uses large folios for regular files. */
const LARGE_FOLIO_MAJOR = 6;
const LARGE_FOLIO_MINOR = 16;

/**
 * Returns a FolioSplitter, the object that splits this file's cached folios before small writes.
 * Returns null if the file is not on ext4 or the kernel is older than 6.16.
 */
export function createFolioSplitter(fd: number, fileBytes: number): FolioSplitter | null {
  return hasExt4LargeFolios(release()) && getFilesystemMagic(fd) === EXT4_SUPER_MAGIC
    ? new FolioSplitter(fd, fileBytes)
    : null;
}

/**
 * Returns true if ext4 uses large folios in the given kernel release (the output of `uname -r`).
 */
export function hasExt4LargeFolios(kernel: string): boolean {
  const match = /^(\d+)\.(\d+)/.exec(kernel);
  const major = Number(match?.[1] ?? 0);
  const minor = Number(match?.[2] ?? 0);
  return major > LARGE_FOLIO_MAJOR || (major === LARGE_FOLIO_MAJOR && minor >= LARGE_FOLIO_MINOR);
}
