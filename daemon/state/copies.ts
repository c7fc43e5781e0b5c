/**
 * Keeps copies of the state directory's files in the runtime directory, so that a restart of the daemon
 * loses nothing while the system disk is full, read-only or dead.
 *
 * The state directory stays authoritative, because an operator may restore or delete its files. A copy
 * is read in place of its file in only two cases:
 *
 * 1. The disk returns an I/O error for the file.
 * 2. The copy is *pending*: it has content that could not be written, and the file has not changed since.
 *    The deleted files of an attached device count as such (`undelete`). A copy from `saveBehind`
 *    is pending until the file has been written.
 */
import { createHash } from 'node:crypto';
import { existsSync, readdirSync, readFileSync, rmSync } from 'node:fs';
import { rename, rm, writeFile } from 'node:fs/promises';
import { basename, dirname, join, relative } from 'node:path';
import * as z from 'zod';
import { parseJson } from '../../core/control/reply.ts';
import { makeDirectory } from '../host/os/filesystem.ts';
import { writeVolatileJson } from '../host/os/state-reader.ts';
import { getErrorCode, isDiskError } from '../host/os/system-error.ts';
import { SerialQueue } from '../host/os/timing.ts';
import { tryReadDir, tryReadFile } from '../host/os/try-read.ts';
import { makeDirDurably, writeFileAtomic } from './atomic-file.ts';

/** The interval at which a failed write to the state directory is repeated. */
export const CATCH_UP_MS = 2000;
/** How long a start or a change of legs waits for a write that it can do without. */
export const HANG_MS = 5000;

/** Stands for the version of a file that could not be read. */
const ANY_VERSION = 'any';

const copySchema = z.object({
  path: z.string(),
  /** In Base64. Null means that there is no such file. */
  content: z.string().nullable(),
  /** For a pending copy, the version of the file that the copy supersedes. */
  supersedes: z.string().nullable(),
});
type Copy = z.infer<typeof copySchema>;

/** The content of a file, or null if there is no such file. */
type Content = Buffer | null;

/** The copies of one state directory. All paths are those of the original files. */
export class StateCopies {
  private readonly dirs: { readonly state: string; readonly copies: string } | null;
  /** The content that `save` still has to write, by path. */
  private readonly unsaved = new Map<string, Content>();
  private readonly writes = new SerialQueue();
  /** The latest content that `saveBehind` has been given, until its write begins. */
  private readonly behind = new Map<string, Content>();
  private readonly writesBehind = new SerialQueue();
  private timer: NodeJS.Timeout | undefined;
  private isClosed = false;

  /** Without a runtime directory, no copies are kept, but `save` still repeats failed writes. */
  constructor(stateDir = '', runtimeDir?: string) {
    this.dirs =
      runtimeDir === undefined ? null : { state: stateDir, copies: join(runtimeDir, 'state') };
  }

  /**
   * Returns the content of a file or of its copy, and refreshes an outdated copy.
   * @throws the error from the filesystem, including ENOENT
   */
  read(path: string): Buffer {
    const copy = this.findCopy(path);
    let stored: Content;
    try {
      stored = readIfPresent(path);
    } catch (error) {
      if (copy === undefined || !isDiskError(error)) throw error;
      return requirePresent(decode(copy));
    }
    if (copy?.supersedes === ANY_VERSION || copy?.supersedes === getVersion(stored))
      return requirePresent(decode(copy));
    if (copy?.supersedes !== null || copy.content !== encode(stored)) this.keep(path, stored);
    return requirePresent(stored);
  }

  /** Like `read`, for a file that is written with `save`. Resumes the previous daemon's failed write. */
  load(path: string): Buffer {
    try {
      return this.read(path);
    } finally {
      const copy = this.findCopy(path);
      if (copy !== undefined && copy.supersedes !== null) this.retryLater(path, decode(copy));
    }
  }

  /** Returns the names in a directory. @throws the error from the filesystem */
  list(dir: string): readonly string[] {
    try {
      const names = readdirSync(dir);
      // This shows a later daemon that the copies are complete, even if there are none.
      this.keep(dir, Buffer.alloc(0));
      return names;
    } catch (error) {
      if (getErrorCode(error) === 'ENOENT') return [];
      if (!isDiskError(error)) throw error;
      const names = this.listCopies(dir);
      if (names.length === 0 && this.findCopy(dir) === undefined) throw error;
      return names;
    }
  }

  /** Returns the names of the files in a directory that have a copy. */
  listCopies(dir: string): readonly string[] {
    if (this.dirs === null) return [];
    const { state, copies } = this.dirs;
    const paths = tryReadDir(copies).map((name) => join(state, decodeURIComponent(name)));
    return paths.filter((path) => dirname(path) === dir).map((path) => basename(path));
  }

  /** Returns the content that was last given to `keep`, without looking at the state directory. */
  readCopy(path: string): Content {
    const copy = this.findCopy(path);
    return copy === undefined ? null : decode(copy);
  }

  /**
   * Stores `content` for the next daemon at once, and writes the file in the background without a sync, so
   * that a frozen filesystem cannot block the caller. Returns false, and does nothing, if no copy can be kept.
   */
  saveBehind(path: string, content: Content): boolean {
    if (!this.writeCopy({ path, content: encode(content), supersedes: ANY_VERSION })) return false;
    const isQueued = this.behind.has(path);
    this.behind.set(path, content);
    if (isQueued) return true;
    const write = async (): Promise<void> => {
      const latest = this.behind.get(path) ?? null;
      this.behind.delete(path);
      if (this.isClosed) return;
      if (latest === null) await rm(path, { force: true });
      else {
        await writeFile(`${path}.new`, latest, { mode: 0o600 });
        await rename(`${path}.new`, path);
      }
      if (!this.behind.has(path)) this.keep(path, latest);
    };
    // After a failure, the copy stays pending.
    this.writesBehind.run(write).catch(() => undefined);
    return true;
  }

  /** Resolves when the writes of `saveBehind` have ended. */
  flush(): Promise<void> {
    return this.writesBehind.drain();
  }

  /**
   * Runs `write`, which gives the file this `content`. After a failure, the content is kept as pending,
   * and is written in the background until that succeeds.
   * @throws the error of `write`
   */
  save(path: string, content: Content, write = () => replaceFile(path, content)): Promise<void> {
    return this.writes.run(() => this.attempt(path, content, write));
  }

  /** Updates the copy of a file that has been written. */
  keep(path: string, content: Content): void {
    this.writeCopy({ path, content: encode(content), supersedes: null });
  }

  /** Updates the copy of a file that another thread has written. An unreadable file keeps its copy. */
  refresh(path: string): void {
    try {
      if (this.dirs !== null) this.keep(path, readIfPresent(path));
    } catch {
      // The copy is now the only version.
    }
  }

  /** Keeps content that could not be written to the file. The caller repeats the write. */
  keepPending(path: string, content: Content): void {
    if (this.dirs === null) return;
    let supersedes = ANY_VERSION;
    try {
      supersedes = getVersion(readIfPresent(path));
    } catch {
      // The copy is newer than whatever the file holds.
    }
    this.writeCopy({ path, content: encode(content), supersedes });
  }

  /** Lets the copy of a deleted file stand in for the file, until the caller has written it again. */
  undelete(path: string): void {
    const copy = this.findCopy(path);
    if (copy !== undefined && !existsSync(path)) this.keepPending(path, decode(copy));
  }

  /** Stops repeating failed writes, because another daemon may now own the files. */
  close(): void {
    this.isClosed = true;
    clearTimeout(this.timer);
  }

  private async attempt(path: string, content: Content, write: () => Promise<void>): Promise<void> {
    try {
      await write();
    } catch (error) {
      this.keepPending(path, content);
      this.retryLater(path, content);
      throw error;
    }
    this.unsaved.delete(path);
    this.keep(path, content);
  }

  private retryLater(path: string, content: Content): void {
    this.unsaved.set(path, content);
    if (this.isClosed) return;
    this.timer ??= setTimeout(() => void this.writes.run(() => this.retry()), CATCH_UP_MS).unref();
  }

  private async retry(): Promise<void> {
    this.timer = undefined;
    for (const [path, content] of [...this.unsaved]) {
      if (this.isClosed) return;
      await this.attempt(path, content, () => replaceFile(path, content)).catch(() => undefined);
    }
  }

  private findCopy(path: string): Copy | undefined {
    const copyPath = this.getCopyPath(path);
    if (copyPath === null) return undefined;
    const { data } = copySchema.safeParse(parseJson(tryReadFile(copyPath) ?? ''));
    // An earlier daemon may have used another state directory.
    return data?.path === path ? data : undefined;
  }

  /** Returns true if the copy has been stored. */
  private writeCopy(copy: Copy): boolean {
    const copyPath = this.getCopyPath(copy.path);
    if (copyPath === null) return false;
    // The absence of a device's file is not remembered, because such copies would accumulate.
    const isNeeded =
      copy.content !== null || copy.supersedes !== null || dirname(copy.path) === this.dirs?.state;
    try {
      makeDirectory(dirname(copyPath), 0o700);
      writeVolatileJson(copyPath, isNeeded ? copy : null);
      return true;
    } catch {
      // Having no copy is safer than having an outdated one.
      removeQuietly(copyPath);
      return false;
    }
  }

  private getCopyPath(path: string): string | null {
    const { dirs } = this;
    return dirs && join(dirs.copies, encodeURIComponent(relative(dirs.state, path)));
  }
}

async function replaceFile(path: string, content: Content): Promise<void> {
  if (content === null) return rm(path, { force: true });
  await makeDirDurably(dirname(path));
  return writeFileAtomic(path, content);
}

function removeQuietly(path: string): void {
  try {
    rmSync(path, { force: true });
  } catch {
    // The runtime directory is unusable too.
  }
}

function readIfPresent(path: string): Content {
  try {
    return readFileSync(path);
  } catch (error) {
    if (getErrorCode(error) === 'ENOENT') return null;
    throw error;
  }
}

function requirePresent(content: Content): Buffer {
  if (content === null) throw Object.assign(new Error('no such file'), { code: 'ENOENT' });
  return content;
}

function getVersion(content: Content): string {
  return content === null ? 'absent' : createHash('sha256').update(content).digest('hex');
}

function encode(content: Content): string | null {
  return content?.toString('base64') ?? null;
}

function decode({ content }: Copy): Content {
  return content === null ? null : Buffer.from(content, 'base64');
}
