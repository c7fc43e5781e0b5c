/*
 * Simulator checker for invariant S3: a block that no client has written recently has a valid
 * checksum on every in-sync leg, whether its region is dirty or not. `getChecksumDeadlineMs` says what
 * is recent. The check runs at the end of every run with checksums, and
 * ../scenarios/checksum-coverage.ts also runs it after each fault, and while clients write.
 */

import { CHECKSUM, CHECKSUM_BLOCK_SECTORS } from '../../../core/mirror/checksums/block-checksum.ts';
import { locateChecksums } from '../../../core/mirror/format/layout.ts';
import type { Simulation } from '../harness/simulation.ts';
import { at } from '../util/at.ts';
import { getDiskIndex } from '../util/disk-index.ts';
import { fail, type Checker, getInSyncLegs, isListedAsBad } from './checker.ts';
import { computeVisibleChecksum } from './s1-checksums.ts';

export const checksumCoverageChecker: Checker = {
  name: 'S3',
  description: 'every block that was not written recently has a checksum on every in-sync leg',
  onConverged(sim) {
    if (sim.options.keepsChecksums === true) checkChecksumCoverage(sim);
  },
};

/**
 * Returns the time after a write by which its checksum must be on the legs, with the default timing. The two seconds
 * include the writeback itself.
 */
export function getChecksumDeadlineMs(sim: Simulation, areClientsWriting: boolean): number {
  return areClientsWriting && getInSyncLegs(sim).length > 1 ? 30_000 : 2000;
}

/**
 * Checks all blocks except `recentBlock`. A block of zeros may lack a checksum, because the block
 * may never have been written. A leg on which checksum I/O has failed is exempt.
 */
export function checkChecksumCoverage(sim: Simulation, recentBlock = -1): void {
  const { mirror } = sim.daemon;
  for (const leg of mirror.legs) {
    if (leg.state !== 'in-sync') continue;
    if (!leg.hasChecksums && mirror.checksums?.isReadyForPromotion(leg) === true) continue;
    const disk = getDiskIndex(leg.name);
    const metadata = sim.native.readMetadata(disk);
    if (metadata?.kind !== 'superblock' || !metadata.superblock.hasChecksums)
      fail(checksumCoverageChecker, `leg ${disk} is in sync, but has no valid checksums`);
    for (const [block, stored] of readStoredChecksums(sim, disk, leg.deviceSectors).entries()) {
      const computed = computeVisibleChecksum(sim, disk, block);
      if (block === recentBlock || stored === computed) continue;
      if (isListedAsBad(sim, block * CHECKSUM_BLOCK_SECTORS)) continue;
      if (stored === CHECKSUM.UNKNOWN && computed === CHECKSUM.ZEROS) continue;
      fail(checksumCoverageChecker, `leg ${disk} stores checksum ${stored} for block ${block}`);
    }
    const coverage = mirror.checksums?.computeCoverage();
    if (coverage !== 1) fail(checksumCoverageChecker, `the coverage is ${String(coverage)}`);
  }
}

/** Returns the checksum that a disk shows for each complete block of the mirror. */
export function readStoredChecksums(
  sim: Simulation,
  disk: number,
  deviceSectors: number,
): number[] {
  const { sectors: dataSectors, regionSectors } = sim.options;
  const area = locateChecksums(deviceSectors, { dataSectors, regionSectors });
  if (area === null) fail(checksumCoverageChecker, `leg ${disk} has no space for checksums`);
  const { medium, raw } = at(sim.disks, disk);
  const bytes = raw.readBytes(medium.visible, area.firstSector, area.sectors);
  const view = new DataView(bytes.buffer, bytes.byteOffset);
  const blocks = Math.floor(dataSectors / CHECKSUM_BLOCK_SECTORS);
  return Array.from({ length: blocks }, (_, block) => view.getInt32(block * 4, true));
}
