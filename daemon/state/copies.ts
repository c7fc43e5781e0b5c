/**
 * Keeps copies of the state directory's files in the runtime directory, so that a restart of the daemon
 * loses nothing while the system disk is full, read-only or dead.
 *
 * The state directory stays authoritative, because an operator may restore or delete its files. A copy
 * is read in place of its file in only two cases:
 *
 * 1. The disk returns an I/O error for the file.
 * 2. The copy is *pending*: it has content that the file has not received yet (cache.ts), and no other program
 *    has changed or deleted the file since.
 */
import { createHash } from 'node:crypto';
import { readdirSync, readFileSync, rmSync } from 'node:fs';
import { basename, dirname, join, relative } from 'node:path';
import * as z from 'zod';
import { assert } from '../../core/base/assert.ts';
import { isSystemError } from '../../core/base/expected-errors.ts';
import { parseJson } from '../../core/control/reply.ts';
import { makeDirectory } from '../host/os/filesystem.ts';
import { writeVolatileJson } from '../host/os/state-reader.ts';
import { getErrorCode, isDiskError } from '../host/os/system-error.ts';
import { tryReadDir, tryReadFile } from '../host/os/try-read.ts';

/** Stands for the version of a file that cannot be read, or for more than `MAX_VERSIONS`. */
const ANY_VERSION = 'any';
const MAX_VERSIONS = 256;

/** Matches the name that the copy of a promise (promise-files.ts) would have. */
const PROMISE_COPY = /^(owners|outdated)%2F/;

const copySchema = z.object({
  path: z.string(),
  /** In Base64. Null means that there is no such file. */
  content: z.string().nullable(),
  /** For a pending copy, the versions of the file that the copy supersedes, separated by spaces. */
  supersedes: z.string().nullable(),
});
type Copy = z.infer<typeof copySchema>;

/** The content of a file, or null if there is no such file. */
export type Content = Buffer | null;

/** The copies of one state directory. All paths are those of the original files. */
export class StateCopies {
  private readonly dirs: { readonly state: string; readonly copies: string } | null;

  /** Without a runtime directory, no copies are kept. */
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
    const superseded = listSuperseded(copy);
    if (copy && (superseded.includes(ANY_VERSION) || superseded.includes(getVersion(stored))))
      return requirePresent(decode(copy));
    if (copy?.supersedes !== null || copy.content !== encode(stored)) this.keep(path, stored);
    return requirePresent(stored);
  }

  /**
   * Returns the names in a directory, including those that exist only as a copy. `read` decides whether such a
   * copy counts.
   * @throws the error from the filesystem
   */
  list(dir: string): readonly string[] {
    const copied = this.listCopies(dir);
    try {
      const stored = readdirSync(dir);
      // This shows a later daemon that the copies are complete, even if there are none.
      this.keep(dir, Buffer.alloc(0));
      return [...new Set([...stored, ...copied])];
    } catch (error) {
      const areCopiesComplete = copied.length > 0 || this.findCopy(dir) !== undefined;
      if (getErrorCode(error) === 'ENOENT' || (isDiskError(error) && areCopiesComplete))
        return copied;
      throw error;
    }
  }

  /** Returns the content of a copy, without looking at the state directory. */
  readCopy(path: string): Content {
    const copy = this.findCopy(path);
    return copy === undefined ? null : decode(copy);
  }

  isPending(path: string): boolean {
    return listSuperseded(this.findCopy(path)).length > 0;
  }

  /** Updates the copy of a file that has been written. */
  keep(path: string, content: Content): void {
    this.writeCopy({ path, content: encode(content), supersedes: null });
  }

  /**
   * Keeps content that is about to be written. Does not look at the state directory, whose disk may hang. The copy
   * supersedes the content that was last written, and that of each earlier write that may still land.
   */
  keepBeforeWrite(path: string, content: Content): void {
    const previous = this.findCopy(path);
    const versions = new Set(listSuperseded(previous));
    versions.add(getVersion(previous === undefined ? null : decode(previous)));
    const supersedes = versions.size > MAX_VERSIONS ? ANY_VERSION : [...versions].join(' ');
    this.writeCopy({ path, content: encode(content), supersedes });
  }

  /** Keeps content that could not be written. The copy stands in for the file until the file changes. */
  keepAfterFailure(path: string, content: Content): void {
    if (this.dirs === null) return;
    const stored = tryReadContent(path);
    const supersedes = stored === undefined ? ANY_VERSION : getVersion(stored);
    this.writeCopy({ path, content: encode(content), supersedes });
  }

  /** Updates the copy of a file that another thread has written. An unreadable file keeps its copy. */
  refresh(path: string): void {
    const stored = this.dirs === null ? undefined : tryReadContent(path);
    if (stored !== undefined) this.keep(path, stored);
  }

  private listCopies(dir: string): readonly string[] {
    if (this.dirs === null) return [];
    const { state, copies } = this.dirs;
    const paths = tryReadDir(copies).map((name) => join(state, decodeURIComponent(name)));
    return paths.filter((path) => dirname(path) === dir).map((path) => basename(path));
  }

  private findCopy(path: string): Copy | undefined {
    const copyPath = this.getCopyPath(path);
    if (copyPath === null) return undefined;
    const { data } = copySchema.safeParse(parseJson(tryReadFile(copyPath) ?? ''));
    // An earlier daemon may have used another state directory.
    return data?.path === path ? data : undefined;
  }

  private writeCopy(copy: Copy): void {
    const copyPath = this.getCopyPath(copy.path);
    if (copyPath === null) return;
    assert(!PROMISE_COPY.test(basename(copyPath)), 'a promise has a copy (rule 7)');
    // The absence of a device's file is not remembered, because such copies would accumulate.
    const isNeeded =
      copy.content !== null || copy.supersedes !== null || dirname(copy.path) === this.dirs?.state;
    try {
      makeDirectory(dirname(copyPath), 0o700);
      writeVolatileJson(copyPath, isNeeded ? copy : null);
    } catch (error) {
      if (!isSystemError(error)) throw error;
      // Having no copy is safer than having an outdated one.
      removeIfPossible(copyPath);
    }
  }

  private getCopyPath(path: string): string | null {
    const { dirs } = this;
    return dirs && join(dirs.copies, encodeURIComponent(relative(dirs.state, path)));
  }
}

function listSuperseded(copy: Copy | undefined): readonly string[] {
  return copy?.supersedes?.split(' ') ?? [];
}

function removeIfPossible(path: string): void {
  try {
    rmSync(path, { force: true });
  } catch (error) {
    if (!isSystemError(error)) throw error;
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

/** Returns undefined if the file cannot be read. */
function tryReadContent(path: string): Content | undefined {
  try {
    return readIfPresent(path);
  } catch (error) {
    if (!isSystemError(error)) throw error;
    return undefined;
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
