import type { Leg } from '../../../core/mirror/legs/leg.ts';
import type { World } from '../harness/simulation.ts';
import { fail, type Checker } from './checker.ts';

export const resources: Checker = {
  name: 'I18',
  sentence:
    'at idle nothing is held: no bio, no record, no claim, and no timers but of a retry, of paces, of a last look, of legs that are asked whether they are there; no leg but one that no record took',
  idle(world) {
    const { set } = world.daemon;
    const spare = (set.dirtyLog.isArmed ? 1 : 0) + (world.options.legTimeoutMs > 0 ? 1 : 0);
    // Given back with the next record; on some disks no record is ever written.
    const refused = set.leaving.filter(({ isRefused }) => isRefused && set.commits.isBehind).length;
    const held: Readonly<Record<string, number>> = {
      bios: set.client.biosInFlight,
      'requests waiting': set.client.requestsWaiting,
      reads: set.reads.inUse,
      writes: set.writes.inUse,
      claims: set.lock.length,
      'dirty regions': set.pending.dirty,
      'pending reads': set.legs.reduce((sum, leg) => sum + leg.pendingReads, 0),
      'requests at legs': set.legs.reduce((sum, leg) => sum + leg.inFlight, 0),
      'legs on their way out': set.leaving.length + set.departing.length - refused,
      'bios at remote legs': world.sites.reduce((n, site) => n + (site?.device?.inFlight ?? 0), 0),
      transfers: world.disks.reduce((sum, disk) => sum + disk.inFlight, 0),
      'timers but three': Math.max(
        0,
        world.clock.timers - 3 - spare - asking(world) - renewing(world),
      ),
    };
    for (const [what, count] of Object.entries(held)) {
      if (count !== 0) fail(resources, `${count} ${what} at idle`);
    }
  },
  converged(world) {
    // Whoever has been asked a moment ago had a deadline, of its device and of the set, which may tick once more.
    const most = 3 * asking(world);
    const { timers } = world.clock;
    if (timers < asking(world) || timers > most) fail(resources, 'a timer with nothing to do');
  },
};

/** A set asks legs on other machines now and then, and those that were put out as they were slow. */
function asking({ daemon: { set } }: World): number {
  const isAsked = (leg: Leg): boolean => {
    return leg.device?.distant !== undefined || (!leg.isActive && set.slowLegs.isSlow(leg));
  };
  return set.legs.some(isAsked) ? 1 : 0;
}

/** Each of these legs has its connection renewed from time to time. */
function renewing({ options, sites }: World): number {
  return options.remote?.renewals === true ? sites.length : 0;
}
