import { readFile } from 'node:fs/promises';
import { join } from 'node:path';
import { isDeepStrictEqual } from 'node:util';
import type * as z from 'zod';
import { ControlError } from '../../core/control/error.ts';
import { parseStateJson, readState } from '../host/os/state-reader.ts';
import { describeError, getErrorCode } from '../host/os/system-error.ts';
import { SerialQueue } from '../host/os/timing.ts';
import { isAbsent } from './atomic-file.ts';
import { StateCopies } from './copies.ts';

/** A cached directory with one file NAME.json for each device. */
export class DeviceFiles<T> {
  private readonly dir: string;
  private readonly copies: StateCopies;
  private readonly kind: string;
  private readonly schema: z.ZodType<T>;
  private readonly cache = new Map<string, T | null>();
  private readonly writes = new SerialQueue();

  /** @param kind names the files in messages */
  constructor(dir: string, kind: string, schema: z.ZodType<T>, copies = new StateCopies()) {
    this.copies = copies;
    this.dir = dir;
    this.kind = kind;
    this.schema = schema;
  }

  /** Returns null if the device has no file. @throws if the file is unreadable or invalid */
  load(name: string): T | null {
    if (!this.cache.has(name)) {
      const remedy = 'Restore the file, or delete it to forget its entries';
      const file = { path: join(this.dir, `${name}.json`), kind: this.kind, remedy };
      const read = (path: string): T =>
        parseStateJson(this.copies.load(path).toString(), this.schema);
      this.cache.set(name, readState(file, read));
    }
    return this.cache.get(name) ?? null;
  }

  /**
   * Updates the cache at once, and then the file.
   * @throws ControlError with code `io`. The write is then repeated in the background.
   */
  async save(name: string, content: T): Promise<void> {
    this.cache.set(name, content);
    await this.write(name, Buffer.from(`${JSON.stringify(content)}\n`)).catch((error: unknown) => {
      throw new ControlError(
        'io',
        `cannot write the ${this.kind} in ${this.dir}: ${describeError(error)}`,
      );
    });
  }

  /**
   * Like `save`, for a command. A failure restores the previous content.
   * @param isSufficient is called after a failed write with the content on disk, or with null if there is
   *   no file. If it returns true, the failure is ignored. For example, `acknowledge` needs no write to
   *   clear a warning that never reached the disk.
   */
  async commit(
    name: string,
    content: T,
    isSufficient: (stored: T | null) => boolean = () => false,
  ): Promise<void> {
    const previous = this.tryLoad(name);
    await this.save(name, content).catch(async (error: unknown) => {
      const stored = await this.readStored(name);
      if (stored !== undefined && isSufficient(stored)) return;
      if (previous !== null) await this.save(name, previous).catch(() => undefined);
      throw error;
    });
  }

  /** Like `load`, but returns null for an unusable file, which the status reports anyway. */
  tryLoad(name: string): T | null {
    try {
      return this.load(name);
    } catch {
      return null;
    }
  }

  /** Stores the content that another host has, if that differs. @throws as `save` */
  async adopt(name: string, content: T | null): Promise<void> {
    if (content !== null && !isDeepStrictEqual(content, this.tryLoad(name)))
      await this.save(name, content);
  }

  async remove(name: string): Promise<void> {
    this.cache.set(name, null);
    // A file that stays behind at worst gives a later device of this name a false warning.
    await this.write(name, null).catch(() => undefined);
  }

  /** Writes a cached file again that another program has deleted. @throws as `save` */
  async restoreIfDeleted(name: string): Promise<void> {
    if (!this.cache.get(name)) return;
    if (!(await isAbsent(join(this.dir, `${name}.json`)))) return;
    // The content may have changed in the meantime.
    const content = this.cache.get(name);
    if (content) await this.save(name, content);
  }

  flush(): Promise<void> {
    return this.writes.drain();
  }

  /** Bypasses the cache and the copy. Returns null if there is no file, and undefined if it is unusable. */
  private readStored(name: string): Promise<T | null | undefined> {
    return readFile(join(this.dir, `${name}.json`), 'utf8')
      .then((text) => parseStateJson(text, this.schema))
      .catch((error: unknown) => (getErrorCode(error) === 'ENOENT' ? null : undefined));
  }

  private write(name: string, content: Buffer | null): Promise<void> {
    return this.writes.run(() => this.copies.save(join(this.dir, `${name}.json`), content));
  }
}
