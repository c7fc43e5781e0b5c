/** What a LEG may be, and who opens each kind. */
import { lstatSync } from 'node:fs';
import type { Clock, Log } from '../../core/base/ports.ts';
import type { CacheMode } from '../../core/control/cache.ts';
import { isRemoteLeg } from '../../core/control/leg-name.ts';
import type { Loop } from '../../core/block/loop.ts';
import type { SavedFingerprint } from '../../core/remote/fingerprints.ts';
import { parseNbdUri } from '../../core/nbd/uri.ts';
import type { Writer } from '../../core/nbd/writer.ts';
import { openFileDevice } from '../fsio/open-file.ts';
import type { FileDevice } from '../fsio/file-device.ts';
import { openRemoteLeg, type RemoteLeg, type RemoteLegSpec } from '../remote/leg.ts';
import type { QueueLimits } from '../../core/block/limits.ts';

/** An open leg: a device, and how it is given back. */
export type LegDevice = FileDevice | RemoteLeg;

/** An open leg, as it crosses threads. */
export interface LegHandle {
  readonly path: string;
  /** Of this opening: who has a device of it tells it by this, and not by its descriptor. */
  readonly openId: number;
  /** Stays the control thread's to close, and to hold the lock with; -1 for a remote leg. */
  readonly fd: number;
  /** More descriptions of the same file: see daemon/uring/sync-batcher.ts. */
  readonly syncFds: readonly number[];
  /** Opened with O_DIRECT. */
  readonly direct: boolean;
  readonly sectors: number;
  readonly limits: QueueLimits;
  /** Another server's export: its connections come by message. */
  readonly remote: RemoteLegSpec | null;
}

export interface OpenLegOptions {
  readonly loop: Loop;
  readonly clock: Clock;
  readonly log: Log;
  readonly readOnly: boolean;
  /** Where nothing is: make it, this long. Only a file can be made. */
  readonly createBytes: number | null;
  /** Of files and block devices; undefined: their kind's default. */
  readonly cache: CacheMode | undefined;
  /** Of block devices: see `OpenFileOptions`. */
  readonly maxBlockBytes?: number | undefined;
  /** Of a remote leg: what it must hold, as far as that is known. */
  readonly remembered?: readonly SavedFingerprint[];
  readonly hasContentChanged?: boolean;
  readonly writer?: Writer | undefined;
}

/** What is wrong with the words of a leg, whatever is there; undefined: nothing. */
export function validateLegName(leg: string): string | undefined {
  const uri = isRemoteLeg(leg) ? parseNbdUri(leg) : null;
  return typeof uri === 'string' ? uri : undefined;
}

/** A file, a disk or an export. @throws OpenError */
export function openLeg(leg: string, options: OpenLegOptions): Promise<LegDevice> {
  return isRemoteLeg(leg) ? openRemoteLeg(leg, options) : openFile(leg, options);
}

function openFile(leg: string, options: OpenLegOptions): Promise<FileDevice> {
  const { loop, readOnly, createBytes, cache, maxBlockBytes } = options;
  const create = createBytes === null ? {} : { create: { sizeBytes: createBytes } };
  return openFileDevice(leg, { loop, readOnly, exclusive: true, ...create, cache, maxBlockBytes });
}

/** Where nobody can look there may be something. */
export function pathMayExist(path: string): boolean {
  try {
    return lstatSync(path, { throwIfNoEntry: false }) !== undefined;
  } catch {
    return true;
  }
}
