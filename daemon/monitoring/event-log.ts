/** What has happened to devices lately: a bounded history, for `dmio events`, that outlives the daemon. */
import { readFileSync } from 'node:fs';
import { appendFile, writeFile } from 'node:fs/promises';
import type { EventsReport, EventStatus } from '../../core/control/status.ts';

/**
 * Events remembered; where there are more, the older half of the device with the most goes: it hides no other's. Who
 * follows more slowly than they come is told how many he has missed.
 */
const MAX_EVENTS = 2000;

/** Then the file is written anew. */
const MAX_FILE_LINES = 2 * MAX_EVENTS;

type NewEvent = Omit<EventStatus, 'seq' | 'time'>;

export class EventLog {
  private events: EventStatus[] = [];
  private count = 0;
  /** By device: how many are forgotten, and the number of the last. */
  private readonly evictedByDevice = new Map<
    string,
    { readonly count: number; readonly lastSeq: number }
  >();
  private readonly onEvent: (event: EventStatus) => void;
  private readonly file: string | null;
  private linesInFile: number;
  private pendingWrite: Promise<void> = Promise.resolve();

  /** `told` hears of each as it comes; `file`: where they are kept, a line of JSON each. */
  constructor(onEvent: (event: EventStatus) => void = () => undefined, file: string | null = null) {
    this.onEvent = onEvent;
    this.file = file;
    this.events = file === null ? [] : readEventFile(file);
    this.count = this.events.at(-1)?.seq ?? 0;
    // Whatever else is in the file goes with the next event.
    this.linesInFile = MAX_FILE_LINES;
  }

  add(event: NewEvent): void {
    this.count += 1;
    const added = { seq: this.count, time: new Date().toISOString(), ...event };
    this.events.push(added);
    this.onEvent(added);
    if (this.events.length > MAX_EVENTS) this.evictOldest();
    if (this.file !== null) this.persist(this.file, added);
  }

  /** Nothing depends on it: where there is no room, the next ones may find some. */
  private persist(file: string, added: EventStatus): void {
    const needsRewrite = this.linesInFile >= MAX_FILE_LINES;
    this.linesInFile = needsRewrite ? this.events.length : this.linesInFile + 1;
    const text = (needsRewrite ? this.events : [added]).map(
      (event) => `${JSON.stringify(event)}\n`,
    );
    const write = needsRewrite ? writeFile : appendFile;
    this.pendingWrite = this.pendingWrite
      .then(() => write(file, text.join(''), { mode: 0o600 }))
      .catch(() => undefined);
  }

  /** Fulfilled when all events are in the file. */
  flush(): Promise<void> {
    return this.pendingWrite;
  }

  private evictOldest(): void {
    const counts = new Map<string, number>();
    for (const { device } of this.events) counts.set(device, (counts.get(device) ?? 0) + 1);
    const [[busiestDevice, eventCount] = ['', 0]] = [...counts].sort(([, a], [, b]) => b - a);
    const evicted = this.events
      .filter(({ device }) => device === busiestDevice)
      .slice(0, Math.ceil(eventCount / 2));
    const lastSeq = evicted.at(-1)?.seq ?? 0;
    this.events = this.events.filter(
      ({ device, seq }) => device !== busiestDevice || seq > lastSeq,
    );
    const count = (this.evictedByDevice.get(busiestDevice)?.count ?? 0) + evicted.length;
    this.evictedByDevice.set(busiestDevice, { count, lastSeq });
  }

  get lastSeq(): number {
    return this.count;
  }

  /** Something is remembered of a device of that name, there or not. */
  hasEventsFor(name: string): boolean {
    return this.events.some(({ device }) => device === name);
  }

  /** Events behind number `after`, of one device if it is named. */
  listSince(after: number, name: string | undefined): Omit<EventsReport, 'isGone'> {
    // A number from the future is one of an earlier daemon: it has seen nothing of this one.
    const from = after > this.count ? 0 : after;
    const matchesDevice = (device: string): boolean => name === undefined || device === name;
    const events = this.events.filter(({ seq, device }) => seq > from && matchesDevice(device));
    const missed = [...this.evictedByDevice].filter(
      ([device, { lastSeq }]) => matchesDevice(device) && lastSeq > from,
    );
    const evictedByDevice = missed.reduce((sum, [, { count }]) => sum + count, 0);
    // Of some he may have been told before they were forgotten.
    const lost = Math.min(evictedByDevice, this.count - from - events.length);
    return { events, lastSeq: this.count, lost };
  }
}

/** Event kinds in files written by older versions, and their current names. */
const RENAMED_KINDS: ReadonlyMap<string, string> = new Map([
  ['leg-rot', 'leg-corruption'],
  ['leg-fast-again', 'leg-latency-recovered'],
  ['device-held', 'device-io-suspended'],
  ['device-released', 'device-io-resumed'],
  ['resync-ended', 'resync-finished'],
  ['scrub-ended', 'scrub-finished'],
]);

/** Without lines that a crash has cut off. */
function readEventFile(file: string): EventStatus[] {
  let text = '';
  try {
    text = readFileSync(file, 'utf8');
  } catch {
    // There was no daemon before, or its events are lost: that is no reason not to start.
  }
  const events = text.split('\n').flatMap((line) => {
    try {
      const event = JSON.parse(line) as Omit<EventStatus, 'details'>;
      return [{ details: {}, ...event, kind: RENAMED_KINDS.get(event.kind) ?? event.kind }];
    } catch {
      return [];
    }
  });
  return events.slice(-MAX_EVENTS);
}
