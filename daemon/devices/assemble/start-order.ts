/** Many devices are started at once: which of them wait for which. */
import { toStackedLegName, parseStackedDeviceName } from '../../../core/control/leg-name.ts';

/** More are no faster, and where descriptors are few they would take them from each other. */
const MAX_CONCURRENT_STARTS = 4;

type GetLegs = (name: string) => readonly string[];

/**
 * Starts devices side by side: none waits for the disks and servers of another. Those that name the same leg start in
 * their order, and a device before the one that it is a leg of. `waitingFor` is told of one that has not started yet,
 * at first and whenever another has.
 * @throws the first error of `start`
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

/** Lower devices first; otherwise the order stays. A loop, which only a damaged record has, is cut. */
function sortByStacking(names: readonly string[], getLegs: GetLegs): readonly string[] {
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
