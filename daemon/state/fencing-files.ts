/**
 * A directory with one file NAME.json for each export, for the facts that fence a mirror on another host
 * (owner-files.ts and outdated-marks.ts). Unlike a write of `DeviceFiles`, a failed write has no effect,
 * and is not repeated.
 */
import { join } from 'node:path';
import type * as z from 'zod';

import { readStateJson } from '../host/os/state-reader.ts';
import { SerialQueue } from '../host/os/timing.ts';
import { AtomicFile, isAbsent, removeFileDurably } from './atomic-file.ts';

interface FileType<T> {
  /** Names the files in messages. */
  readonly kind: string;
  /** What the operator should do about an unreadable file. */
  readonly remedy: string;
  /** Distinguishes the spare files (atomic-file.ts) from those of other directories. */
  readonly spareSuffix: string;
  readonly schema: z.ZodType<T>;
}

/** Reads and writes the files by export name. */
export class FencingFiles<T> {
  protected readonly dir: string;
  private readonly type: FileType<T>;
  /** The content that was last read or written, which stays valid if another program deletes the file. */
  private readonly known = new Map<string, T>();
  private readonly writes = new SerialQueue();

  constructor(dir: string, type: FileType<T>) {
    this.dir = dir;
    this.type = type;
  }

  /**
   * Returns null if the export has no file.
   * @throws ControlError with code `io` if the file is unreadable or invalid
   */
  read(name: string): T | null {
    const { kind, remedy, schema } = this.type;
    try {
      const stored = readStateJson({ path: this.getPath(name), kind, remedy }, schema);
      if (stored !== null) this.known.set(name, stored);
    } catch (error) {
      // The error advises the operator to delete the file, so that must have an effect.
      this.known.delete(name);
      throw error;
    }
    return this.known.get(name) ?? null;
  }

  /**
   * Durably stores `content`, and reserves space so that the next write also works on a full filesystem.
   * @throws the error from the filesystem
   */
  write(name: string, content: T): Promise<void> {
    return this.writes.run(() => this.replace(name, content));
  }

  /** Durably deletes the file, if there is one. @throws the error from the filesystem */
  remove(name: string): Promise<void> {
    return this.writes.run(async () => {
      if (await this.exists(name))
        await removeFileDurably(this.getPath(name), this.getSpareName(name));
      this.known.delete(name);
    });
  }

  /** Writes a file again that another program has deleted. @throws the error from the filesystem */
  restoreIfDeleted(name: string): Promise<void> {
    return this.writes.run(async () => {
      const content = this.known.get(name);
      if (content !== undefined && !(await this.exists(name))) await this.replace(name, content);
    });
  }

  async exists(name: string): Promise<boolean> {
    return !(await isAbsent(this.getPath(name)));
  }

  private replace(name: string, content: T): Promise<void> {
    const file = new AtomicFile(this.getPath(name), this.getSpareName(name));
    return file.replace(`${JSON.stringify(content)}\n`, () => this.known.set(name, content));
  }

  protected getPath(name: string): string {
    return join(this.dir, `${name}.json`);
  }

  private getSpareName(name: string): string {
    return `${name}+${this.type.spareSuffix}.json`;
  }
}
