/**
 * Starts many devices concurrently while respecting their dependencies. A device depends on each
 * lower device that it uses as a leg (backing store) under the name `dm:NAME`.
 */
import { toStackedLegName, parseStackedDeviceName } from '../../../core/control/leg-name.ts';
import { DeviceQueue } from '../device-queue.ts';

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
  const queue = new DeviceQueue();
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
