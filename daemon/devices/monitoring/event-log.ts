/**
 * Keeps a bounded history of device events, such as the failure of a mirror leg, for `dmio events`.
 * Each event has an increasing sequence number (`seq`). The history can also be written to a file,
 * so that it survives a restart.
 *
 * Failures and routine events each have a limit of their own, so that neither displaces the other. Above
 * a limit, the most frequent kind of event of one device loses its older half. Hourly snapshots thus
 * displace only the snapshots of that device, and not the re-add of a leg or the history of other devices.
 */
import { appendFile } from 'node:fs/promises';
import * as z from 'zod';
import { escapeControlChars } from '../../../core/base/control-chars.ts';
import {
  fallBackOn,
  isSystemError,
  isOperationalError,
} from '../../../core/base/expected-errors.ts';
import { findEventType } from '../../../core/control/events.ts';
import { parseJson } from '../../../core/control/reply.ts';
import type { EventsReport, EventStatus } from '../../../core/control/status.ts';
import { SerialQueue } from '../../host/os/timing.ts';
import { StateCache } from '../../state/cache.ts';

/** The maximum number of failures in memory, and likewise of routine events. */
const MAX_EVENTS = 2000;

/** When the file reaches this length, it is rewritten from the events in memory. */
const MAX_FILE_LINES = 3 * MAX_EVENTS;

type NewEvent = Omit<EventStatus, 'seq' | 'time'>;
type Category = 'failure' | 'routine';

/** The event history of all devices, optionally backed by a file. */
export class EventLog {
  private events: EventStatus[] = [];
  private readonly counts = { failure: 0, routine: 0 };
  /** The sequence number of the latest event, or 0 if there has been none. */
  private count = 0;
  private readonly evictedByDevice = new Map<
    string,
    { readonly count: number; readonly lastSeq: number }
  >();
  private readonly file: string;
  private readonly cache: StateCache;
  private linesInFile: number;
  /** The latest event that a replacement of the file has included. */
  private lastWrittenSeq = 0;
  private readonly writes = new SerialQueue();

  /**
   * Loads the stored events, if any.
   * @param file the file that stores the events as JSON lines
   */
  constructor(file: string, cache = new StateCache()) {
    this.file = file;
    this.cache = cache;
    for (const event of readEventFile(file, cache)) this.keep(event);
    this.evictedByDevice.clear();
    this.count = this.events.at(-1)?.seq ?? 0;
    // Make the next event rewrite the file, which discards damaged and surplus lines.
    this.linesInFile = MAX_FILE_LINES;
  }

  add(event: NewEvent): void {
    this.count += 1;
    const added = { seq: this.count, time: new Date().toISOString(), ...event };
    this.keep(added);
    this.persist(added);
  }

  private keep(event: EventStatus): void {
    const category = categorize(event);
    this.events.push(event);
    this.counts[category] += 1;
    if (this.counts[category] > MAX_EVENTS) this.evictMostFrequent(category);
  }

  /**
   * Queues a write that appends the event to the file. For the first event after startup or after a
   * failed write, and whenever the file has reached `MAX_FILE_LINES`, the write instead replaces the
   * file with all events in memory. The cache repeats a failed replacement.
   */
  private persist(added: EventStatus): void {
    const write = async (): Promise<void> => {
      if (added.seq <= this.lastWrittenSeq) return;
      if (this.linesInFile < MAX_FILE_LINES) {
        this.linesInFile += 1;
        const appended = appendFile(this.file, formatLines([added]), { mode: 0o600 });
        if (await appended.then(() => true, fallBackOn(isSystemError, false))) return;
      }
      const lines = this.events.length;
      this.lastWrittenSeq = this.count;
      await this.cache.writeBehind(this.file, formatLines(this.events));
      this.linesInFile = this.cache.isWritten(this.file) ? lines : MAX_FILE_LINES;
    };
    void this.writes.run(write);
  }

  /** Resolves when all queued writes have completed. Does not call fsync. */
  flush(): Promise<void> {
    return this.writes.drain();
  }

  private evictMostFrequent(category: Category): void {
    const groups = Map.groupBy(
      this.events.filter((event) => categorize(event) === category),
      ({ device, kind }) => `${kind} ${device}`,
    );
    const largest = groups.values().reduce((a, b) => (b.length > a.length ? b : a));
    const evicted = new Set(largest.slice(0, Math.ceil(largest.length / 2)));
    this.events = this.events.filter((event) => !evicted.has(event));
    this.counts[category] -= evicted.size;
    for (const { device, seq } of evicted) {
      const { count = 0, lastSeq = 0 } = this.evictedByDevice.get(device) ?? {};
      this.evictedByDevice.set(device, { count: count + 1, lastSeq: Math.max(lastSeq, seq) });
    }
  }

  hasEventsFor(name: string): boolean {
    return this.events.some(({ device }) => device === name);
  }

  /**
   * Returns the events with a sequence number above `after`, for the device `name` or for all
   * devices. If `after` is above the latest sequence number, returns the events from the beginning.
   * `lost` is an upper bound on the number of matching events that this log has evicted since it
   * was created.
   */
  listSince(after: number, name: string | undefined): Omit<EventsReport, 'isGone'> {
    // If `after` is above the latest sequence number, start from the first event. Such a number
    // comes from an earlier daemon whose history was lost, so the reader has seen none of the
    // current events.
    const from = after > this.count ? 0 : after;
    const matchesDevice = (device: string): boolean => name === undefined || device === name;
    const events = this.events.filter(({ seq, device }) => seq > from && matchesDevice(device));
    const missed = [...this.evictedByDevice].filter(
      ([device, { lastSeq }]) => matchesDevice(device) && lastSeq > from,
    );
    const evictedByDevice = missed.reduce((sum, [, { count }]) => sum + count, 0);
    // The reader may have received some events before their eviction, so `lost` is capped at the
    // number of events after `from` that are not being returned.
    const lost = Math.min(evictedByDevice, this.count - from - events.length);
    return { events, lastSeq: this.count, lost };
  }
}

/** A scrub or resync ends with the same kind of event whatever it has found, so its details decide. */
function categorize({ kind, details }: EventStatus): Category {
  const { outcome, mismatchedSectors, unreadableSectors, skippedRegions } = details;
  const hasFinding = [mismatchedSectors, unreadableSectors, skippedRegions].some(Boolean);
  const isRoutine = findEventType(kind)?.level === 'info' && outcome !== 'failed' && !hasFinding;
  return isRoutine ? 'routine' : 'failure';
}

function formatLines(events: readonly EventStatus[]): Buffer {
  return Buffer.from(events.map((event) => `${JSON.stringify(event)}\n`).join(''));
}

const storedText = z.string().transform(escapeControlChars);

/** One line of the file. The limit on `seq` leaves room for the numbers of later events. */
const storedEvent = z.object({
  seq: z
    .int()
    .min(1)
    .max(2 ** 52),
  time: storedText,
  device: storedText,
  eventNr: z.number(),
  kind: storedText,
  leg: storedText.nullable(),
  message: storedText,
  details: z.record(z.string(), z.unknown()),
});

/**
 * Returns the last `MAX_FILE_LINES` events in the file. Skips lines that are not valid events, such as a
 * line truncated by a crash. Returns an empty list if the file cannot be read.
 */
function readEventFile(file: string, cache: StateCache): EventStatus[] {
  let text = '';
  try {
    text = cache.load(file).toString();
  } catch (error) {
    // An unreadable file must not prevent the daemon from starting.
    if (!isOperationalError(error)) throw error;
  }
  const events = text
    .split('\n')
    .flatMap((line) => storedEvent.safeParse(parseJson(line)).data ?? []);
  return events.slice(-MAX_FILE_LINES);
}
