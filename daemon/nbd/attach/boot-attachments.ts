// Finds the devices for which `dmio attach --persistent` has enabled dmiod-attach@NAME.service.
import { readdir } from 'node:fs/promises';
import { isSystemError } from '../../../core/base/expected-errors.ts';
import { getErrorCode } from '../../host/os/system-error.ts';
import { withTimeout } from '../../host/os/timing.ts';

/** The directory in which `systemctl enable` creates the links of that unit. */
export const ENABLED_UNITS_DIR = '/etc/systemd/system/sysinit.target.wants';
const READ_TIMEOUT_MS = 1000;

/** Reads the links of the enabled units, because systemctl can hang on a host that is in trouble. */
export class BootAttachments {
  private readonly unitsDir: string;
  private names: readonly string[] = [];
  /** Callers share the read in flight, so that a hung system disk occupies only one thread. */
  private reading: Promise<void> | null = null;

  constructor(unitsDir: string) {
    this.unitsDir = unitsDir;
  }

  /** Returns the names of the devices. If the system disk fails or hangs, returns the previous answer. */
  async list(): Promise<readonly string[]> {
    this.reading ??= this.read().finally(() => (this.reading = null));
    await withTimeout(this.reading, READ_TIMEOUT_MS);
    return this.names;
  }

  private async read(): Promise<void> {
    try {
      const units = await readdir(this.unitsDir);
      // A name with `@` is that of a snapshot, which has no status of its own.
      this.names = units.flatMap((unit) => /^dmiod-attach@([^@]+)\.service$/.exec(unit)?.[1] ?? []);
    } catch (error) {
      if (!isSystemError(error)) throw error;
      if (getErrorCode(error) === 'ENOENT') this.names = [];
    }
  }
}
