/**
 * Finds out and remembers which attached devices have failed I/O in the kernel. After such an error, ext4
 * stays read-only and XFS stays shut down, even if the mirror below is in sync again.
 *
 * The kernel fails a request in two cases. The daemon sees the first case, an error reply. In the second,
 * the request has waited for a connection for the whole dead-connection timeout, usually while no daemon
 * was running. The kernel counts no errors, but it adds the duration of every finished request to the
 * disk's statistics. The daemon therefore keeps a sample of that total from the last time when the nbd
 * device had a connection. I/O has failed if both the time since the sample and the growth of the total
 * have reached the timeout.
 *
 * For example, with a timeout of 300 s, an outage of 200 s fails nothing, and neither does an outage of
 * an hour on an idle filesystem. After a crash, the sample can be a quarter of the timeout older than the
 * outage, so an outage of 250 s under load may be reported although nothing has failed.
 *
 * The findings are stored in attached-io.json in the runtime directory, and last until a reboot.
 */
import * as z from 'zod';
import type { Log } from '../../../core/base/ports.ts';
import { readVolatileJson, writeVolatileJson } from '../../host/os/state-reader.ts';
import { describeError } from '../../host/os/system-error.ts';
import type { AttachedDevice } from './attach-state.ts';
import type { NbdSysfs } from './nbd-sysfs.ts';

/** Allows for the rounding of the kernel's timer. */
const TIMEOUT_SHARE = 0.95;

const entrySchema = z.object({
  name: z.string(),
  /** As in `AttachedDevice`. Tells whether the sample belongs to the current attachment. */
  pid: z.int(),
  /** The time of the sample on CLOCK_MONOTONIC, which all processes and the kernel's timeout share. */
  connectedAtMs: z.number(),
  /** The result of `NbdSysfs.readRequestTimeMs` at that time. */
  requestTimeMs: z.number().nullable(),
  /** Set after a failure: the command that attaches the device again with the same settings. */
  recovery: z.string().nullable(),
});
const fileSchema = z.object({
  format: z.literal(1),
  bootId: z.string(),
  devices: z.array(entrySchema),
});
type Entry = z.infer<typeof entrySchema>;

interface IoErrorsOptions {
  /** The path of attached-io.json. */
  readonly path: string;
  readonly sysfs: Pick<NbdSysfs, 'bootId' | 'readRequestTimeMs'>;
  readonly log: Log;
  formatRecovery(attached: AttachedDevice): string;
  /** Called when a device has its first failure since it was attached or acknowledged. */
  onFailedIo(attached: AttachedDevice): void;
  /** Replaces CLOCK_MONOTONIC in tests. */
  readonly nowMs?: () => number;
}

/** Tracks the I/O errors of all attachments, by device name. */
export class IoErrors {
  private readonly options: IoErrorsOptions;
  private readonly nowMs: () => number;
  private readonly entries = new Map<string, Entry>();

  constructor(options: IoErrorsOptions) {
    this.options = options;
    this.nowMs = options.nowMs ?? (() => Number(process.hrtime.bigint() / 1_000_000n));
  }

  /**
   * Loads what the previous daemon found during this boot. If the file is unreadable, all of `attached`
   * count as failed, so that a damaged file neither stops I/O nor hides an error.
   */
  load(attached: readonly AttachedDevice[]): void {
    const { path, sysfs, log } = this.options;
    try {
      const remedy = 'Check the filesystems on the attached devices';
      const file = readVolatileJson({ path, kind: 'list of I/O errors', remedy }, fileSchema);
      if (file?.bootId !== sysfs.bootId) return;
      for (const entry of file.devices) this.entries.set(entry.name, entry);
    } catch (error) {
      log.error({}, describeError(error));
      for (const one of attached) this.recordFailure(one);
    }
  }

  /** Returns the command that attaches a device again after its detach, or null if its I/O has not failed. */
  findRecovery(name: string): string | null {
    return this.entries.get(name)?.recovery ?? null;
  }

  /** Takes a new sample. Call this only while the nbd device has a connection, and after `checkOutage`. */
  recordConnected(attached: AttachedDevice): void {
    this.store(attached, this.findRecovery(attached.name));
  }

  /** Records a failure if requests have timed out since the last sample. */
  checkOutage(attached: AttachedDevice): void {
    const sample = this.entries.get(attached.name);
    const timeoutMs = 1000 * attached.deadSeconds * TIMEOUT_SHARE;
    if (sample?.pid !== attached.pid || this.nowMs() - sample.connectedAtMs < timeoutMs) return;
    const before = sample.requestTimeMs;
    const now = this.options.sysfs.readRequestTimeMs(attached.index);
    // Without statistics, nothing shows that the device was idle. The kernel prints 32 bits of the total.
    if (before === null || now === null || (now - before) >>> 0 >= timeoutMs)
      this.recordFailure(attached);
  }

  recordFailure(attached: AttachedDevice): void {
    if (this.findRecovery(attached.name) !== null) return;
    this.store(attached, this.options.formatRecovery(attached));
    this.options.onFailedIo(attached);
  }

  /** Forgets the errors and the sample of a device. */
  forget(name: string): void {
    if (this.entries.delete(name)) this.save();
  }

  private store({ name, pid, index }: AttachedDevice, recovery: string | null): void {
    const requestTimeMs = this.options.sysfs.readRequestTimeMs(index);
    const connectedAtMs = this.nowMs();
    this.entries.set(name, { name, pid, connectedAtMs, requestTimeMs, recovery });
    this.save();
  }

  private save(): void {
    const { path, sysfs, log } = this.options;
    const devices = [...this.entries.values()];
    try {
      writeVolatileJson(
        path,
        devices.length === 0 ? null : { format: 1, bootId: sysfs.bootId, devices },
      );
    } catch (error) {
      log.warn({ path, reason: describeError(error) }, 'cannot save the list of I/O errors');
    }
  }
}
