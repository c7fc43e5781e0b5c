// Follows the reports of the guest's workload (init.c) in the file that receives its console.
import { existsSync, readFileSync } from 'node:fs';

import { pollUntil } from '../../support/util/poll.ts';

const ERROR_LINE = /^.*(FAILED|I\/O error|EXT4-fs error|Kernel panic).*(?=\r)/m;

/** Every method throws if the guest has reported an I/O error or wrong data. */
export class GuestConsole {
  private readonly path: string;
  private readonly checkRunning: () => void;

  /** @param checkRunning throws if there is no point in waiting for more output */
  constructor(path: string, checkRunning: () => void = () => undefined) {
    this.path = path;
    this.checkRunning = checkRunning;
  }

  /** The number of writes that the guest has synced since it booted, or 0 before the first report in this file. */
  get syncedWrites(): number {
    const reports = this.read()
      .slice(-1000)
      .matchAll(/^synced (\d+)\r?\n/gm);
    return Number([...reports].at(-1)?.[1] ?? 0);
  }

  /** Waits until the guest has synced and verified `count` more writes. */
  async waitForWrites(count: number): Promise<void> {
    await this.waitUntil('the guest writes', () => this.syncedWrites > 0);
    const goal = this.syncedWrites + count;
    await this.waitUntil(`the guest has synced ${goal} writes`, () => this.syncedWrites >= goal);
  }

  /** Waits until the guest sees a disk of this size. */
  waitForSize(sizeBytes: number): Promise<void> {
    return this.waitUntil('the guest sees the new size', () =>
      this.read().includes(`size ${sizeBytes}\r`),
    );
  }

  private waitUntil(what: string, condition: () => boolean): Promise<void> {
    const check = (): boolean => {
      this.checkRunning();
      return condition();
    };
    return pollUntil(check, {
      description: () => `${what}: ${this.read().slice(-1000)}`,
      intervalMs: 50,
    });
  }

  private read(): string {
    const text = existsSync(this.path) ? readFileSync(this.path, 'latin1') : '';
    const [error] = ERROR_LINE.exec(text) ?? [];
    if (error !== undefined) throw new Error(`the guest has reported: ${error}`);
    return text;
  }
}
