/**
 * The names of the devices that `dmio monitor` expects the daemon to have.
 *
 * The daemon cannot report that it has lost its state directory, because the list of its devices is
 * lost with that directory. The monitor therefore keeps its own list, in a file of its own, so that
 * the list also survives a restart of the monitor or the host.
 */
import { readFileSync, renameSync, writeFileSync } from 'node:fs';

/** A set of device names, optionally stored in a file with one name per line. */
export class KnownDevices {
  private readonly file: string | null;
  private current: readonly string[] = [];
  /** The content of the file as last read or written. */
  private storedText = '';

  /**
   * Loads the names from `file`, or keeps them only in memory if `file` is null. Errors of the file
   * are reported on standard error and never thrown, because alerts must continue on a full disk.
   */
  constructor(file: string | null = null) {
    this.file = file;
    if (file === null) return;
    try {
      this.storedText = readFileSync(file, 'utf8');
      this.current = this.storedText.split('\n').filter((name) => name !== '');
    } catch (error) {
      if ((error as NodeJS.ErrnoException).code !== 'ENOENT') this.report('read', error);
    }
  }

  get names(): readonly string[] {
    return this.current;
  }

  /** Replaces the names, and atomically rewrites the file if its content differs. */
  update(names: readonly string[]): void {
    this.current = names.toSorted();
    const text = this.current.map((name) => `${name}\n`).join('');
    if (this.file === null || text === this.storedText) return;
    try {
      writeFileSync(`${this.file}.tmp`, text, { flush: true });
      renameSync(`${this.file}.tmp`, this.file);
      this.storedText = text;
    } catch (error) {
      this.report('write', error);
    }
  }

  private report(operation: 'read' | 'write', error: unknown): void {
    process.stderr.write(
      `cannot ${operation} the list of known devices: ${(error as Error).message}. ` +
        'A device that vanishes while the monitor is stopped may raise no alert.\n',
    );
  }
}
