import type { Leg } from '../../../core/mirror/legs/leg.ts';
import type { Simulation } from '../harness/simulation.ts';
import { fail, type Checker } from './checker.ts';

export const resourcesChecker: Checker = {
  name: 'I18',
  description:
    'at idle nothing is held: no bio, no record, no claim, and no timers but of a retry, of paces, of a last look, of legs that are asked whether they are there; no leg but one that no record took',
  onIdle(sim) {
    const { mirror } = sim.daemon;
    const allowedTimers =
      (mirror.dirtyLog.isArmed ? 1 : 0) + (sim.options.legTimeoutMs > 0 ? 1 : 0);
    // Given back with the next record; on some disks no record is ever written.
    const abortedAdds = mirror.removingLegs.filter(
      ({ isAddAborted }) => isAddAborted && mirror.updateQueue.blocksWrites,
    ).length;
    const inUse: Readonly<Record<string, number>> = {
      bios: mirror.ioClient.biosInFlight,
      'requests waiting': mirror.ioClient.requestsWaiting,
      reads: mirror.reads.inUse,
      writes: mirror.writes.inUse,
      claims: mirror.rangeLock.length,
      'dirty regions': mirror.pendingWrites.regionCount,
      'pending reads': mirror.legs.reduce((sum, leg) => sum + leg.pendingReads, 0),
      'requests at legs': mirror.legs.reduce((sum, leg) => sum + leg.inFlight, 0),
      'legs on their way out':
        mirror.removingLegs.length + mirror.drainingLegs.length - abortedAdds,
      'bios at remote legs': sim.remoteSites.reduce(
        (n, site) => n + (site?.device?.inFlight ?? 0),
        0,
      ),
      transfers: sim.disks.reduce((sum, disk) => sum + disk.inFlight, 0),
      'timers but three': Math.max(
        0,
        sim.clock.timers - 3 - allowedTimers - countProbeTimers(sim) - countRenewalTimers(sim),
      ),
    };
    for (const [resource, count] of Object.entries(inUse)) {
      if (count !== 0) fail(resourcesChecker, `${count} ${resource} at idle`);
    }
  },
  onConverged(sim) {
    // Whoever has been asked a moment ago had a deadline, of its device and of the set, which may tick once more.
    const maxTimers = 3 * countProbeTimers(sim);
    const { timers } = sim.clock;
    if (timers < countProbeTimers(sim) || timers > maxTimers)
      fail(resourcesChecker, 'a timer with nothing to do');
  },
};

/** A set asks legs on other machines now and then, and those that were put out as they were slow. */
function countProbeTimers({ daemon: { mirror } }: Simulation): number {
  const isProbed = (leg: Leg): boolean => {
    return leg.device?.remote !== undefined || (!leg.isActive && mirror.slowLegs.isSlow(leg));
  };
  return mirror.legs.some(isProbed) ? 1 : 0;
}

/** Each of these legs has its connection renewed from time to time. */
function countRenewalTimers({ options, remoteSites }: Simulation): number {
  return options.remote?.renewsConnections === true ? remoteSites.length : 0;
}
