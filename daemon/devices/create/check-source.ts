/**
 * Legs that hold nothing yet, among others that do: files that are to be made, or were a moment ago. A set whose
 * first leg file is lost looks like that when it is started by the command that made it.
 */
import { ControlError } from '../../../core/control/error.ts';
import { splitWords } from '../../../core/dm/args.ts';
import type { DeviceRequest } from './spec.ts';
import { isMirrorTable, listLegPaths, parseTableText } from '../../table/table.ts';
import { classifyLegContent, statLeg, isMissingOrEmpty } from '../../legs/blank-check.ts';

/** What is new among the legs of a new mirror. */
export interface NewLegsInfo {
  /** All were made a moment ago: zeros everywhere. */
  readonly allCreated: boolean;
  /** Why the mirror must not be made of them; undefined: it may. */
  readonly sourceError: ControlError | undefined;
}

/** The legs of a new mirror; `areEqual`: the word that calls them so. None: it is something else. */
export function getRequestedMirror({ mirror, table = '', assumeClean }: DeviceRequest): {
  readonly legs: readonly string[];
  readonly assumeCleanOption: string | null;
} {
  if (mirror !== undefined)
    return { legs: mirror, assumeCleanOption: assumeClean ? '--assume-clean' : null };
  if (table === '' || !isMirrorTable(parseTableText(table)))
    return { legs: [], assumeCleanOption: null };
  return {
    legs: listLegPaths(table),
    assumeCleanOption: splitWords(table).includes('nosync') ? 'nosync' : null,
  };
}

/**
 * Why a mirror must not be made of these legs, as they are before anything is opened: a leg that is to be made
 * would be copied over one that holds data, or be called its copy. Undefined: it may.
 */
export async function validateSyncSource(
  request: DeviceRequest,
): Promise<ControlError | undefined> {
  const { mayCreate, sizeBytes, content, source } = request;
  const { legs, assumeCleanOption } = getRequestedMirror(request);
  if (legs.length === 0 || !mayCreate || sizeBytes === undefined) return undefined;
  const stats = await Promise.all(legs.map(statLeg));
  const emptyLeg = legs[stats.findIndex(isMissingOrEmpty)];
  // Only then is it worth a look into the others.
  const contents = emptyLeg === undefined ? [] : await Promise.all(legs.map(classifyLegContent));
  const dataLeg = legs[contents.indexOf('data')];
  if (emptyLeg === undefined || dataLeg === undefined) return undefined;
  const message = `leg ${emptyLeg} is missing or empty, but ${dataLeg} contains data`;
  if (assumeCleanOption !== null) {
    return new ControlError(
      'would-lose-data',
      `${message}, so the legs are not identical. Omit ${assumeCleanOption}`,
    );
  }
  // `serve --create` takes what is there, whatever it is; that is no word for what is not.
  const isForced = content.kind === 'take' && source !== 'serve';
  if (emptyLeg !== legs[0] || isForced) return undefined;
  const forceHint = source === 'serve' ? '' : ', or use --force to overwrite it';
  const hint = `the first leg would be copied over the others. To keep the data, specify ${dataLeg} first${forceHint}`;
  return new ControlError('would-lose-data', `${message}; ${hint}`);
}
