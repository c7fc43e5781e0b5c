/** Many devices are started at once: which of them wait for which. */
import { legOfDevice, lowerNameOf } from '../../../core/control/leg-name.ts';

/** More are no faster, and where descriptors are few they would take them from each other. */
const AT_ONCE = 4;

type LegsOf = (name: string) => readonly string[];

/**
 * Starts devices side by side: none waits for the disks and servers of another. Those that name the same leg start in
 * their order, and a device before the one that it is a leg of. `waitingFor` is told of one that has not started yet,
 * at first and whenever another has.
 * @throws the first error of `start`
 */
export async function startTogether(
  names: readonly string[],
  legsOf: LegsOf,
  start: (name: string) => Promise<void>,
  waitingFor: (name: string) => void = () => undefined,
): Promise<void> {
  const inOrder = inStackOrder(names, legsOf);
  const left = new Set(inOrder);
  const tell = (): void => {
    const [first] = left;
    if (first !== undefined) waitingFor(first);
  };
  tell();
  const lastOfLeg = new Map<string, Promise<void>>();
  const next = inOrder.values();
  const startNext = async (): Promise<void> => {
    for (const name of next) {
      const legs = [legOfDevice(name), ...legsOf(name)];
      const before = legs.flatMap((leg) => lastOfLeg.get(leg) ?? []);
      const started = Promise.all(before).then(() => start(name));
      for (const leg of legs) lastOfLeg.set(leg, started);
      await started;
      left.delete(name);
      tell();
    }
  };
  await Promise.all(Array.from({ length: AT_ONCE }, startNext));
}

/** Lower devices first; otherwise the order stays. A loop, which only a damaged record has, is cut. */
function inStackOrder(names: readonly string[], legsOf: LegsOf): readonly string[] {
  const placed = new Set<string>();
  const place = (name: string, above: ReadonlySet<string>): void => {
    if (placed.has(name) || above.has(name)) return;
    for (const leg of legsOf(name)) {
      const lower = lowerNameOf(leg);
      if (lower !== undefined && names.includes(lower)) place(lower, new Set([...above, name]));
    }
    placed.add(name);
  };
  for (const name of names) place(name, new Set());
  return [...placed];
}
