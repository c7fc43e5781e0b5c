/**
 * Decides what it means if a leg fails while a device starts, which depends on why the leg is being opened.
 *
 * An unusable leg is treated exactly like an absent one. It makes no difference whether the leg fails when it
 * is opened, when its superblock is read, or when it is claimed. A leg that another writer uses or has taken
 * over is not unusable, because that writer may be running the mirror.
 */
import { isLegUri } from '../../core/control/leg-name.ts';
import { isLegUnavailable } from '../host/files/classify-open-error.ts';
import { validateNewLegPath } from '../host/files/open-file.ts';
import { OpenError } from '../host/files/open-error.ts';

/** Every leg must open: for a new device or leg, and for any device that is not a mirror. */
export interface RequireAll {
  readonly kind: 'require-all';
  /** The size with which missing files are created, if any are to be created. */
  readonly createBytes?: number | undefined;
  /** A leg that is opened first, and whose size is the default for `createBytes`. */
  readonly createLike?: string | undefined;
  /** Advice on creating a missing file, which is appended to the error. */
  readonly createHint?: string;
}

export type OpenPurpose =
  | RequireAll
  /** An operator has listed the legs of an existing mirror. */
  | { readonly kind: 'assemble' }
  /** A mirror starts from its device record, degraded if necessary. Its legs are claimed at once. */
  | {
      readonly kind: 'restart';
      /** The failed and stale legs, which the mirror does not need. */
      readonly inactiveLegs: readonly string[];
      /** True if the mirror continues without a leg that another host has taken over. */
      readonly survivesTakeover: boolean;
    };

/**
 * Decides whether the device may start without a leg that has failed with `error`. A `suspect`
 * leg is missing too, but the caller must still check that its absence is harmless: a leg that
 * an operator has named may be the only current one, and a contested leg may be in use by another dmiod.
 */
export function classifyOpenFailure(
  path: string,
  error: OpenError,
  { purpose, readOnly }: { readonly purpose: OpenPurpose; readonly readOnly: boolean },
): 'missing' | 'suspect' | 'fatal' {
  switch (purpose.kind) {
    case 'require-all':
      return 'fatal';
    case 'assemble':
      return isLegUnavailable(error) ? 'suspect' : 'fatal';
    case 'restart': {
      const { code } = error;
      if (isDispensable(path, code, purpose) || isLegUnavailable(error)) return 'missing';
      return !readOnly && code === 'contested' ? 'suspect' : 'fatal';
    }
  }
}

/** Returns true if a restarting mirror has no use for a leg, even though the leg may exist. */
function isDispensable(
  path: string,
  errorCode: string,
  { inactiveLegs, survivesTakeover }: Extract<OpenPurpose, { kind: 'restart' }>,
): boolean {
  return inactiveLegs.includes(path) || (survivesTakeover && errorCode === 'taken-over');
}

/** Returns `error`, with advice on creating the file if such advice applies. */
export async function addOpenHint(
  path: string,
  error: OpenError,
  purpose: OpenPurpose,
): Promise<OpenError> {
  const { code, message } = error;
  if (isLegUri(path)) return error;
  if (purpose.kind !== 'require-all' || code !== 'missing') return error;
  const { createBytes, createLike, createHint = '' } = purpose;
  if (createBytes !== undefined || createLike !== undefined || createHint === '') return error;
  return new OpenError(code, `${message}; ${(await validateNewLegPath(path)) ?? createHint}`);
}
