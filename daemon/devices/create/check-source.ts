/**
 * Legs that hold nothing yet, among others that do: files that are to be made, or were a moment ago. A set whose
 * first leg file is lost looks like that when it is started by the command that made it.
 */
import { ControlError } from '../../../core/control/error.ts';
import { splitWords } from '../../../core/dm/args.ts';
import type { DeviceRequest } from './spec.ts';
import { isMirror, legPathsOf, readTable } from '../../table/table.ts';
import { holdingOf, statsOf, isNone } from '../../legs/blank-check.ts';

/** What is new among the legs of a new mirror. */
export interface NewLegs {
  /** All were made a moment ago: zeros everywhere. */
  readonly areAll: boolean;
  /** Why the mirror must not be made of them; undefined: it may. */
  readonly lost: ControlError | undefined;
}

/** The legs of a new mirror; `areEqual`: the word that calls them so. None: it is something else. */
export function mirrorIn({ mirror, table = '', assumeClean }: DeviceRequest): {
  readonly legs: readonly string[];
  readonly areEqual: string | null;
} {
  if (mirror !== undefined)
    return { legs: mirror, areEqual: assumeClean ? '--assume-clean' : null };
  if (table === '' || !isMirror(readTable(table))) return { legs: [], areEqual: null };
  return {
    legs: legPathsOf(table),
    areEqual: splitWords(table).includes('nosync') ? 'nosync' : null,
  };
}

/**
 * Why a mirror must not be made of these legs, as they are before anything is opened: a leg that is to be made
 * would be copied over one that holds data, or be called its copy. Undefined: it may.
 */
export async function lostTruth(request: DeviceRequest): Promise<ControlError | undefined> {
  const { mayCreate, sizeBytes, content, source } = request;
  const { legs, areEqual } = mirrorIn(request);
  if (legs.length === 0 || !mayCreate || sizeBytes === undefined) return undefined;
  const stats = await Promise.all(legs.map(statsOf));
  const none = legs[stats.findIndex(isNone)];
  // Only then is it worth a look into the others.
  const holdings = none === undefined ? [] : await Promise.all(legs.map(holdingOf));
  const full = legs[holdings.indexOf('data')];
  if (none === undefined || full === undefined) return undefined;
  const words = `leg ${none} is missing or empty, but ${full} contains data`;
  if (areEqual !== null) {
    return new ControlError(
      'would-lose-data',
      `${words}, so the legs are not identical. Omit ${areEqual}`,
    );
  }
  // `serve --create` takes what is there, whatever it is; that is no word for what is not.
  const isForced = content.kind === 'take' && source !== 'serve';
  if (none !== legs[0] || isForced) return undefined;
  const force = source === 'serve' ? '' : ', or use --force to overwrite it';
  const remedy = `the first leg would be copied over the others. To keep the data, specify ${full} first${force}`;
  return new ControlError('would-lose-data', `${words}; ${remedy}`);
}
