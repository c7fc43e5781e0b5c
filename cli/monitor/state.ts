/**
 * What `dmio monitor` remembers across a restart of the monitor or the host.
 *
 * - The names of the devices that the daemon should have. The daemon cannot report that it has lost
 *   its state directory, because the list of its devices is lost with that directory.
 * - The last event that the monitor has handled. The daemon starts its mirrors before the monitor
 *   runs, so the events of a boot would otherwise raise no alert.
 */
import { readFileSync } from 'node:fs';
import { rename, writeFile } from 'node:fs/promises';
import type { EventStatus } from '../../core/control/status.ts';

interface State {
  readonly names: readonly string[];
  readonly lastEvent: { readonly seq: number; readonly time: string };
}

/**
 * Parses the state file. It does not use zod, because every `dmio` command loads this module.
 * @throws Error if the text is not a state.
 */
function parseState(text: string): State {
  type Unchecked = { names?: unknown; lastEvent?: { seq?: unknown; time?: unknown } } | null;
  const { names, lastEvent } = (JSON.parse(text) as Unchecked) ?? {};
  const { seq, time } = lastEvent ?? {};
  const hasNames = Array.isArray(names) && names.every((name) => typeof name === 'string');
  if (hasNames && typeof seq === 'number' && typeof time === 'string')
    return { names, lastEvent: { seq, time } };
  throw new Error('the device names or the last event are missing or invalid');
}

/** Precedes all events. It is the last event of a monitor that has seen an empty event log. */
const NO_EVENT = { seq: 0, time: '' };

/** The state of the monitor, optionally stored in a JSON file. */
export class MonitorState {
  /** Resolves when the file has the latest state, or writing it has failed. */
  saved = Promise.resolve();
  private readonly file: string | null;
  /** Null until a monitor with this state has polled the daemon for the first time. */
  private current: State | null = null;
  /** The content of the file as last read or written. */
  private storedText = '';

  /**
   * Loads the state from `file`, or keeps it only in memory if `file` is null. Errors of the file
   * are reported on standard error and never thrown, because alerts must continue on a full disk.
   */
  constructor(file: string | null = null) {
    this.file = file;
    if (file === null) return;
    try {
      this.storedText = readFileSync(file, 'utf8');
      this.current = parseState(this.storedText);
    } catch (error) {
      if ((error as NodeJS.ErrnoException).code !== 'ENOENT') this.report('read', error);
    }
  }

  get names(): readonly string[] {
    return this.current?.names ?? [];
  }

  /**
   * Returns the events of the daemon's whole log that the monitor has not handled. A monitor that
   * runs for the first time gets none. If the log no longer has the last handled event, the times
   * are compared, because a daemon reuses the sequence numbers of events that a power failure has
   * removed from its log.
   */
  listUnseen(log: readonly EventStatus[]): readonly EventStatus[] {
    if (this.current === null) return [];
    const last = this.current.lastEvent;
    const index = log.findIndex(({ seq, time }) => seq === last.seq && time === last.time);
    return index >= 0 ? log.slice(index + 1) : log.filter(({ time }) => time > last.time);
  }

  /** Changes the state at once, and the file in the background, because its filesystem may be frozen. */
  update(names: readonly string[], lastEvent?: EventStatus): void {
    const { seq, time } = lastEvent ?? this.current?.lastEvent ?? NO_EVENT;
    this.current = { names: names.toSorted(), lastEvent: { seq, time } };
    this.saved = this.saved.then(() => this.save());
  }

  private async save(): Promise<void> {
    const text = `${JSON.stringify(this.current)}\n`;
    if (this.file === null || text === this.storedText) return;
    try {
      await writeFile(`${this.file}.tmp`, text, { flush: true });
      await rename(`${this.file}.tmp`, this.file);
      this.storedText = text;
    } catch (error) {
      this.report('write', error);
    }
  }

  private report(operation: 'read' | 'write', error: unknown): void {
    process.stderr.write(
      `cannot ${operation} the state file of the monitor: ${(error as Error).message}. ` +
        'Events that occur and devices that vanish while the monitor is stopped may raise no alert.\n',
    );
  }
}
