/**
 * Opens one leg: a file, a block device or an NBD export.
 *
 * The control thread opens and closes all legs. With the
 * io_uring engine, a worker thread performs the I/O and receives a `LegHandle`.
 */
import { lstat } from 'node:fs/promises';
import { SILENT_LOG, type Clock, type Log } from '../../core/base/ports.ts';
import type { CacheMode } from '../../core/control/cache.ts';
import { isLegUri } from '../../core/control/leg-name.ts';
import type { Loop } from '../../core/block/loop.ts';
import type { SavedFingerprint } from '../../core/remote/fingerprints.ts';
import { parseNbdUri } from '../../core/nbd/uri.ts';
import type { WriterRequest } from '../../core/nbd/writer.ts';
import { openFileDevice } from '../host/files/open-file.ts';
import type { FileDevice } from '../host/files/file-device.ts';
import { openRemoteLeg, type RemoteLeg, type RemoteLegSpec } from '../nbd/remote/leg.ts';
import type { Storage } from '../host/os/filesystem.ts';
import { getErrorCode } from '../host/os/system-error.ts';
import { NODE_CLOCK } from '../host/os/timing.ts';
import type { QueueLimits } from '../../core/block/limits.ts';

export type LegDevice = FileDevice | RemoteLeg;

/** Describes an open leg as plain data that can be sent to another thread. */
export interface LegHandle {
  readonly path: string;
  /**
   * Identifies this particular open of the leg. The ID changes when the leg is reopened, whereas
   * `fd` may be reused.
   */
  readonly openId: number;
  /**
   * The file descriptor, or -1 for a remote leg. The control thread owns the descriptor and holds
   * the lock through it.
   */
  readonly fd: number;
  /**
   * Additional open file descriptions of the same file, for flushes. See
   * daemon/engine/uring/sync-batcher.ts.
   */
  readonly syncFds: readonly number[];
  readonly direct: boolean;
  /** The one of `syncFds` that reads past the cache, or -1. See daemon/host/files/uncached-read.ts. */
  readonly uncachedFd: number;
  /** The filesystem or disk of a local leg, or null for a remote leg. */
  readonly storage: Storage | null;
  readonly sectors: number;
  readonly limits: QueueLimits;
  /**
   * The description of a remote leg, or null for a local one. The connections are passed in
   * separate messages.
   */
  readonly remote: RemoteLegSpec | null;
}

export interface OpenLegOptions {
  readonly loop: Loop;
  readonly clock: Clock;
  readonly log: Log;
  readonly readOnly: boolean;
  /** The size of the file to create if the path does not exist, or null to create nothing. */
  readonly createBytes: number | null;
  readonly cache: CacheMode | undefined;
  readonly defersWrites?: boolean;
  /** The largest logical block size to present for a block device. See `OpenFileOptions`. */
  readonly maxBlockBytes?: number | undefined;
  /**
   * Fingerprints (hashes of sample blocks) of data that a remote leg held when it was last open,
   * and must still hold.
   */
  readonly remembered?: readonly SavedFingerprint[];
  /** True if the remote leg is already known to have different content than before. */
  readonly hasContentChanged?: boolean;
  /**
   * The identity that the mirror presents to the server of a remote leg, so that the server can
   * fence a host that ran the mirror earlier (core/nbd/writer.ts).
   */
  readonly writer?: WriterRequest | undefined;
}

/**
 * Returns an error message if `leg` is a malformed NBD URI, and otherwise undefined. Performs no
 * I/O.
 */
export function validateLegName(leg: string): string | undefined {
  const uri = isLegUri(leg) ? parseNbdUri(leg) : null;
  return typeof uri === 'string' ? uri : undefined;
}

/**
 * Opens a file or block device with an exclusive lock, or connects to an NBD export.
 * @throws OpenError
 */
export function openLeg(leg: string, options: OpenLegOptions): Promise<LegDevice> {
  return isLegUri(leg) ? openRemoteLeg(leg, options) : openFile(leg, options);
}

function openFile(leg: string, options: OpenLegOptions): Promise<FileDevice> {
  const { loop, readOnly, createBytes, cache, maxBlockBytes, defersWrites = false } = options;
  const create = createBytes === null ? {} : { create: { sizeBytes: createBytes } };
  return openFileDevice(leg, {
    loop,
    readOnly,
    exclusive: true,
    defersWrites,
    ...create,
    cache,
    maxBlockBytes,
  });
}

/** Returns false only if `path` certainly does not exist. An error such as EACCES yields true. */
export function pathMayExist(path: string): Promise<boolean> {
  return lstat(path).then(
    () => true,
    (error: unknown) => !['ENOENT', 'ENOTDIR'].includes(getErrorCode(error) ?? ''),
  );
}

/** Opens a leg for reading without locking it, so that the leg may be part of a running mirror. */
export function openLegReadOnly(path: string, loop: Loop): Promise<LegDevice> {
  const options = { loop, readOnly: true };
  if (!isLegUri(path)) return openFileDevice(path, { ...options, exclusive: false });
  return openRemoteLeg(path, { ...options, clock: NODE_CLOCK, log: SILENT_LOG });
}
