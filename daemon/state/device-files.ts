import { readFile } from 'node:fs/promises';
import { join } from 'node:path';
import { isDeepStrictEqual } from 'node:util';
import type * as z from 'zod';
import { ControlError } from '../../core/control/error.ts';
import { parseStateJson, readState } from '../host/os/state-reader.ts';
import { describeError, getErrorCode } from '../host/os/system-error.ts';
import type { StateCache } from './cache.ts';

/** A directory of caches (cache.ts), with one file NAME.json for each device. Each file is read only once. */
export class DeviceFiles<T> {
  private readonly dir: string;
  private readonly cache: StateCache;
  private readonly kind: string;
  private readonly schema: z.ZodType<T>;
  private readonly contents = new Map<string, T | null>();

  /** @param kind names the files in messages */
  constructor(dir: string, kind: string, schema: z.ZodType<T>, cache: StateCache) {
    this.cache = cache;
    this.dir = dir;
    this.kind = kind;
    this.schema = schema;
  }

  /** Returns null if the device has no file. @throws ControlError if the file is unreadable or invalid */
  load(name: string): T | null {
    if (!this.contents.has(name)) {
      const remedy = 'Restore the file, or delete it to forget its entries';
      const file = { path: this.getPath(name), kind: this.kind, remedy };
      const read = (path: string): T =>
        parseStateJson(this.cache.load(path).toString(), this.schema);
      this.contents.set(name, readState(file, read));
    }
    return this.contents.get(name) ?? null;
  }

  /** Like `load`, but returns null for an unusable file, which the status reports anyway. */
  tryLoad(name: string): T | null {
    try {
      return this.load(name);
    } catch (error) {
      if (!(error instanceof ControlError)) throw error;
      return null;
    }
  }

  /** Changes the content at once, and writes the file behind. Null deletes the file. Never rejects. */
  save(name: string, content: T | null): Promise<void> {
    this.contents.set(name, content);
    return this.cache.writeBehind(this.getPath(name), content === null ? null : encode(content));
  }

  /**
   * Changes the content for a command, and writes the file through.
   * @param isSufficient is called after a failed write with the content on disk, or with null if there is
   *   no file. If it returns true, the failure is ignored. For example, `acknowledge` needs no write to
   *   clear a warning that never reached the disk.
   * @throws ControlError with code `io`, after restoring the previous content
   */
  async commit(
    name: string,
    content: T,
    isSufficient: (stored: T | null) => boolean = () => false,
  ): Promise<void> {
    const previous = this.tryLoad(name);
    this.contents.set(name, content);
    try {
      await this.cache.writeThrough(this.getPath(name), encode(content));
    } catch (error) {
      const stored = await this.readStored(name);
      if (stored !== undefined && isSufficient(stored)) return this.save(name, content);
      if (previous === null) this.contents.delete(name);
      else await this.save(name, previous);
      const failure = `cannot write the ${this.kind} in ${this.dir}`;
      throw new ControlError('io', `${failure}: ${describeError(error)}`);
    }
  }

  /** Saves the content that another host has, if that differs. */
  async adopt(name: string, content: T | null): Promise<void> {
    if (content !== null && !isDeepStrictEqual(content, this.tryLoad(name)))
      await this.save(name, content);
  }

  /** Reads the file itself, and not its copy. Returns null if there is no file, and undefined if it is unusable. */
  private readStored(name: string): Promise<T | null | undefined> {
    return readFile(this.getPath(name), 'utf8')
      .then((text) => parseStateJson(text, this.schema))
      .catch((error: unknown) => (getErrorCode(error) === 'ENOENT' ? null : undefined));
  }

  private getPath(name: string): string {
    return join(this.dir, `${name}.json`);
  }
}

function encode(content: unknown): Buffer {
  return Buffer.from(`${JSON.stringify(content)}\n`);
}
