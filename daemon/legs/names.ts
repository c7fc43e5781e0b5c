/** A leg under another of its names: a set knows each by the one that it was given by. */
import { readlink, realpath } from 'node:fs/promises';
import { basename, dirname, isAbsolute, join, resolve } from 'node:path';
import { identityAt } from './identity.ts';
import { ControlError } from '../../core/control/error.ts';
import { isLegUri } from '../../core/control/leg-name.ts';
import { checkDistinct } from '../fsio/open-file.ts';
import { checkDistinctExports } from '../remote/leg.ts';
import { controlErrorOf } from './errors.ts';

/** As the kernel has it. */
const MAX_LINKS = 40;

/**
 * What the set calls the leg that is meant. `wanted` itself where that cannot be told: it may be a number, the new
 * place of a leg that was moved, or no leg.
 */
export async function calledIn(legs: readonly string[], wanted: string): Promise<string> {
  if (legs.includes(wanted) || !isAbsolute(wanted)) return wanted;
  const paths = legs.filter(isAbsolute);
  return (
    (await onlyAlike(paths, wanted, endOf)) ??
    // Also through a hard link, or another node of a disk.
    (await onlyAlike(paths, wanted, async (path) => (await identityAt(path))?.key ?? null)) ??
    wanted
  );
}

async function onlyAlike(
  paths: readonly string[],
  wanted: string,
  factOf: (path: string) => Promise<string | null>,
): Promise<string | undefined> {
  const fact = await factOf(wanted);
  if (fact === null) return undefined;
  const facts = await Promise.all(paths.map((path) => factOf(path)));
  const [found, ...more] = paths.filter((_, i) => facts[i] === fact);
  return more.length === 0 ? found : undefined;
}

/** Where its links lead, whether anything is there or not. */
async function endOf(path: string, linksLeft = MAX_LINKS): Promise<string> {
  const folder = await realpath(dirname(path)).catch(() => dirname(path));
  const end = join(folder, basename(path));
  const target = await readlink(end).catch(() => null);
  if (target === null || linksLeft === 0) return end;
  return endOf(resolve(folder, target), linksLeft - 1);
}

/**
 * A mirror of one file twice is no mirror, whatever links lead there.
 * @throws ControlError bad-leg
 */
export async function refuseTwins(paths: readonly string[]): Promise<void> {
  const twice = paths.find((path, i) => paths.indexOf(path) !== i);
  if (twice !== undefined) throw new ControlError('bad-leg', `leg ${twice} is specified twice`);
  try {
    checkDistinctExports(paths);
    await checkDistinct(paths.filter((path) => !isLegUri(path)));
  } catch (error) {
    throw controlErrorOf(error);
  }
}
