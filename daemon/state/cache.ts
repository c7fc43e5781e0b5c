/**
 * Writes the *caches* of the state directory: the files that a running device can do without, such as its record
 * and its logs. The other kind of file is a promise (promise-files.ts).
 *
 * A cache is written behind. Its new content first goes to the runtime directory (copies.ts), where the next daemon
 * of this boot finds it, and then to the file. A failed write is repeated until it succeeds or newer content replaces
 * it. A full, read-only or frozen system disk thus delays a caller by at most `HANG_MS`, and never fails it.
 *
 * A command must not report a change that a reboot would undo, so a command uses `writeThrough` instead.
 *
 * The writes of one file run one at a time, in the order of the calls.
 */
import { rm } from 'node:fs/promises';
import { dirname } from 'node:path';
import { assert } from '../../core/base/assert.ts';
import { SILENT_LOG, type Log } from '../../core/base/ports.ts';
import { describeError } from '../host/os/system-error.ts';
import { withTimeout } from '../host/os/timing.ts';
import { makeDirDurably, writeFileAtomic } from './atomic-file.ts';
import { StateCopies, type Content } from './copies.ts';

/** The interval at which a failed write is repeated. */
const RETRY_MS = 2000;
/** How long the daemon waits for a write that it can do without. */
export const HANG_MS = 5000;

/** New content for a file. */
interface Update {
  readonly content: Content;
  /** Gives the file that content. */
  readonly write: () => Promise<void>;
}

/** The caches of one state directory, by path. */
export class StateCache {
  readonly copies: StateCopies;
  private readonly log: Log;
  /** The latest update of each file that has yet to receive it. */
  private readonly unwritten = new Map<string, Update>();
  /** Why such a file is out of date, once a write has failed or hangs. */
  private readonly errors = new Map<string, string>();
  /** For each file with a write in flight, a promise that resolves when its last queued write has ended. */
  private readonly queues = new Map<string, Promise<unknown>>();
  /** The number of operations that have been in flight for longer than `HANG_MS`. */
  private hungCount = 0;
  private retryTimer: NodeJS.Timeout | undefined;
  private isClosed = false;

  constructor(copies = new StateCopies(), log = SILENT_LOG) {
    this.copies = copies;
    this.log = log;
  }

  /**
   * Returns the content of a file or of its copy, and resumes a write that the previous daemon has left unfinished.
   * @throws the error from the filesystem, including ENOENT
   */
  load(path: string): Buffer {
    try {
      return this.copies.read(path);
    } finally {
      if (this.copies.isPending(path) && !this.unwritten.has(path))
        this.writeLater(path, this.copies.readCopy(path));
    }
  }

  /**
   * Keeps `content` for the next daemon at once, and writes the file in the background. Resolves when that write has
   * ended or counts as hung, and never rejects.
   * @param write gives the file the content. The default replaces the file atomically and durably.
   */
  async writeBehind(
    path: string,
    content: Content,
    write = () => replaceFile(path, content),
  ): Promise<void> {
    if (this.isClosed) return;
    const update = { content, write };
    this.copies.keepBeforeWrite(path, content);
    this.unwritten.set(path, update);
    this.scheduleRetry();
    const hasEnded = await this.endsInTime(this.attempt(path, update));
    if (!hasEnded && this.unwritten.has(path)) this.setError(path, 'the write hangs');
  }

  /** Like `writeBehind`, for content whose write has just failed elsewhere. The first attempt is the next retry. */
  writeLater(path: string, content: Content, write = () => replaceFile(path, content)): void {
    if (this.isClosed) return;
    this.copies.keepAfterFailure(path, content);
    this.unwritten.set(path, { content, write });
    this.scheduleRetry();
  }

  /**
   * Writes the file, however long that takes. After a failure, the content is neither kept nor written later.
   * @throws the error of `write`
   */
  writeThrough(
    path: string,
    content: Content,
    write = () => replaceFile(path, content),
  ): Promise<void> {
    const superseded = this.unwritten.get(path);
    return this.enqueue(path, async () => {
      await write();
      const hasNewerUpdate = this.unwritten.has(path) && this.unwritten.get(path) !== superseded;
      if (!hasNewerUpdate) this.markWritten(path, content);
    });
  }

  /** Stops trying to write a file. Its copy stays as it is. */
  cancel(path: string): void {
    this.unwritten.delete(path);
    this.errors.delete(path);
  }

  /** Returns why a file is out of date, or null if no write of its latest content has failed or hangs. */
  getError(path: string): string | null {
    return this.errors.get(path) ?? null;
  }

  /** Returns true if the file has the content that was last written behind. */
  isWritten(path: string): boolean {
    return !this.unwritten.has(path);
  }

  /** True while an operation has been in flight for longer than `HANG_MS`. */
  get isHung(): boolean {
    return this.hungCount > 0;
  }

  /**
   * Returns true if an operation on the state directory succeeds or fails within `HANG_MS`. Returns false at once
   * while an earlier one still hangs, so that a frozen filesystem costs that time only once.
   */
  async endsInTime(operation: Promise<unknown>): Promise<boolean> {
    const ended = Promise.allSettled([operation]).then(() => true);
    if (this.isHung) return false;
    if (await withTimeout(ended, HANG_MS, false)) return true;
    this.hungCount += 1;
    void ended.then(() => (this.hungCount -= 1));
    return false;
  }

  /** Waits for the writes in flight, for at most `HANG_MS`. Does not wait if one is known to hang. */
  async flush(): Promise<void> {
    if (!this.isHung) await withTimeout(Promise.all(this.queues.values()), HANG_MS);
  }

  /** Waits for each unwritten file's writes in flight, however long they take, and tries once more if they fail. */
  async drain(): Promise<void> {
    const drainFile = async (path: string): Promise<void> => {
      await this.queues.get(path);
      await this.retry(path);
    };
    await Promise.all([...this.unwritten.keys()].map(drainFile));
  }

  /** Stops writing behind, because another daemon may now own the files. */
  close(): void {
    this.isClosed = true;
    clearTimeout(this.retryTimer);
  }

  /** Tries once to write an update. Never rejects. */
  private attempt(path: string, update: Update): Promise<void> {
    const isLatest = (): boolean => this.unwritten.get(path) === update;
    return this.enqueue(path, async () => {
      // Updates pile up behind a hung write, and only the latest is needed.
      if (this.isClosed || (this.errors.has(path) && !isLatest())) return;
      const error = await update.write().then(() => null, describeError);
      // The outcome of a newer update decides about the copy and the error.
      if (this.isClosed || !isLatest()) return;
      if (error === null) this.markWritten(path, update.content);
      else {
        this.copies.keepAfterFailure(path, update.content);
        this.setError(path, error);
      }
    });
  }

  private scheduleRetry(): void {
    this.retryTimer ??= setTimeout(() => {
      this.retryTimer = undefined;
      for (const path of this.unwritten.keys()) void this.retry(path);
      if (this.unwritten.size > 0) this.scheduleRetry();
    }, RETRY_MS).unref();
  }

  /** Makes another attempt for a file, unless the file is up to date or has a write in flight. */
  private async retry(path: string): Promise<void> {
    const update = this.unwritten.get(path);
    if (update !== undefined && !this.queues.has(path)) await this.attempt(path, update);
  }

  private markWritten(path: string, content: Content): void {
    if (this.errors.has(path)) this.log.info({ path }, 'the file is up to date again');
    this.cancel(path);
    if (!this.isClosed) this.copies.keep(path, content);
  }

  private setError(path: string, why: string): void {
    assert(this.unwritten.has(path), 'a file that has an error is not being retried');
    if (this.errors.get(path) !== why)
      this.log.error({ path, why }, 'cannot write a file in the state directory; will try again');
    this.errors.set(path, why);
  }

  /** Runs `task` after the earlier writes of the file have ended. */
  private enqueue(path: string, task: () => Promise<void>): Promise<void> {
    const result = Promise.resolve(this.queues.get(path)).then(task);
    const ended = Promise.allSettled([result]).then(() => {
      if (this.queues.get(path) === ended) this.queues.delete(path);
    });
    this.queues.set(path, ended);
    return result;
  }
}

async function replaceFile(path: string, content: Content): Promise<void> {
  if (content === null) return rm(path, { force: true });
  await makeDirDurably(dirname(path));
  return writeFileAtomic(path, content);
}
