/** STATE/attached.json: which /dev/nbdN are ours, for the daemon that comes after a crash. */
import { rmSync, symlinkSync } from 'node:fs';
import { join } from 'node:path';
import * as z from 'zod';
import type { Log } from '../../core/base/ports.ts';
import { readSmallFile, writeSmallFile } from '../os/volatile-json.ts';
import { reasonOf } from '../os/system-error.ts';

const count = z.int().nonnegative();

const attachedDevice = z.strictObject({
  index: count,
  /** The device's name, which is the export's. */
  name: z.string(),
  connections: z.int().positive(),
  timeoutSeconds: z.int().positive(),
  deadSeconds: z.int().positive(),
  sizeBytes: count,
  /** What /sys/block/nbdN/pid said: whoever connected the device anew has another. */
  pid: count,
});

const record = z.strictObject({
  format: z.literal(1),
  bootId: z.string(),
  attached: z.array(attachedDevice),
});

export type AttachedDevice = z.infer<typeof attachedDevice>;

export function recordPathIn(folder: string): string {
  return join(folder, 'attached.json');
}

/**
 * Who uninstalls dmiod does not know where its state directory is: a link in the service's runtime directory
 * says so (scripts/system/left-attached). `runtimeFolder`: as systemd names it, if it has made one.
 */
export function linkRecord(runtimeFolder: string | undefined, stateFolder: string, log: Log): void {
  const [folder] = runtimeFolder?.split(':') ?? [];
  if (folder === undefined) return;
  const link = recordPathIn(folder);
  try {
    rmSync(link, { force: true });
    symlinkSync(recordPathIn(stateFolder), link);
  } catch (error) {
    log.warn(
      { path: link, reason: reasonOf(error) },
      'cannot link the list of attachments; the uninstaller will not detect attached devices',
    );
  }
}

export function writeRecord(
  path: string,
  bootId: string,
  attached: readonly AttachedDevice[],
): void {
  writeSmallFile(path, attached.length === 0 ? null : { format: 1, bootId, attached });
}

/** Those of this boot. */
export function readRecord(path: string, bootId: string): readonly AttachedDevice[] {
  const found = readSmallFile(path, record);
  return found?.bootId === bootId ? found.attached : [];
}
