/*
 * Simulator checker for failure notices. When a leg fails, the mirror tries to record the failure
 * in that leg's own superblock. That write is the failure notice. It prevents a later start from
 * the stale leg alone, which would serve old data (invariant I7).
 *
 * The check runs whenever no I/O is in flight. Legs that are closed, are being removed or need a full
 * resync are exempt.
 */

import { getDiskIndex } from '../util/disk-index.ts';
import { fail, isContentSwapped, type Checker } from './checker.ts';

export const failureNoticeChecker: Checker = {
  name: 'failure-notice',
  description: 'a failed leg that is still writable does not list itself as in-sync (I7)',
  onIdle(sim) {
    const { native, daemon, options } = sim;
    // Skip the check if the run injects metadata faults or stalls, because the failure notice cannot be
    // written to a leg that fails metadata writes or does not respond.
    if (options.metaFaultEvery > 0 || options.stallEvery > 0) return;
    // Skip the check after a failed superblock update, because the failure notice may be pending
    // until the mirror's next retry.
    if (daemon.mirror.updateQueue.blocksWrites || daemon.mirror.resync.isRetryScheduled) return;
    for (const leg of daemon.mirror.legs) {
      if (leg.state !== 'failed' || leg.device === null) continue;
      if (leg.isRemoving || leg.metadata.needsWipe) continue;
      const disk = getDiskIndex(leg.name);
      // A remote leg cannot receive the notice during an outage of its server.
      if (sim.remoteSites[disk]?.mayMissNotice === true) continue;
      // A server that has restarted with an old image also has the superblock from before the notice.
      if (isContentSwapped(sim, disk)) continue;
      const metadata = native.readMetadata(disk);
      if (metadata.kind !== 'superblock') continue;
      const { superblock } = metadata;
      const ownEntry = superblock.legs.find(({ uuid }) => uuid === superblock.legUuid);
      if (ownEntry?.state !== 'in-sync') continue;
      fail(
        failureNoticeChecker,
        `${leg.name} has failed, but its superblock still lists it as in-sync`,
      );
    }
  },
};
