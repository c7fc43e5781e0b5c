/*
 * Lets the daemon's rules (daemon/legs/inspect/decide.ts) decide about simulated disks. The daemon gathers the
 * facts with asynchronous probes, which cannot run on the simulated clock. This module reads the same facts
 * directly from the media.
 *
 * Simulated disks have no modification time, so the legs are examined as disks are after a crash.
 */

import { SECTOR_SIZE } from '../../../core/base/units.ts';
import type { LoadedBitmap } from '../../../core/mirror/assemble/load.ts';
import type { AssemblyPlan } from '../../../core/mirror/assemble/select-superblock.ts';
import { hasLostBitmapWrite } from '../../../core/mirror/bitmap/sync-marker.ts';
import { UnzeroedMap } from '../../../core/mirror/bitmap/unzeroed-map.ts';
import { MergedBitmap } from '../../../core/mirror/format/bitmap-format.ts';
import { countRegions } from '../../../core/mirror/format/describe.ts';
import {
  DATA_PER_CHECKSUM_SECTOR,
  locateBitmap,
  locateChecksums,
} from '../../../core/mirror/format/layout.ts';
import type { LegMetadata, Superblock } from '../../../core/mirror/format/superblock.ts';
import type { Leg } from '../../../core/mirror/legs/leg.ts';
import type { LegSuperblockStore } from '../../../core/mirror/superblock/leg-store.ts';
import { isOlderCopy } from '../../../core/mirror/superblock/lineage.ts';
import { approvePlan } from '../../../daemon/devices/start-plan/approve.ts';
import { listCurrentLegs } from '../../../daemon/legs/inspect/current-leg.ts';
import { decideLeg, decideStart, type LegDecision } from '../../../daemon/legs/inspect/decide.ts';
import type { FactValue, LegFacts } from '../../../daemon/legs/inspect/facts.ts';
import { classifySuperblock } from '../../../daemon/legs/inspect/superblocks.ts';
import { HEAD_SECTORS, matchChecksums } from '../../../daemon/legs/inspect/unexpected-data.ts';
import { encodeSector, isRaw } from '../model/content.ts';
import { at } from '../util/at.ts';
import type { SimDisk } from './disk.ts';

export type Assembled = Extract<AssemblyPlan, { kind: 'assembled' }>;

/** The decisions about the legs of one simulated mirror. */
export class LegDecider {
  private readonly arePlain: boolean;

  /** A plain leg has no label, so the daemon compares its head with the checksums. */
  constructor(arePlain: boolean) {
    this.arePlain = arePlain;
  }

  /** Returns the verdict on each present leg, by name. `disks` are the inputs of the assembly. */
  decideStart(
    assembly: Assembled,
    bitmap: LoadedBitmap,
    disks: readonly SimDisk[],
  ): Map<string, LegDecision> {
    const present = assembly.legs.flatMap((plan) =>
      plan.input === null ? [] : [{ ...plan, disk: at(disks, plan.input) }],
    );
    const facts = present.map((leg): LegFacts => {
      const { state, entry, canResyncFromBitmap, onDisk, disk } = leg;
      // A scenario that restores an image stands for an operator who also agrees to its resync. A leg
      // with write errors can really go back too: a start has seen a superblock that was only in its cache.
      const isOlder = leg.isOlderCopy && !disk.medium.wasRestored && entry.errors.write === 0;
      const hasLostWrites =
        !assembly.authoritative.clean && hasLostBitmapWrite(entry.slot, bitmap.sequenceBySlot);
      return {
        ...this.examine(disk, onDisk?.superblock),
        state: state === 'in-sync' || state === 'resyncing' ? state : 'inactive',
        bitmap: canResyncFromBitmap ? 'complete' : 'incomplete',
        recency: isOlder ? 'older-copy' : hasLostWrites ? 'rolled-back' : 'current',
        adoption: 'none',
      };
    });
    const verdicts = decideStart(facts, { kind: 'start', isReadOnly: false });
    if ('fact' in verdicts) throw new Error(`the simulator lacks the fact ${verdicts.fact}`);
    return new Map(present.map(({ disk }, i) => [disk.name, at(verdicts, i)]));
  }

  /** Returns the assembly as `approvePlan` changes it. No verdict may leave a leg out. */
  approve(
    assembly: Assembled,
    disks: readonly SimDisk[],
    verdicts: ReadonlyMap<string, LegDecision>,
  ): Assembled {
    const paths = disks.map(({ name }) => name);
    const legs = assembly.legs.map((plan) => ({
      ...plan.entry,
      ...plan,
      path: plan.input === null ? plan.entry.name : at(paths, plan.input),
      reason: null,
    }));
    // The bitmap changes only for a file whose modification time has changed.
    const proposed = { assembly, bitmap: null, legs, paths, incarnation: '' };
    const plan = approvePlan(proposed, verdicts, { isReadOnly: false });
    return { ...plan.assembly, legs: plan.legs };
  }

  /** Returns the verdict of an automatic re-add on `disk`, which holds `metadata`. */
  decideReAdd(
    store: LegSuperblockStore,
    leg: Leg,
    disk: SimDisk,
    metadata: LegMetadata,
  ): LegDecision {
    const lineage = store.getLineage(leg.uuid ?? '');
    const finding = classifySuperblock(disk.name, metadata, lineage);
    const isTracked = metadata.kind === 'superblock' && lineage?.hasUnrecordedReAdd === false;
    const current = listCurrentLegs([{ path: disk.name, metadata }], store.identity.mirrorUuid);
    const isOlder = lineage !== null && isOlderCopy(metadata, lineage.lastUpdate);
    const facts: LegFacts = {
      ...this.examine(disk, isTracked ? metadata.superblock : undefined),
      superblock: typeof finding === 'string' ? finding : finding[0],
      isCurrentElsewhere: current.length > 0 ? 'yes' : 'no',
      state: 'inactive',
      recency: isOlder ? 'older-copy' : 'current',
      bitmap: store.findFullResyncReason(leg, metadata) === null ? 'complete' : 'incomplete',
      exportData: 'kept',
    };
    const verdict = decideLeg(facts, { kind: 're-add', by: 'automatic' });
    if (verdict.kind === 'ask') throw new Error(`the simulator lacks the fact ${verdict.fact}`);
    return verdict;
  }

  private examine(disk: SimDisk, superblock: Superblock | undefined): LegFacts {
    if (!this.arePlain) return { label: 'intact', stamp: 'none' };
    return { label: 'none', stamp: 'none', head: examineHead(disk, superblock) };
  }
}

/** Compares the head of a disk with the checksums on that disk, as outside-writes.ts does. */
function examineHead(disk: SimDisk, superblock: Superblock | undefined): FactValue<'head'> {
  const area = superblock?.hasChecksums && locateChecksums(superblock.deviceSectors, superblock);
  if (superblock === undefined || !area) return 'intact';
  const { raw, medium, faults } = disk;
  const { dataSectors, regionSectors } = superblock;
  const sectors = Math.min(HEAD_SECTORS, dataSectors);
  const checksumSectors = Math.ceil(sectors / DATA_PER_CHECKSUM_SECTOR);
  if (faults.isUnreadable(0, sectors) || faults.isUnreadable(area.firstSector, checksumSectors))
    return 'unknown';

  const bitmap = readOwnBitmap(disk, superblock, medium.visible, []);
  const unzeroed = new UnzeroedMap(dataSectors, regionSectors, bitmap.unzeroed);
  const words = new Uint32Array((sectors * SECTOR_SIZE) / 4);
  for (let sector = 0; sector < sectors; sector += 1) {
    if (unzeroed.countMasked(sector, 1) > 0) continue;
    const [value, offset] = [at(medium.visible, sector), (sector * SECTOR_SIZE) / 4];
    if (isRaw(value)) raw.copyTo(words, offset, value);
    else encodeSector(words, offset, value, sector);
  }
  const checksums = Buffer.from(raw.readBytes(medium.visible, area.firstSector, checksumSectors));
  const data = new Uint8Array(words.buffer);
  const match = matchChecksums(superblock, bitmap.states, 0, data, checksums);
  return match === 'unexpected' ? 'modified' : 'intact';
}

/** Decodes the bitmap that `superblock` locates in `values`, the visible or the durable content of the disk. */
export function readOwnBitmap(
  { raw }: SimDisk,
  superblock: Superblock,
  values: Uint32Array,
  slots: readonly number[],
): MergedBitmap {
  const regions = countRegions(superblock);
  const bitmap = new MergedBitmap(regions, superblock.mirrorUuid, slots, superblock.isZeroing);
  const first = locateBitmap(superblock.deviceSectors, regions);
  const bytes = raw.readBytes(values, first, bitmap.sectorsToRead);
  for (let i = 0; i < bitmap.sectorsToRead; i += 1) bitmap.mergeSector(bytes, i * SECTOR_SIZE, i);
  bitmap.finish();
  return bitmap;
}
