/**
 * Constructs a `MetadataSpec` from the options `--log` and `--metadata`, and says what each
 * metadata mode is capable of.
 */
import { resolve } from 'node:path';
import { ControlError } from '../../core/control/error.ts';

/** The prefix of a metadata directory on the command line. */
export const EXTERNAL_PREFIX = 'external:';

/**
 * Where a mirror stores its metadata.
 *
 * - `native`: superblocks and bitmaps at the end of each leg.
 * - `external`: the same metadata in a file in `dir`.
 * - `core`: nowhere. The dirty bits exist only in memory.
 */
export type MetadataSpec =
  { readonly mode: 'native' | 'core' } | { readonly mode: 'external'; readonly dir: string };

export interface MetadataCapabilities {
  /**
   * True if each leg has a superblock, which identifies the leg and records the leg states. Only
   * such a mirror can store checksums.
   */
  readonly isOnLegs: boolean;
  /** True if the mirror has no stored metadata, from which `dmio assemble` could start it. */
  readonly isVolatile: boolean;
  /** The directory of a mirror state file that also holds the bitmaps, or null. */
  readonly stateDir: string | null;
}

/** Returns the capabilities of a mode. A device without a mirror (null) has none. */
export function getCapabilities(metadata: MetadataSpec | null): MetadataCapabilities {
  return {
    isOnLegs: metadata?.mode === 'native',
    isVolatile: metadata?.mode === 'core',
    stateDir: metadata?.mode === 'external' ? metadata.dir : null,
  };
}

export const NATIVE_METADATA: MetadataSpec = { mode: 'native' };
export const CORE_METADATA: MetadataSpec = { mode: 'core' };

export interface MetadataOptions {
  /** `native` or `core`. Only `dmio serve` has this option. */
  readonly log?: string | undefined;
  /** Where the native log is stored: `internal` (on the legs) or `external:DIR`. */
  readonly metadata?: string | undefined;
}

/**
 * Returns the mode that the options select, or undefined if neither option is given. A relative
 * path is resolved against `cwd`.
 * @throws ControlError with code `bad-argument` if an option is malformed or the two conflict
 */
export function parseMetadataOptions(
  { log, metadata }: MetadataOptions,
  cwd: string,
): MetadataSpec | undefined {
  const [, dir] = /^external:([^\0\n\r]+)$/.exec(metadata ?? '') ?? [];
  const refuse = (message: string): ControlError => new ControlError('bad-argument', message);
  if (log !== undefined && log !== 'core' && log !== 'native')
    throw refuse(`log ${JSON.stringify(log)}: expected native or core`);
  if (dir === undefined && metadata !== undefined && metadata !== 'internal')
    throw refuse(`metadata ${JSON.stringify(metadata)}: expected internal or external:DIR`);
  if (metadata !== undefined && (log ?? 'native') !== 'native')
    throw refuse(`metadata ${metadata} requires the native log. Use --log native`);
  if (dir !== undefined) return { mode: 'external', dir: resolve(cwd, dir) };
  if (log === 'core') return CORE_METADATA;
  return (log ?? metadata) === undefined ? undefined : NATIVE_METADATA;
}

export function formatMetadataLocation(spec: MetadataSpec): string {
  if (spec.mode === 'external') return EXTERNAL_PREFIX + spec.dir;
  return spec.mode === 'native' ? 'internal' : 'none';
}

/**
 * Refuses a read-only mirror with external metadata, because such a mirror locks and updates its
 * state file, and resyncs its legs.
 * @throws ControlError with code `bad-argument`
 */
export function checkReadOnlyAllowed(readOnly: boolean, metadata: MetadataSpec | null): void {
  if (!readOnly || metadata?.mode !== 'external') return;
  throw new ControlError(
    'bad-argument',
    '--read-only cannot be used with external metadata. To restrict clients to reading, use allow-read',
  );
}
