// Updates the transfer log of a stopped daemon, so that the daemon does not count a damaged image after its start.
import { closeSync } from 'node:fs';
import { basename, join } from 'node:path';
import type { TransferStatus } from '../../../core/control/transfers.ts';
import { systemCalls } from '../../../daemon/host/os/syscalls.ts';
import { tryReadDir } from '../../../daemon/host/os/try-read.ts';
import { DEFAULT_STATE_DIR, loadConfig } from '../../../daemon/service/config/load.ts';
import { StateCache } from '../../../daemon/state/cache.ts';
import { lockStateDir, TRANSFERS_DIR } from '../../../daemon/state/store.ts';
import { TransferLog } from '../../../daemon/state/transfer-log.ts';

/** The transfer log in the configured state directory. */
export class StoredTransferLog {
  private readonly stateDir = loadConfig(undefined, true)['state-dir'] ?? DEFAULT_STATE_DIR;
  private readonly dir = join(this.stateDir, TRANSFERS_DIR);
  private readonly cache = new StateCache();

  /** Returns the transfers of each device, or nothing if this user can see no log. */
  list(): { name: string; transfers: readonly Pick<TransferStatus, 'kind' | 'peer'>[] }[] {
    return tryReadDir(this.dir)
      .filter((file) => file.endsWith('.json'))
      .map((file) => basename(file, '.json'))
      .map((name) => ({ name, transfers: this.open().tryLoad(name) ?? [] }));
  }

  /**
   * Like `TransferLog.recordListing`, under the daemon's lock.
   * @throws ControlError with code `address-in-use` if a daemon has started meanwhile
   */
  async recordListing(...args: Parameters<TransferLog['recordListing']>): Promise<void> {
    const lockFd = lockStateDir(this.stateDir, systemCalls());
    try {
      await this.open().recordListing(...args);
    } finally {
      closeSync(lockFd);
    }
  }

  /** Raises no events, because the monitor learns of a failure from the status. */
  private open(): TransferLog {
    return new TransferLog(this.dir, () => undefined, this.cache);
  }
}
