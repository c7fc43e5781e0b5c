/** What has happened to devices lately: a bounded history, for `dmio events`, that outlives the daemon. */
import { readFileSync } from 'node:fs';
import { appendFile, writeFile } from 'node:fs/promises';
import type { EventsReport, EventStatus } from '../../core/control/status.ts';

/**
 * Events remembered; where there are more, the older half of the device with the most goes: it hides no other's. Who
 * follows more slowly than they come is told how many he has missed.
 */
const KEPT = 2000;

/** Then the file is written anew. */
const MOST_LINES = 2 * KEPT;

type NewEvent = Omit<EventStatus, 'seq' | 'time'>;

export class EventLog {
  private events: EventStatus[] = [];
  private count = 0;
  /** By device: how many are forgotten, and the number of the last. */
  private readonly forgotten = new Map<
    string,
    { readonly count: number; readonly lastSeq: number }
  >();
  private readonly told: (event: EventStatus) => void;
  private readonly file: string | null;
  private linesInFile: number;
  private written: Promise<void> = Promise.resolve();

  /** `told` hears of each as it comes; `file`: where they are kept, a line of JSON each. */
  constructor(told: (event: EventStatus) => void = () => undefined, file: string | null = null) {
    this.told = told;
    this.file = file;
    this.events = file === null ? [] : eventsIn(file);
    this.count = this.events.at(-1)?.seq ?? 0;
    // Whatever else is in the file goes with the next event.
    this.linesInFile = MOST_LINES;
  }

  add(event: NewEvent): void {
    this.count += 1;
    const added = { seq: this.count, time: new Date().toISOString(), ...event };
    this.events.push(added);
    this.told(added);
    if (this.events.length > KEPT) this.forget();
    if (this.file !== null) this.keep(this.file, added);
  }

  /** Nothing depends on it: where there is no room, the next ones may find some. */
  private keep(file: string, added: EventStatus): void {
    const isFull = this.linesInFile >= MOST_LINES;
    this.linesInFile = isFull ? this.events.length : this.linesInFile + 1;
    const text = (isFull ? this.events : [added]).map((event) => `${JSON.stringify(event)}\n`);
    const write = isFull ? writeFile : appendFile;
    this.written = this.written
      .then(() => write(file, text.join(''), { mode: 0o600 }))
      .catch(() => undefined);
  }

  /** Fulfilled when all events are in the file. */
  settled(): Promise<void> {
    return this.written;
  }

  private forget(): void {
    const counts = new Map<string, number>();
    for (const { device } of this.events) counts.set(device, (counts.get(device) ?? 0) + 1);
    const [[most, all] = ['', 0]] = [...counts].sort(([, a], [, b]) => b - a);
    const old = this.events.filter(({ device }) => device === most).slice(0, Math.ceil(all / 2));
    const lastSeq = old.at(-1)?.seq ?? 0;
    this.events = this.events.filter(({ device, seq }) => device !== most || seq > lastSeq);
    const count = (this.forgotten.get(most)?.count ?? 0) + old.length;
    this.forgotten.set(most, { count, lastSeq });
  }

  get lastSeq(): number {
    return this.count;
  }

  /** Something is remembered of a device of that name, there or not. */
  isOf(name: string): boolean {
    return this.events.some(({ device }) => device === name);
  }

  /** Events behind number `after`, of one device if it is named. */
  since(after: number, name: string | undefined): Omit<EventsReport, 'isGone'> {
    // A number from the future is one of an earlier daemon: it has seen nothing of this one.
    const from = after > this.count ? 0 : after;
    const isMeant = (device: string): boolean => name === undefined || device === name;
    const events = this.events.filter(({ seq, device }) => seq > from && isMeant(device));
    const missed = [...this.forgotten].filter(
      ([device, { lastSeq }]) => isMeant(device) && lastSeq > from,
    );
    const forgotten = missed.reduce((sum, [, { count }]) => sum + count, 0);
    // Of some he may have been told before they were forgotten.
    const lost = Math.min(forgotten, this.count - from - events.length);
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
function eventsIn(file: string): EventStatus[] {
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
  return events.slice(-KEPT);
}
