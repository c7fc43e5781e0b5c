/**
 * Starts the mirror that the legs of a request already belong to, so that `dmio create --read-only` can
 * read one.
 */
import { randomUUID } from 'node:crypto';
import { ControlError } from '../../core/control/error.ts';
import { shellQuote } from '../../core/control/shell-quote.ts';
import { getCapabilities } from '../spec/metadata.ts';
import { filterMirrorLegs, findMirrorInDir } from '../metadata/external.ts';
import { planReadOnlyMirror } from '../metadata/read-only.ts';
import {
  buildMirrorSpec,
  erasesLegs,
  listSpecPaths,
  type Creation,
  type PreparedMirror,
} from './spec.ts';

/**
 * Prepares the start of the existing mirror, or returns null if a new mirror is to be created.
 * @throws ControlError if the existing mirror cannot start
 */
export async function adoptMirror(creation: Creation): Promise<PreparedMirror | null> {
  const { request, legs, metadata } = creation;
  const paths = listSpecPaths(request);
  if (legs.isReadOnly) {
    const plan = await planReadOnlyMirror(paths, legs, randomUUID());
    if (plan === null) return null;
    return {
      spec: buildMirrorSpec(request, metadata, plan.assembly.authoritative.dataSectors),
      plan,
    };
  }
  const { stateDir: dir } = getCapabilities(metadata);
  const superblock = dir === null ? null : findMirrorInDir(dir, paths);
  if (superblock !== null && request.force !== true) {
    const [listedLeg = ''] = filterMirrorLegs(superblock, paths);
    throw new ControlError(
      'would-lose-data',
      `leg ${listedLeg} belongs to mirror ${superblock.mirrorName}, according to the metadata in ` +
        `${dir}. To ${erasesLegs(request) ? 'erase all legs' : 'create a new mirror anyway'}, use --force. To start the existing mirror, run: ` +
        `dmio assemble ${paths.map(shellQuote).join(' ')} --metadata ${shellQuote(`external:${dir}`)}`,
    );
  }
  return null;
}
