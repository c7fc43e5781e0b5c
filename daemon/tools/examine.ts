/** `dmio examine`: what the metadata of a leg says, daemon or not. Nothing is locked, nothing written. */
import { SILENT_LOG } from '../../core/base/ports.ts';
import { bytesOfSectors, formatBytes } from '../../core/base/units.ts';
import type { Loop } from '../../core/block/loop.ts';
import { isLegUri } from '../../core/control/leg-name.ts';
import {
  describeLeg,
  type LegDescription,
  type ReadLeg,
} from '../../core/mirror/format/describe.ts';
import { NODE_CLOCK } from '../os/clock.ts';
import { BLOCK_BYTES } from '../../core/mirror/checksums/block-checksum.ts';
import { LegSums } from '../legs/leg-checksums.ts';
import { legAt } from '../legs/metadata.ts';
import { controlErrorOf } from '../legs/errors.ts';
import type { LegDevice } from '../legs/open-leg.ts';
import { openFileDevice } from '../fsio/open-file.ts';
import { createNodeLoop } from '../os/node-loop.ts';
import { openRemoteLeg } from '../remote/leg.ts';

type Rows = readonly (readonly string[])[];

export interface Examined {
  readonly description: LegDescription & {
    /** Of data that has checksums; null: none are kept. */
    readonly checksumBytes: number | null;
  };
  /** For people: what it says of itself and the set, and the legs as it saw them last. */
  readonly facts: Rows;
  readonly legs: Rows;
  /** Why it is no leg of a set; null: it is. */
  readonly problem: string | null;
}

/**
 * Reads a leg as it is now; a mirror that runs may write meanwhile. `place`: where it is read, if its
 * name does not say that.
 * @throws ControlError no-leg, bad-leg
 */
export async function examineLeg(path: string, place: string = path): Promise<Examined> {
  const loop = createNodeLoop();
  const device = await openToRead(place, loop).catch((error: unknown) => {
    throw controlErrorOf(error);
  });
  try {
    const found = await legAt(device);
    const description = describeLeg(device, found);
    const sums = await LegSums.of(device, found)?.count();
    return {
      description: {
        ...description,
        checksumBytes: sums === undefined ? null : sums * BLOCK_BYTES,
      },
      facts: [...factsOf(path, description), ...sumFacts(found, sums)],
      legs: legsOf(description),
      problem: problemOf(description),
    };
  } finally {
    await device.close();
  }
}

export function openToRead(place: string, loop: Loop): Promise<LegDevice> {
  const options = { loop, readOnly: true };
  if (!isLegUri(place)) return openFileDevice(place, { ...options, exclusive: false });
  return openRemoteLeg(place, { ...options, clock: NODE_CLOCK, log: SILENT_LOG });
}

function problemOf({ superblock, superblockA, superblockB }: LegDescription): string | null {
  if (superblock !== null) return null;
  const reasons = [superblockA, superblockB].flatMap(({ sector, reason }) =>
    reason === null ? [] : [`the superblock at sector ${sector}: ${reason}`],
  );
  return reasons.length === 0 ? 'no dmiod superblock found' : reasons.join('; ');
}

function stateOf({ superblock, removed }: LegDescription): string {
  if (removed) return 'removed from its mirror';
  return superblock?.clean === true ? 'clean' : 'in use, or not stopped cleanly';
}

function factsOf(path: string, description: LegDescription): Rows {
  const { superblock, superblockA, superblockB, map } = description;
  if (superblock === null) return [];
  const { set, leg, generation, clearedGeneration, regionBytes, regions } = superblock;
  const facts = [
    ['Leg:', path],
    ['Mirror UUID:', set.uuid],
    ['Mirror name:', set.name],
    ['Leg UUID:', `${leg.uuid} (slot ${leg.slot})`],
    ['Generation:', `${generation} (bitmap last cleared at generation ${clearedGeneration})`],
    ['State:', stateOf(description)],
    ['Written:', superblock.writtenAt],
    ['Data:', `${formatBytes(superblock.dataBytes)} of ${formatBytes(superblock.deviceBytes)}`],
    ['Regions:', `${regions} of ${formatBytes(regionBytes)}`],
    ['Superblock A:', copyLine(superblockA)],
    ['Superblock B:', copyLine(superblockB)],
  ];
  if (map === null) return facts;
  const { neverWritten, clean, dirty, badSectors } = map;
  const damage = badSectors === 0 ? '' : `, ${badSectors} invalid bitmap sectors`;
  const counts = `${neverWritten} regions never written, ${clean} clean, ${dirty} dirty`;
  return [...facts, ['Bitmap:', `${counts}${damage}`]];
}

/** `count`: of blocks that have one; undefined: none are kept. */
function sumFacts({ superblock }: ReadLeg, count: number | undefined): Rows {
  if (superblock === null) return [];
  const data = formatBytes(bytesOfSectors(superblock.dataSectors));
  const what = count === undefined ? 'none' : `for ${formatBytes(count * BLOCK_BYTES)} of ${data}`;
  return [['Checksums:', what]];
}

function legsOf({ superblock, map }: LegDescription): Rows {
  const lacks = new Map(map?.lacks.map(({ slot, regions }) => [slot, regions]));
  return (superblock?.legs ?? []).map(({ slot, uuid, state, name }) => {
    const lacking = lacks.get(slot) ?? 0;
    return [String(slot), uuid, state, lacking === 0 ? '' : `${lacking} regions out of sync`, name];
  });
}

function copyLine({ sector, state, reason, sequence }: LegDescription['superblockA']): string {
  const at = `sector ${sector}`;
  if (state === 'valid') return `${at}, sequence ${sequence ?? 0}`;
  return `${at}, ${reason ?? 'none'}`;
}
