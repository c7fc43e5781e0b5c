/**
 * Starts many devices concurrently while respecting their dependencies. A device depends on each
 * lower device that it uses as a leg (backing store) under the name `dm:NAME`.
 */
import { toStackedLegName, parseStackedDeviceName } from '../../../core/control/leg-name.ts';

/**
 * Starting more devices than this at once is no faster, and the starts would compete for file
 * descriptors when those are scarce.
 */
const MAX_CONCURRENT_STARTS = 4;

type GetLegs = (name: string) => readonly string[];

/**
 * Calls `start` for each device, up to MAX_CONCURRENT_STARTS at a time, so that one slow disk or
 * server does not delay the other devices. Devices that share a leg start one after another in the
 * given order, and a lower device starts before its upper device.
 * @param onWaiting called with the first device that has not finished starting, initially and after
 *   each completed start
 * @throws the first error of `start`. Other starts are not canceled.
 */
export async function startConcurrently(
  names: readonly string[],
  getLegs: GetLegs,
  start: (name: string) => Promise<void>,
  onWaiting: (name: string) => void = () => undefined,
): Promise<void> {
  const ordered = sortByStacking(names, getLegs);
  const pending = new Set(ordered);
  const reportWaiting = (): void => {
    const [first] = pending;
    if (first !== undefined) onWaiting(first);
  };
  reportWaiting();
  const lastStartByLeg = new Map<string, Promise<void>>();
  const next = ordered.values();
  const startNext = async (): Promise<void> => {
    for (const name of next) {
      const legs = [toStackedLegName(name), ...getLegs(name)];
      const dependencies = legs.flatMap((leg) => lastStartByLeg.get(leg) ?? []);
      const started = Promise.all(dependencies).then(() => start(name));
      for (const leg of legs) lastStartByLeg.set(leg, started);
      await started;
      pending.delete(name);
      reportWaiting();
    }
  };
  await Promise.all(Array.from({ length: MAX_CONCURRENT_STARTS }, startNext));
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
