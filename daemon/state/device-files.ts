import { rm } from 'node:fs/promises';
import { dirname, join } from 'node:path';
import type * as z from 'zod';
import { ControlError } from '../../core/control/error.ts';
import { makeDirectory } from '../os/filesystem.ts';
import { readStateJson } from '../os/state-reader.ts';
import { describeError } from '../os/system-error.ts';
import { SerialQueue } from '../os/timing.ts';
import { writeFileAtomic } from './atomic-file.ts';

/** A cached directory with one file NAME.json for each device. */
export class DeviceFiles<T> {
  private readonly dir: string | null;
  private readonly kind: string;
  private readonly schema: z.ZodType<T>;
  private readonly cache = new Map<string, T | null>();
  private readonly writes = new SerialQueue();

  /**
   * @param dir null for a daemon without a state directory
   * @param kind names the files in messages
   */
  constructor(dir: string | null, kind: string, schema: z.ZodType<T>) {
    this.dir = dir;
    this.kind = kind;
    this.schema = schema;
  }

  /** Returns null if the device has no file. @throws if the file is unreadable or invalid */
  load(name: string): T | null {
    if (this.dir !== null && !this.cache.has(name)) {
      const remedy = 'Restore the file, or delete it to forget its entries';
      const file = { path: join(this.dir, `${name}.json`), kind: this.kind, remedy };
      this.cache.set(name, readStateJson(file, this.schema));
    }
    return this.cache.get(name) ?? null;
  }

  /** Updates the cache at once, and then the file. @throws ControlError with code `io` */
  async save(name: string, content: T): Promise<void> {
    this.cache.set(name, content);
    await this.write(name, (path) => {
      makeDirectory(dirname(path), 0o700);
      return writeFileAtomic(path, Buffer.from(`${JSON.stringify(content)}\n`));
    }).catch((error: unknown) => {
      throw new ControlError(
        'io',
        `cannot write the ${this.kind} in ${this.dir}: ${describeError(error)}`,
      );
    });
  }

  async remove(name: string): Promise<void> {
    this.cache.set(name, null);
    // A file that stays behind at worst gives a later device of this name a false warning.
    await this.write(name, (path) => rm(path, { force: true })).catch(() => undefined);
  }

  flush(): Promise<void> {
    return this.writes.drain();
  }

  private write(name: string, change: (path: string) => Promise<void>): Promise<void> {
    const { dir } = this;
    if (dir === null) return Promise.resolve();
    return this.writes.run(() => change(join(dir, `${name}.json`)));
  }
}
