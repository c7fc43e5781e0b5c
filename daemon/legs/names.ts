/** A leg under another of its names: a set knows each by the one that it was given by. */
import { readlink, realpath } from 'node:fs/promises';
import { basename, dirname, isAbsolute, join, resolve } from 'node:path';
import { readPathIdentity } from './identity.ts';
import { ControlError } from '../../core/control/error.ts';
import { isLegUri } from '../../core/control/leg-name.ts';
import { checkDistinctFiles } from '../fsio/open-file.ts';
import { checkDistinctExports } from '../remote/leg.ts';
import { openErrorToControlError } from './errors.ts';

/** As the kernel has it. */
const MAX_LINKS = 40;

/**
 * What the set calls the leg that is meant. `wanted` itself where that cannot be told: it may be a number, the new
 * place of a leg that was moved, or no leg.
 */
export async function matchLegName(legs: readonly string[], name: string): Promise<string> {
  if (legs.includes(name) || !isAbsolute(name)) return name;
  const paths = legs.filter(isAbsolute);
  return (
    (await findUniqueMatch(paths, name, resolveSymlinks)) ??
    // Also through a hard link, or another node of a disk.
    (await findUniqueMatch(
      paths,
      name,
      async (path) => (await readPathIdentity(path))?.key ?? null,
    )) ??
    name
  );
}

async function findUniqueMatch(
  paths: readonly string[],
  name: string,
  getKey: (path: string) => Promise<string | null>,
): Promise<string | undefined> {
  const key = await getKey(name);
  if (key === null) return undefined;
  const keys = await Promise.all(paths.map((path) => getKey(path)));
  const [found, ...more] = paths.filter((_, i) => keys[i] === key);
  return more.length === 0 ? found : undefined;
}

/** Where its links lead, whether anything is there or not. */
async function resolveSymlinks(path: string, linksLeft = MAX_LINKS): Promise<string> {
  const dir = await realpath(dirname(path)).catch(() => dirname(path));
  const resolved = join(dir, basename(path));
  const target = await readlink(resolved).catch(() => null);
  if (target === null || linksLeft === 0) return resolved;
  return resolveSymlinks(resolve(dir, target), linksLeft - 1);
}

/**
 * A mirror of one file twice is no mirror, whatever links lead there.
 * @throws ControlError bad-leg
 */
export async function checkNoDuplicateLegs(paths: readonly string[]): Promise<void> {
  const duplicate = paths.find((path, i) => paths.indexOf(path) !== i);
  if (duplicate !== undefined)
    throw new ControlError('bad-leg', `leg ${duplicate} is specified twice`);
  try {
    checkDistinctExports(paths);
    await checkDistinctFiles(paths.filter((path) => !isLegUri(path)));
  } catch (error) {
    throw openErrorToControlError(error);
  }
}
