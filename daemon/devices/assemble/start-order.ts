/**
 * Starts many devices concurrently while respecting their dependencies. A device depends on each
 * lower device that it uses as a leg (backing store) under the name `dm:NAME`.
 */
import { toStackedLegName, parseStackedDeviceName } from '../../../core/control/leg-name.ts';

/**
 * Starting more devices than this at once is no faster, and the starts would compete for memory and
 * file descriptors.
 */
const CONCURRENT_STARTS = 4;
/** If no start has finished for this long, those in progress are assumed to be waiting for a leg. */
const STALL_MS = 500;

type GetLegs = (name: string) => readonly string[];

/**
 * Calls `start` for each device, so that a slow disk or server does not delay the other devices.
 * Devices that share a leg start one after another in the given order, and a lower device starts
 * before its upper device. `start` must not reject.
 */
export async function startConcurrently(
  names: readonly string[],
  getLegs: GetLegs,
  start: (name: string) => Promise<void>,
): Promise<void> {
  const queue = new StartQueue();
  const lastStartByLeg = new Map<string, Promise<void>>();
  const starts = sortByStacking(names, getLegs).map((name) => {
    const legs = [toStackedLegName(name), ...getLegs(name)];
    const dependencies = legs.flatMap((leg) => lastStartByLeg.get(leg) ?? []);
    const started = Promise.all(dependencies).then(() => queue.run(() => start(name)));
    for (const leg of legs) lastStartByLeg.set(leg, started);
    return started;
  });
  await Promise.all(starts);
}

/**
 * Limits the number of starts that are making progress. After each stall, the starts in progress no
 * longer count, and the limit doubles. Even 500 mirrors whose server is silent therefore delay the
 * next device by only six stalls. Each finished start lowers the limit again.
 */
class StartQueue {
  private readonly waiting: (() => void)[] = [];
  private readonly counted = new Set<() => void>();
  private limit = CONCURRENT_STARTS;
  private stallTimer: NodeJS.Timeout | undefined;

  async run(start: () => Promise<void>): Promise<void> {
    let admit = (): void => undefined;
    await new Promise<void>((resolve) => {
      admit = resolve;
      this.waiting.push(admit);
      this.admitNext();
    });
    await start();
    this.counted.delete(admit);
    this.limit = Math.max(CONCURRENT_STARTS, this.limit - 1);
    this.admitNext();
  }

  private admitNext(): void {
    for (const admit of this.waiting.splice(0, Math.max(0, this.limit - this.counted.size))) {
      this.counted.add(admit);
      admit();
    }
    clearTimeout(this.stallTimer);
    if (this.waiting.length === 0) return;
    this.stallTimer = setTimeout(() => {
      this.counted.clear();
      this.limit *= 2;
      this.admitNext();
    }, STALL_MS);
  }
}

/**
 * Sorts lower devices before their upper devices, and otherwise keeps the order. A cycle, which
 * only a damaged device record can cause, is broken.
 */
export function sortByStacking(names: readonly string[], getLegs: GetLegs): readonly string[] {
  const sorted = new Set<string>();
  const visit = (name: string, ancestors: ReadonlySet<string>): void => {
    if (sorted.has(name) || ancestors.has(name)) return;
    for (const leg of getLegs(name)) {
      const lower = parseStackedDeviceName(leg);
      if (lower !== undefined && names.includes(lower)) visit(lower, new Set([...ancestors, name]));
    }
    sorted.add(name);
  };
  for (const name of names) visit(name, new Set());
  return [...sorted];
}
