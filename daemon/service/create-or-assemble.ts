/**
 * Chooses the command that starts the device of `dmio serve` or `npm start`.
 *
 * A script repeats the same command line at every start, so the line that has created a mirror must
 * assemble that mirror later. `create` is therefore chosen only if no leg shows a trace of a mirror.
 * Otherwise `--force` would erase the mirror at its second start, and `--from` would copy a leg that has
 * failed in the meantime over the current data. The chosen command makes all decisions about the data.
 */
import { assert } from '../../core/base/assert.ts';
import { sectorsToBytes } from '../../core/base/units.ts';
import type { CommandArgs } from '../../core/control/commands.ts';
import { ControlError } from '../../core/control/error.ts';
import type { ControlRequest } from '../../core/control/messages.ts';
import { shellQuote } from '../../core/control/shell-quote.ts';
import {
  getImageSectors,
  type LegMetadata,
  type Superblock,
} from '../../core/mirror/format/superblock.ts';
import { checkAbsolutePath } from './commands/create.ts';
import { openErrorToControlError } from '../host/files/classify-open-error.ts';
import { searchMetadataEnd } from '../legs/former-end.ts';
import { isMissingOrEmpty, statLeg } from '../legs/inspect/sample.ts';
import { isPartiallyCreated, readOneLegMetadata } from '../legs/inspect/superblocks.ts';
import { readRemovedSuperblock } from '../legs/metadata-io.ts';
import { createNodeLoop } from '../host/os/timing.ts';
import { openLegReadOnly } from '../legs/open-leg.ts';

/** The arguments of `create`, one of `assemble`, and whether a new mirror and missing leg files may be created. */
export type ServedDevice = CommandArgs<'create'> &
  Pick<CommandArgs<'assemble'>, 'degraded'> & { readonly mayCreate: boolean };

interface ExaminedLeg {
  readonly path: string;
  readonly metadata: LegMetadata;
}

/**
 * Returns the `create` or `assemble` request for the device. Only reads the legs.
 * @throws ControlError if a leg cannot be examined, or if the legs suit neither command
 */
export async function chooseCommand({
  mayCreate,
  degraded,
  ...args
}: ServedDevice): Promise<ControlRequest> {
  const { name, mirror, linear, readOnly, sizeBytes } = args;
  const create = { id: 0, command: 'create', args } as const;
  if (mirror === undefined) {
    if (!mayCreate && linear !== undefined) await checkLegExists(linear);
    return create;
  }
  const legs: ExaminedLeg[] = [];
  for (const path of mirror) legs.push({ path, metadata: await readMetadata(path) });
  const marked = legs.filter(({ metadata }) => metadata.kind !== 'none');
  const [firstMarked] = marked;
  if (firstMarked === undefined || isPartiallyCreated(marked, mirror)) {
    if (mayCreate) return create;
    for (const path of mirror) await checkLegExists(path);
    throw new ControlError(
      'bad-leg',
      `there is no mirror on ${mirror.join(', ')}: no dmiod superblock was found. To create an empty ` +
        'mirror, add --create. To mirror the data of one leg, add --create --from LEG',
    );
  }
  const superblocks = requireOneMirror(legs, firstMarked);
  if (sizeBytes !== undefined) checkSize(sizeBytes, superblocks);
  return { id: 0, command: 'assemble', args: { legs: mirror, name, readOnly, degraded } };
}

async function checkLegExists(path: string): Promise<void> {
  if ((await statLeg(path)) !== null) return;
  const hint = 'to create it, use --create --size SIZE';
  throw new ControlError('no-leg', `leg ${path} does not exist; ${hint}`);
}

/** @throws ControlError if the leg cannot be opened, or was removed from a mirror */
async function readMetadata(path: string): Promise<LegMetadata> {
  checkAbsolutePath(path);
  if (isMissingOrEmpty(await statLeg(path))) return { kind: 'none' };
  const device = await openLegReadOnly(path, createNodeLoop()).catch((error: unknown) => {
    throw openErrorToControlError(error);
  });
  try {
    const metadata = await readOneLegMetadata(device, await searchMetadataEnd(device));
    const removed = metadata.kind === 'none' ? await readRemovedSuperblock(device) : null;
    if (removed === null) return metadata;
    throw new ControlError(
      'would-lose-data',
      `leg ${path} was removed from mirror ${removed.mirrorName}, so its data is outdated. ` +
        `Specify the current legs of that mirror. ${formatReuseHint(path)}`,
      { code: 'removed-leg', leg: path },
    );
  } finally {
    await device.close();
  }
}

/**
 * Returns the superblock of each leg. A leg without one is neither skipped nor created again, because it
 * may be the only in-sync leg, for example on a filesystem that is not mounted yet.
 * @throws ControlError with code `would-lose-data` unless all legs belong to the same mirror
 */
function requireOneMirror(
  legs: readonly ExaminedLeg[],
  firstMarked: ExaminedLeg,
): readonly Superblock[] {
  const { mirrorUuid } = requireSuperblock(firstMarked);
  return legs.map((leg) => {
    const superblock = leg.metadata.kind === 'none' ? null : requireSuperblock(leg);
    if (superblock?.mirrorUuid === mirrorUuid) return superblock;
    const problem =
      superblock === null ? 'is missing or has no dmiod superblock' : 'belongs to another one';
    throw new ControlError(
      'would-lose-data',
      `leg ${firstMarked.path} belongs to a mirror, but ${leg.path} ${problem}. To start the mirror ` +
        'without that leg, omit it and add --degraded',
    );
  });
}

/** Returns the superblock of a leg that has metadata. @throws ControlError if that metadata is invalid */
function requireSuperblock({ path, metadata }: ExaminedLeg): Superblock {
  assert(metadata.kind !== 'none', 'the leg has no metadata');
  if (metadata.kind === 'superblock') return metadata.superblock;
  throw new ControlError(
    'would-lose-data',
    `cannot use leg ${path}: ${metadata.reason}. To start the mirror without that leg, omit it and add --degraded. ${formatReuseHint(path)}`,
  );
}

function formatReuseHint(path: string): string {
  return `To use ${path} in a new mirror instead, first run: dmio zero-superblock ${shellQuote(path)}`;
}

/** @throws ControlError with code `bad-argument` if the existing mirror has another size */
function checkSize(sizeBytes: number, superblocks: readonly Superblock[]): void {
  // A leg that has missed a resize still shows the smaller size.
  const sectors = Math.max(...superblocks.map((one) => getImageSectors(one.dataSectors, one)));
  if (sizeBytes === sectorsToBytes(sectors)) return;
  throw new ControlError(
    'bad-argument',
    `size ${sizeBytes} does not match the existing mirror on these legs (${sectorsToBytes(sectors)} bytes). Omit --size`,
  );
}
