/** STATE/attached.json: which /dev/nbdN are ours, for the daemon that comes after a crash. */
import { rmSync, symlinkSync } from 'node:fs';
import { join } from 'node:path';
import * as z from 'zod';
import type { Log } from '../../core/base/ports.ts';
import { readVolatileJson, writeVolatileJson } from '../os/volatile-json.ts';
import { describeError } from '../os/system-error.ts';

const nonNegativeInt = z.int().nonnegative();

const attachedDeviceSchema = z.strictObject({
  index: nonNegativeInt,
  /** The device's name, which is the export's. */
  name: z.string(),
  connections: z.int().positive(),
  timeoutSeconds: z.int().positive(),
  deadSeconds: z.int().positive(),
  sizeBytes: nonNegativeInt,
  /** What /sys/block/nbdN/pid said: whoever connected the device anew has another. */
  pid: nonNegativeInt,
});

const attachStateSchema = z.strictObject({
  format: z.literal(1),
  bootId: z.string(),
  attached: z.array(attachedDeviceSchema),
});

export type AttachedDevice = z.infer<typeof attachedDeviceSchema>;

export function getAttachStatePath(dir: string): string {
  return join(dir, 'attached.json');
}

/**
 * Who uninstalls dmiod does not know where its state directory is: a link in the service's runtime directory
 * says so (scripts/system/left-attached). `runtimeDir`: as systemd names it, if it has made one.
 */
export function linkAttachState(runtimeDir: string | undefined, stateDir: string, log: Log): void {
  const [dir] = runtimeDir?.split(':') ?? [];
  if (dir === undefined) return;
  const link = getAttachStatePath(dir);
  try {
    rmSync(link, { force: true });
    symlinkSync(getAttachStatePath(stateDir), link);
  } catch (error) {
    log.warn(
      { path: link, reason: describeError(error) },
      'cannot link the list of attachments; the uninstaller will not detect attached devices',
    );
  }
}

export function writeAttachState(
  path: string,
  bootId: string,
  attached: readonly AttachedDevice[],
): void {
  writeVolatileJson(path, attached.length === 0 ? null : { format: 1, bootId, attached });
}

/** Those of this boot. */
export function readAttachState(path: string, bootId: string): readonly AttachedDevice[] {
  const state = readVolatileJson(path, attachStateSchema);
  return state?.bootId === bootId ? state.attached : [];
}
