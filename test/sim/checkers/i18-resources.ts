/*
 * Simulator checker for invariant I18: an idle mirror, which has no I/O in flight, holds no bios,
 * request objects, range locks or removed legs, and has no timers without a purpose.
 *
 * An idle mirror may have three general timers, for retries and rate limits. It may also have one
 * each for clearing dirty bits, for detecting leg timeouts and for leg probes, which are periodic
 * tests of whether a leg responds. In runs that periodically replace the connections of remote
 * legs, each leg may have one more, and checksums add two for their writeback and scan. After all
 * repairs have finished, only the timers of leg probes may remain.
 */

import type { Simulation } from '../harness/simulation.ts';
import { fail, type Checker } from './checker.ts';

export const resourcesChecker: Checker = {
  name: 'I18',
  description:
    'an idle mirror holds no bios, requests, range locks, removed legs or needless timers',
  onIdle(sim) {
    const { mirror } = sim.daemon;
    const allowedTimers =
      (mirror.dirtyLog.isArmed ? 1 : 0) +
      (mirror.dirtyLog.syncMarker.isArmed ? 1 : 0) +
      (mirror.zeroing.isRecorded ? 1 : 0) +
      (sim.options.legTimeoutMs > 0 ? 1 : 0) +
      (mirror.checksums === null ? 0 : 2);
    // While superblock updates are failing, do not count a leg whose addition was aborted as a
    // leak. Only a successful update releases that leg, and with failing disks no update may ever
    // succeed.
    const abortedAdds = mirror.removingLegs.filter(
      (leg) => leg.membership.phase === 'add-aborted' && mirror.updateQueue.blocksWrites,
    ).length;
    const inUse: Readonly<Record<string, number>> = {
      bios: mirror.ioClient.biosInFlight,
      'requests waiting': mirror.ioClient.requestsWaiting,
      reads: mirror.reads.inUse,
      writes: mirror.writes.inUse,
      'range locks': mirror.rangeLock.length,
      'dirty regions': mirror.pendingWrites.regionCount,
      'pending reads': mirror.legs.reduce((sum, leg) => sum + leg.latency.pendingReads, 0),
      'requests at legs': mirror.legs.reduce((sum, leg) => sum + leg.inFlight, 0),
      'legs being removed': mirror.removingLegs.length + mirror.drainingLegs.length - abortedAdds,
      'bios at remote legs': sim.remoteSites.reduce(
        (n, site) => n + (site?.device?.inFlight ?? 0),
        0,
      ),
      transfers: sim.disks.reduce((sum, disk) => sum + disk.inFlight, 0),
      'excess timers': Math.max(
        0,
        sim.clock.timers - 3 - allowedTimers - countProbeTimers(sim) - countRenewalTimers(sim),
      ),
    };
    for (const [resource, count] of Object.entries(inUse)) {
      if (count !== 0) fail(resourcesChecker, `${count} ${resource} at idle`);
    }
  },
  onConverged(sim) {
    // If the mirror probes its legs, allow up to three timers: the periodic probe timer, and two
    // that watch for the timeout of a recent probe (one in the leg's NBD client and one in the
    // mirror).
    const maxTimers = 3 * countProbeTimers(sim);
    const { timers } = sim.clock;
    if (timers < countProbeTimers(sim) || timers > maxTimers)
      fail(
        resourcesChecker,
        `${timers} timers after convergence, expected ${countProbeTimers(sim)} to ${maxTimers}`,
      );
  },
};

/**
 * Returns 1 if the mirror needs its probe timer, and 0 otherwise. The mirror periodically probes
 * remote legs.
 */
function countProbeTimers({ daemon: { mirror } }: Simulation): number {
  return mirror.legs.some((leg) => leg.device?.remote !== undefined) ? 1 : 0;
}

/** Returns the number of timers that periodically replace the connections of remote legs. */
function countRenewalTimers({ options, remoteSites }: Simulation): number {
  return options.remote?.renewsConnections === true ? remoteSites.length : 0;
}
