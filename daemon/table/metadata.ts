/**
 * Constructs a `MetadataSpec` from the options `--log` and `--metadata`, and says what each
 * metadata mode is capable of.
 *
 * Code that depends on the mode either asks for a capability here, or calls the mode's
 * implementation (devices/metadata/mode.ts). No other code compares modes.
 */
import { resolve } from 'node:path';
import { ControlError } from '../../core/control/error.ts';
import { EXTERNAL_PREFIX, type MetadataSpec } from '../../core/dm/target-mirror.ts';

export interface MetadataCapabilities {
  /**
   * True if each leg has a superblock, which identifies the leg and records the leg states. Only
   * such a mirror can store checksums.
   */
  readonly isOnLegs: boolean;
  /** True if `dmio assemble` can start the mirror from its metadata, without a device record. */
  readonly canAssemble: boolean;
  /** True if the mirror stores nothing outside the daemon's state directory. */
  readonly isVolatile: boolean;
  /** The path of a device that holds the write-intent bitmap and is opened with the legs, or null. */
  readonly logDevice: string | null;
  /** The directory of a mirror state file that also holds the bitmaps, or null. */
  readonly stateDir: string | null;
}

/** Returns the capabilities of a mode. A device without a mirror (null) has none. */
export function getCapabilities(metadata: MetadataSpec | null): MetadataCapabilities {
  return {
    isOnLegs: metadata?.mode === 'native',
    canAssemble: metadata?.mode === 'native' || metadata?.mode === 'external',
    isVolatile: metadata?.mode === 'core',
    logDevice: metadata?.mode === 'disk' ? metadata.path : null,
    stateDir: metadata?.mode === 'external' ? metadata.dir : null,
  };
}

export const NATIVE_METADATA: MetadataSpec = { mode: 'native' };
export const CORE_METADATA: MetadataSpec = { mode: 'core' };

/** The options that select a mode, as the user wrote them. */
export interface MetadataOptions {
  /** `native`, `core` or `disk=PATH`. */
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
  const [, path] = /^disk=([^\0\n\r]+)$/.exec(log ?? '') ?? [];
  const [, dir] = /^external:([^\0\n\r]+)$/.exec(metadata ?? '') ?? [];
  const refuse = (message: string): ControlError => new ControlError('bad-argument', message);
  if (path === undefined && log !== undefined && log !== 'core' && log !== 'native') {
    const expected = log.startsWith('disk=')
      ? 'disk=PATH with the path of a file or block device'
      : 'native, core or disk=PATH';
    throw refuse(`log ${JSON.stringify(log)}: expected ${expected}`);
  }
  if (dir === undefined && metadata !== undefined && metadata !== 'internal')
    throw refuse(`metadata ${JSON.stringify(metadata)}: expected internal or external:DIR`);
  if (metadata !== undefined && (log ?? 'native') !== 'native')
    throw refuse(`metadata ${metadata} requires the native log. Use --log native`);
  if (path !== undefined) return { mode: 'disk', path: resolve(cwd, path) };
  if (dir !== undefined) return { mode: 'external', dir: resolve(cwd, dir) };
  if (log === 'core') return CORE_METADATA;
  return (log ?? metadata) === undefined ? undefined : NATIVE_METADATA;
}

/** Returns the options that select a mode. This is the inverse of `parseMetadataOptions`. */
export function formatMetadataOptions(spec: MetadataSpec): { log: string; metadata: string } {
  if (spec.mode === 'external') return { log: 'native', metadata: EXTERNAL_PREFIX + spec.dir };
  return { log: spec.mode === 'disk' ? `disk=${spec.path}` : spec.mode, metadata: 'internal' };
}
