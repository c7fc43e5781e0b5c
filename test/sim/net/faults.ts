/*
 * Injects faults into the remote legs of a simulated mirror, which are disks behind simulated NBD
 * servers. The fault atlas (faults/atlas.ts) is the policy that decides which legs may be
 * disturbed, so that a good copy of the data remains.
 */

import type { Prng } from '../../support/util/prng.ts';
import { validateLegDevice, reAddLeg } from '../../../core/mirror/legs/membership.ts';
import type { FaultAtlas } from '../faults/atlas.ts';
import { at } from '../util/at.ts';
import type { Simulation } from '../harness/simulation.ts';
import { isAnchorOutOfSync } from '../checkers/i10-last-copy.ts';

/** Injects network and server faults, and re-adds remote legs that have been ejected. */
export class NetworkFaults {
  private readonly sim: Simulation;
  private readonly atlas: FaultAtlas;
  private readonly prng: Prng;

  constructor(sim: Simulation, atlas: FaultAtlas, prng: Prng) {
    this.sim = sim;
    this.atlas = atlas;
    this.prng = prng;
  }

  /**
   * Picks a random remote leg that the atlas allows to be disturbed, and does one of three things:
   * re-adds the leg if it was ejected, replaces its working connections with new ones, or injects a
   * network or server fault. Does nothing if there is no such leg.
   */
  injectFault(): void {
    const { sim, atlas, prng } = this;
    const candidates = sim.remoteSites.flatMap((site, i) =>
      site !== null && atlas.isExpendable(i) ? [i] : [],
    );
    if (candidates.length === 0) return;
    const leg = prng.pick(candidates);
    if (!sim.daemon.isSuspended && prng.ratio(1, 2) && this.reopen(leg)) return;
    const disk = at(sim.disks, leg);
    const site = sim.remoteSites[leg];
    if (sim.options.remote?.renewsConnections === true && prng.ratio(1, 2)) {
      sim.log(() => `net: ${disk.name} renews its connections`);
      site?.renew();
      return;
    }
    if (sim.options.remote?.relay !== undefined && prng.ratio(2, 3)) {
      const other = prng.pick(sim.remoteSites.filter((each) => each !== null));
      const attack = site?.injectRelayFault(prng, other.server);
      disk.lastFaultStep = sim.step;
      sim.log(() => `net: ${disk.name} ${attack}`);
      return;
    }
    // Let a server lose data only in `anchor` mode, where a fault-free leg (the anchor) has another
    // copy.
    const mayLoseData = sim.options.atlas === 'anchor' && !isAnchorOutOfSync(sim);
    const description = site?.injectFault(prng, mayLoseData) ?? 'nothing';
    if (description !== 'nothing') disk.lastFaultStep = sim.step;
    sim.log(() => `net: ${disk.name} ${description}`);
  }

  /**
   * Starts re-adding a leg as the daemon's automatic re-add does, and returns whether it did. The
   * result of the re-add is ignored.
   *
   * The leg must be neither in-sync, resyncing nor being removed. It must be durably recorded as
   * not in sync, have no I/O in flight, and be compatible with the mirror. Its server must be up,
   * and requests on its old connections must be unable to take effect.
   */
  private reopen(disk: number): boolean {
    const { sim } = this;
    const { mirror, loop } = sim.daemon;
    const site = sim.remoteSites[disk] ?? null;
    const leg = mirror.legs.find(({ name }) => name === at(sim.disks, disk).name);
    if (site === null || leg === undefined || leg.isActive || leg.isRemoving) return false;
    const isRecordedInactive = sim.durable
      .getRecordedLegs()
      .some((recorded) => recorded.path === leg.name && recorded.state !== 'in-sync');
    const isIdle = leg.inFlight === 0 && (site.device?.inFlight ?? 0) === 0;
    if (!isRecordedInactive || !isIdle || !site.canReopen) return false;
    // Do not re-add a device that the mirror would reject. For example, a leg that was missing at
    // startup may have a larger block size than the mirror now uses.
    if (validateLegDevice(mirror, at(sim.disks, disk)) !== null) return false;
    sim.log(() => `net: ${leg.name} is re-added, ${leg.outOfSync.count} regions out of sync`);
    const { superblockStore } = sim.daemon;
    const metadata = sim.native.readMetadata(disk);
    const isUnchanged =
      site.inheritedFingerprints.length > 0 &&
      superblockStore.findFullResyncReason(leg, metadata) === null;
    if (isUnchanged) superblockStore.adoptSuperblock(leg, metadata);
    if (leg.device !== null) leg.detachDevice();
    sim.present = sim.present.map((isPresent, i) => isPresent || i === disk);
    sim.attached.add(leg.name);
    reAddLeg(mirror, leg, site.open(loop), isUnchanged, () => undefined);
    return true;
  }
}
