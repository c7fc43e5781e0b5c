/**
 * Stores the *promises* of the state directory: the facts that fence a mirror on another host (owner-files.ts and
 * outdated-marks.ts). The other kind of file is a cache (cache.ts).
 *
 * Another host acts on the reply that a promise has been stored, so a promise is written through. A failed write
 * refuses the operation and is not repeated. There are no copies, because an outdated one would be unsafe.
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

/** A directory with one file NAME.json for each export. */
export class PromiseFiles<T> {
  protected readonly dir: string;
  private readonly type: FileType<T>;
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
    return readStateJson({ path: this.getPath(name), kind, remedy }, schema);
  }

  /**
   * Durably stores `content`, and reserves space so that the next write also works on a full filesystem.
   * @throws the error from the filesystem
   */
  write(name: string, content: T): Promise<void> {
    const file = new AtomicFile(this.getPath(name), this.getSpareName(name));
    return this.writes.run(() => file.replace(`${JSON.stringify(content)}\n`));
  }

  /** Durably deletes the file, if there is one. @throws the error from the filesystem */
  remove(name: string): Promise<void> {
    return this.writes.run(async () => {
      if (await this.exists(name))
        await removeFileDurably(this.getPath(name), this.getSpareName(name));
    });
  }

  async exists(name: string): Promise<boolean> {
    return !(await isAbsent(this.getPath(name)));
  }

  protected getPath(name: string): string {
    return join(this.dir, `${name}.json`);
  }

  private getSpareName(name: string): string {
    return `${name}+${this.type.spareSuffix}.json`;
  }
}
