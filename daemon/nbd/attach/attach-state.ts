/**
 * Reads and writes attached.json in the daemon's runtime directory. The file lists the /dev/nbdN
 * devices that the daemon has attached (connected to its own NBD exports). The kernel keeps these
 * devices when the daemon stops or crashes, and the daemon uses the file to reconnect them when it
 * starts again. The file is valid only for the boot in which it was written.
 */
import { join } from 'node:path';
import * as z from 'zod';
import { readVolatileJson, writeVolatileJson } from '../../host/os/state-reader.ts';

/**
 * The default request timeout. The kernel resends a request that gets no reply within this time, so
 * I/O can pause this long after a crash of the daemon.
 */
export const DEFAULT_TIMEOUT_SECONDS = 10;
/**
 * The default dead-connection timeout. While the daemon is down, I/O waits this long and then
 * fails.
 */
export const DEFAULT_DEAD_CONN_SECONDS = 300;

const nonNegativeInt = z.int().nonnegative();

const attachedDeviceSchema = z.strictObject({
  index: nonNegativeInt,
  /** The name of the dmiod device, which is also the name of its export. */
  name: z.string(),
  /**
   * For a snapshot, `DEVICE@ID`. Reconnects use this instead of `name`, which may by then belong to
   * a newer snapshot with different content.
   */
  exportName: z.string().optional(),
  connections: z.int().positive(),
  timeoutSeconds: z.int().positive(),
  deadSeconds: z.int().positive(),
  sizeBytes: nonNegativeInt,
  /**
   * The value of /sys/block/nbdN/pid after attaching. A different value means that another process
   * has connected the nbd device since.
   */
  pid: nonNegativeInt,
});

const attachStateSchema = z.strictObject({
  format: z.literal(1),
  bootId: z.string(),
  attached: z.array(attachedDeviceSchema),
});

/**
 * One attachment. `index` is the N of /dev/nbdN. `timeoutSeconds` is the kernel's request timeout,
 * and `deadSeconds` is how long I/O waits for a new connection before failing.
 */
export type AttachedDevice = z.infer<typeof attachedDeviceSchema>;

export function getAttachStatePath(dir: string): string {
  return join(dir, 'attached.json');
}

/** Replaces the file atomically, or removes it if nothing is attached. */
export function writeAttachState(
  path: string,
  bootId: string,
  attached: readonly AttachedDevice[],
): void {
  writeVolatileJson(path, attached.length === 0 ? null : { format: 1, bootId, attached });
}

/**
 * Returns the recorded attachments. The list is empty if the file is missing or from a boot other
 * than `bootId`.
 * @throws ControlError with code `io` if the file cannot be read
 */
export function readAttachState(path: string, bootId: string): readonly AttachedDevice[] {
  const remedy = 'Disconnect each /dev/nbdN of dmiod with nbd-client -d, and then delete the file';
  const state = readVolatileJson(
    { path, kind: 'list of attached devices', remedy },
    attachStateSchema,
  );
  return state?.bootId === bootId ? state.attached : [];
}
