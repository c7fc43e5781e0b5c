/**
 * Legs on other machines that are there only when a device has been started: their server is, or the network; or it is
 * done with what a daemon had sent that was killed.
 */
import { setTimeout as sleep } from 'node:timers/promises';

import type { Log } from '../../../core/base/ports.ts';
import { isLegUri, lowerNameOf } from '../../../core/control/leg-name.ts';
import { mayBeThere, wasExportInUse } from '../../remote/leg.ts';
import { reasonOf } from '../../os/system-error.ts';
import type { DeviceStatus } from '../../../core/control/status.ts';

const FIRST_PAUSE_MS = 250;
const LONGEST_PAUSE_MS = 10_000;

/** Of the `DeviceManager` what is needed here. */
interface Devices {
  has(name: string): boolean;
  isFailed(name: string): boolean;
  awaitsLegs(name: string): boolean;
  status(name: string): Promise<readonly Pick<DeviceStatus, 'legs'>[]>;
  legsOf(name: string): { readd(leg: string, by: 'itself'): Promise<unknown> };
}

export interface AbsentAtStartOptions {
  readonly manager: Devices;
  readonly log: Log;
  /** Another try with a device that is failed. */
  startAgain(name: string): Promise<void>;
}

/** One that may be there later than the daemon: on another machine, or a device with such a leg. */
export function mayComeLater(leg: string): boolean {
  return isLegUri(leg) || lowerNameOf(leg) !== undefined;
}

export class AbsentAtStart {
  private readonly options: AbsentAtStartOptions;
  private isOver = false;

  constructor(options: AbsentAtStartOptions) {
    this.options = options;
  }

  stop(): void {
    this.isOver = true;
  }

  /** After the first try to start the device; `legs` are all that it names. */
  follow(name: string, legs: readonly string[]): void {
    const late = legs.filter(mayComeLater);
    if (late.length === 0) return;
    // Whatever is wrong with one device, the others serve.
    this.see(name, late).catch((error: unknown) => {
      this.options.log.error(
        { device: name, why: reasonOf(error) },
        'stopped waiting for legs that were missing at startup',
      );
    });
  }

  private async see(name: string, late: readonly string[]): Promise<void> {
    await this.startLate(name, late);
    await Promise.all(late.filter(wasExportInUse).map((leg) => this.takeIn(name, leg)));
  }

  private async startLate(name: string, late: readonly string[]): Promise<void> {
    const { manager } = this.options;
    for (let pauseMs = FIRST_PAUSE_MS; manager.awaitsLegs(name); pauseMs = nextPause(pauseMs)) {
      await sleep(pauseMs, undefined, { ref: false });
      const isAnyThere = (await Promise.all(late.map((leg) => this.isThere(leg)))).includes(true);
      if (this.isOver) return;
      // What fails is in the log, and in the device's status.
      if (isAnyThere && manager.awaitsLegs(name)) {
        await this.options.startAgain(name).catch(() => undefined);
      }
    }
  }

  private async isThere(leg: string): Promise<boolean> {
    const { manager } = this.options;
    const lower = lowerNameOf(leg);
    return lower === undefined ? mayBeThere(leg) : manager.has(lower) && !manager.isFailed(lower);
  }

  /**
   * The mirror was started without it, because a daemon that was killed had used it till then: it waits for no turn,
   * and for no operator, unless one has failed it.
   */
  private async takeIn(name: string, leg: string): Promise<void> {
    const { manager, log } = this.options;
    const isGone = (): boolean => this.isOver || !manager.has(name);
    try {
      for (let pauseMs = FIRST_PAUSE_MS; !isGone(); pauseMs = nextPause(pauseMs)) {
        const [status] = await manager.status(name);
        const found = status?.legs.find((one) => one.leg === leg);
        if (found?.state !== 'missing' || found.failedByHand) return;
        if (await mayBeThere(leg)) {
          await manager.legsOf(name).readd(leg, 'itself');
          return;
        }
        await sleep(pauseMs, undefined, { ref: false });
      }
    } catch (error) {
      if (isGone()) return;
      log.warn({ device: name, leg, why: reasonOf(error) }, 'cannot re-add the leg');
    }
  }
}

function nextPause(pauseMs: number): number {
  return Math.min(2 * pauseMs, LONGEST_PAUSE_MS);
}
