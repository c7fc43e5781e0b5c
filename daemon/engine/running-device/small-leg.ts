// Refuses a new leg that is too small for a running mirror, and finds the commands that make the leg fit.
import { formatBytes, sectorsFloor, sectorsToBytes } from '../../../core/base/units.ts';
import type { BlockDevice } from '../../../core/block/device.ts';
import { ControlError } from '../../../core/control/error.ts';
import { shellQuote } from '../../../core/control/shell-quote.ts';
import {
  canHoldMirror,
  computeDataSectors,
  computeMinLegSectors,
  LABEL_SECTORS,
} from '../../../core/mirror/format/layout.ts';
import type { MirrorDevice } from '../../../core/mirror/mirror.ts';
import { isSnapshot } from '../../../core/snapshot/checkpoints.ts';
import type { TopDevice } from './top-device.ts';

const MIB_SECTORS = sectorsFloor(2 ** 20);

/**
 * Checks that a new leg has room for the data and the metadata, including any checksums.
 * @param command the command that adds the leg, with which the advice ends
 * @throws ControlError with code `bad-leg`
 */
export function checkNewLegSize(
  mirror: MirrorDevice,
  top: TopDevice,
  { name, sectors, isDisk }: Pick<BlockDevice, 'name' | 'sectors'> & { readonly isDisk: boolean },
  command: string,
): void {
  const { regionSectors } = mirror;
  const capacity = computeDataSectors(sectors, regionSectors);
  const fitsWithoutChecksums = (dataSectors: number): boolean =>
    canHoldMirror(sectors, { dataSectors, regionSectors });
  if (capacity >= mirror.sectors) return;
  if (mirror.checksums === null && fitsWithoutChecksums(mirror.sectors)) return;

  const neededBytes = sectorsToBytes(computeMinLegSectors(mirror.sectors, regionSectors));
  // A disk gets a label only if the mirror leaves room for one, so the store makes way for that too.
  const labeledCapacity = computeDataSectors(sectors - LABEL_SECTORS, regionSectors);
  const storeEnd = isDisk && labeledCapacity >= top.sectors ? labeledCapacity : capacity;
  const steps = mirror.sectors > top.sectors ? planSmallerStore(top, storeEnd) : [];
  if (capacity < top.sectors && mirror.checksums !== null)
    steps.push({
      effect: 'turn off the checksums',
      commands: [`dmio set ${shellQuote(mirror.name)} --checksums off`],
    });
  const advice = fitsWithoutChecksums(top.sectors)
    ? `Use a larger leg. To ${steps.map(({ effect }) => effect).join(' and ')} instead, ` +
      `run: ${[...steps.flatMap(({ commands }) => commands), command].join(' && ')}`
    : `The device itself has ${formatBytes(sectorsToBytes(top.sectors))} and cannot shrink, so use a larger leg`;
  throw new ControlError(
    'bad-leg',
    `cannot add leg ${name} to ${mirror.name}: it is too small: it has ${sectorsToBytes(sectors)} bytes, ` +
      `but needs ${neededBytes}. ${advice}`,
  );
}

interface Step {
  /** Completes "To ...". */
  readonly effect: string;
  readonly commands: readonly string[];
}

/** Returns the steps that make the store end within `capacitySectors`, or else remove the store. */
function planSmallerStore({ name, layer, sectors }: TopDevice, capacitySectors: number): Step[] {
  const storeMib = Math.floor((capacitySectors - sectors) / MIB_SECTORS);
  const isKept = storeMib > 0 && layer?.canShrinkTo(sectors + storeMib * MIB_SECTORS) === true;
  const resize = {
    effect: isKept ? 'make the snapshot store smaller' : 'remove the snapshot store',
    commands: [`dmio resize ${shellQuote(name)} --snapshot-space ${isKept ? `${storeMib}M` : 0}`],
  };
  const blockers = layer?.checkpoints.filter((entry) => !isKept || isSnapshot(entry)) ?? [];
  if (blockers.length === 0) return [resize];
  // Several checkpoints can have one name, which then stands for the newest.
  const toArgument = (entry: (typeof blockers)[number]): string =>
    shellQuote(`${name}@${layer?.find(entry.name) === entry ? entry.name : entry.id}`);
  const commands = [
    ...blockers
      .filter(({ isHeld }) => isHeld)
      .map((held) => `dmio snapshot release ${toArgument(held)}`),
    `dmio snapshot remove ${blockers.map(toArgument).join(' ')}${isKept ? '' : ' --no-bookmark'}`,
  ];
  return [{ effect: `delete all snapshots${isKept ? '' : ' and bookmarks'}`, commands }, resize];
}
