/*
 * Simulates a device-mapper table reload: the suspended daemon replaces its mirror with a new one
 * on the same legs. The steps are to freeze the old mirror (stop its superblock updates), assemble
 * the new mirror, and swap the tables.
 *
 * A superblock update is one write of the leg states. With native metadata, it goes to the
 * superblocks on the legs. Otherwise it goes to a separate state file, which a reload replaces by
 * renaming a new file over it. To "assemble" is to build a mirror from that metadata, and to "thaw"
 * is to undo a freeze.
 */

import { ERRNO } from '../../../core/base/errno.ts';
import type { SuperblockUpdate } from '../../../core/mirror/superblock/update.ts';
import { at } from '../util/at.ts';
import { trustsStaleLeg, observeCommits, withDirtyLog, withRemoteDevices } from './startup.ts';
import { getDiskIndex } from '../util/disk-index.ts';
import { SimFailure } from './failure.ts';
import { adoptMirrorSize, growFrozenMirror } from './grow.ts';
import {
  listInSyncDisks,
  type NativeStartResult,
  type NativeLegs,
} from '../devices/native-legs.ts';
import type { Simulation } from './simulation.ts';

/**
 * Reloads the table of the suspended daemon. In-sync legs stay in sync, and stale legs whose disks
 * are present may start to resync.
 *
 * `done` receives 0, or an errno if the old mirror stays in place. Clients keep submitting requests
 * during the reload. If the daemon crashes at any step, `done` is never called.
 */
export function reload(sim: Simulation, done: (errno: number) => void): void {
  const { daemon, stateFile, native } = sim;
  if (native !== null) {
    reloadNative(sim, native, done);
    return;
  }
  freeze(sim, done, (frozen) => {
    const legs = frozen.legs.map((leg) => {
      const disk = getDiskIndex(leg.path);
      const isPresent = sim.present[disk] === true && !at(sim.disks, disk).isTruncated;
      const needsResync = leg.state !== 'in-sync' && isPresent;
      return needsResync ? { ...leg, state: 'resyncing' as const } : leg;
    });
    const next = { ...frozen, generation: frozen.generation + 1, legs };
    stateFile.replace(next, (errno) => {
      if (errno !== 0) {
        revertToLiveTable(sim, () => done(errno));
        return;
      }
      const parts = stateFile.assemble(sim.disks, sim.present);
      if (parts === null) throw new SimFailure('I10', 'no in-sync leg is available');
      sim.log(() => `RELOAD ${parts.legs.map(({ state }) => state).join(' ')}`);
      stateFile.open(daemon.loop);
      const start = withDirtyLog(sim, parts);
      daemon.swap(withRemoteDevices(sim, start));
      sim.trackInitialLegs(start);
      done(0);
    });
  });
}

/**
 * Freezes the mirror and passes its pending superblock update to `onFrozen`. On failure, the mirror
 * keeps running and `done` receives an errno. The errno is EBUSY if a timed-out request is still
 * outstanding on a leg, because that request could overwrite data of the new mirror.
 */
function freeze(
  { daemon }: Simulation,
  done: (errno: number) => void,
  onFrozen: (update: SuperblockUpdate) => void,
): void {
  daemon.freeze((update) => {
    if (typeof update === 'number') {
      done(update);
    } else if (daemon.mirror.hasAbandonedIo()) {
      // Refuse with EBUSY while a timed-out request may still reach a leg, because no other mirror
      // may use that leg yet.
      daemon.thaw();
      done(ERRNO.EBUSY);
    } else onFrozen(update);
  });
}

/**
 * Reloads a mirror with on-leg metadata by assembling it again from the superblocks. Grows the
 * mirror if `options.grow` is set and the legs are large enough, and re-adds each stale leg with a
 * probability of one half.
 *
 * Assembly may be refused or may wrongly consider a stale leg in sync. Injected metadata faults can
 * cause both, so in runs with such faults the old mirror is thawed and `done` receives EIO. In
 * other runs, either outcome is reported as a bug.
 */
function reloadNative(sim: Simulation, native: NativeLegs, done: (errno: number) => void): void {
  const { daemon } = sim;
  freeze(sim, done, () => {
    const present = sim.disks.flatMap((_, i) => (sim.present[i] === true ? [i] : []));
    for (const disk of present) if (sim.flipCoin()) native.reAddRequests.add(disk);
    const swap = (result: NativeStartResult): void => {
      const trusted = listInSyncDisks(native.planAssembly(present), present);
      if (result.kind === 'refused' || trustsStaleLeg(sim, result.parts.legs, trusted)) {
        if (sim.options.metaFaultEvery === 0)
          throw new SimFailure(
            'I10',
            result.kind === 'refused' ? result.reason : 'assembly trusts a stale leg',
          );
        daemon.thaw();
        done(ERRNO.EIO);
        return;
      }
      const states = result.parts.legs.map(({ state }) => state);
      sim.log(() => `RELOAD ${states.join(' ')}`);
      adoptMirrorSize(sim, result);
      observeCommits(sim, result.parts.superblockStore);
      daemon.swap(result.parts);
      sim.trackInitialLegs(result.parts);
      done(0);
    };
    native.reassemble(daemon.loop, present, (result) => {
      if (sim.options.grow === undefined) swap(result);
      else growFrozenMirror(sim, result, () => native.reassemble(daemon.loop, present, swap));
    });
  });
}

/**
 * Renames the running mirror's state file back into place, retrying until that succeeds, and then
 * thaws the mirror. I/O must not resume earlier, because the reload's rename may have installed the
 * new mirror's state file even though it reported an error. A restart would then not see the
 * running mirror's later updates.
 */
function revertToLiveTable(sim: Simulation, done: () => void): void {
  sim.stateFile.revertToLive((errno) => {
    if (errno !== 0) {
      revertToLiveTable(sim, done);
      return;
    }
    sim.daemon.thaw();
    done();
  });
}
