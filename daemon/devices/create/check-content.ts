/**
 * Refuses to create a mirror that would overwrite existing data. A request's content policy says
 * which data is acceptable. The policy `accept` normally comes from `--force`.
 */
import { DIFFERENT_LEG_REMEDY, checkCopiesOrBlank, checkNoSignature } from '../../legs/content.ts';
import { checkRegionCount } from '../../table/geometry.ts';
import type { MirrorSpec } from '../../table/spec.ts';
import { checkNoForeignMetadata } from '../checks/foreign-metadata.ts';
import type { Creation } from '../metadata/mode.ts';
import { refuseTruncation } from './kept-data.ts';

/**
 * Checks that the new mirror `spec` would neither overwrite nor truncate data. Writes nothing.
 * @throws ControlError with code `would-lose-data`; with code `bad-argument` if the mirror has too
 *   many regions
 */
export async function checkNewMirror(creation: Creation, spec: MirrorSpec): Promise<void> {
  checkRegionCount(spec);
  await checkLegContent(creation, spec);
  await refuseTruncation(creation, spec);
  if (creation.sourceError !== undefined) throw creation.sourceError;
}

/**
 * Applies the request's content policy to the legs of a new mirror.
 *
 * - `accept` checks nothing, except that `dmio serve` refuses legs whose data differs from the
 *   first leg's.
 * - `refuse` refuses dmiod metadata and any recognizable signature, such as a filesystem.
 * - `refuse-different` refuses dmiod metadata, and signatures on legs that are not copies of the
 *   first leg.
 *
 * @throws ControlError with code `would-lose-data`
 */
async function checkLegContent(
  { request, legs, marked }: Creation,
  spec: MirrorSpec,
): Promise<void> {
  const paths = spec.legs.map(({ path }) => path);
  const { content } = request;
  if (content.kind === 'accept') {
    if (request.source === 'serve') await checkCopiesOrBlank(legs, paths, DIFFERENT_LEG_REMEDY);
    return;
  }
  const [first = '', ...others] = paths;
  const { hint, firstLegHint = hint } = { firstLegHint: undefined, ...content };
  checkNoForeignMetadata(marked, paths, marked[0]?.path === first ? firstLegHint : hint);
  switch (content.kind) {
    case 'refuse':
      // Check the first leg last, so that data that would be overwritten on the other legs is
      // reported before the first leg's data, which is kept.
      await checkNoSignature(legs, others, hint);
      await checkNoSignature(legs, [first], firstLegHint, true);
      return;
    case 'refuse-different':
      await checkCopiesOrBlank(legs, paths, hint);
  }
}
