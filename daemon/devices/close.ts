/**
 * Devices that go: woken first, for a suspended one would keep its clients waiting; gone for their users at once, off
 * their legs when nothing is under way there any more. Until then their names, like their legs, are nobody else's.
 */
import { setTimeout as sleep } from 'node:timers/promises';

import type { Log } from '../../core/base/ports.ts';
import { ControlError } from '../../core/control/error.ts';
import type { RemoveReport } from '../../core/control/status.ts';
import type { MirrorRecord } from '../../core/mirror/superblock/update.ts';
import { reasonOf } from '../os/system-error.ts';
import type { Device } from './device.ts';
import { refuseHeld } from '../legs/stack.ts';
import { mirrorLineOf } from '../table/table.ts';
import { clear, resume } from './reconfigure/reload.ts';

/** What a leg was given up on for gets this long to end; after that nobody waits for it. */
const LATE_MS = 2000;
/** A leg with requests under way is waited for as long as it gets on with them, seen by looks so far apart. */
const LOOK_MS = 10_000;

export function notInSyncOf(mirror: MirrorRecord | null): RemoveReport['notInSync'] {
  const out = mirror?.legs.filter(({ state }) => state !== 'in-sync') ?? [];
  return out.map(({ path, state }) => ({ leg: path, state }));
}

/**
 * For who is to take the device away.
 * @throws ControlError busy: somebody uses it, or what it stands on does not answer
 */
export async function refuseInUse(device: Device, force: boolean): Promise<void> {
  const { name, holder, connections } = device;
  if (holder !== null)
    throw new ControlError('busy', `device ${name} is in use as a leg of ${holder}`);
  if (connections > 0 && !force) {
    const clients = `${connections} client connection${connections === 1 ? '' : 's'}`;
    throw new ControlError(
      'busy',
      `cannot remove device ${name}: it has ${clients}. To remove it anyway, use --force`,
    );
  }
  await refuseHeld(device);
}

export class ClosingDevices {
  private readonly log: Log;
  private readonly lookMs: number;
  private readonly going = new Map<string, Device>();
  /** Of a private daemon: who was in sync at the end, where no log says so. Null: some does, or it is no mirror. */
  readonly last = new Map<string, MirrorRecord | null>();

  constructor(log: Log, lookMs = LOOK_MS) {
    this.log = log;
    this.lookMs = lookMs;
  }

  /** As of a device: of those that are flushed now. */
  progress(): number {
    return [...this.going.values()].reduce((sum, device) => sum + device.progress(), 0);
  }

  /** @throws ControlError busy: a device of this name is still on its legs */
  refuse(name: string): void {
    if (!this.going.has(name)) return;
    throw new ControlError(
      'busy',
      `device ${name} was removed with requests in flight, and its legs ` +
        'have not completed them yet. Wait until they have',
    );
  }

  /**
   * No client finds the device any more. Fulfilled when all is durable and the legs are free, or when a
   * leg does not answer: then the rest follows when it does.
   */
  async close(device: Device): Promise<void> {
    const { name, exported, holder } = device;
    const isBusy = exported.requestsInFlight > 0;
    // Held still, at the end of the daemon: who stands on it could not let go, and it must not either.
    if (holder === null) {
      this.going.set(name, device);
      const settled = this.settle(device);
      const free = settled.then(() => this.letGo(device));
      const isSettled = settled.then(() => true);
      const isDone = await (isBusy ? Promise.race([isSettled, this.whileBusy(device)]) : isSettled);
      const patience = sleep(isDone ? LATE_MS : 0, false, { ref: false });
      if (await Promise.race([free, patience])) return;
    }
    // What was acknowledged is safe; where requests of clients are under way the record says "not clean".
    this.log.warn({ device: name }, 'device stopped with requests in flight');
  }

  /** Fulfilled when its legs do not get on, or nobody can tell. */
  private async whileBusy(device: Device): Promise<false> {
    let before = 0;
    for (let now = device.progress(); now !== before; now = device.progress()) {
      before = now;
      await sleep(this.lookMs, undefined, { ref: false });
    }
    return false;
  }

  private async settle(device: Device): Promise<void> {
    const problem = await device.settle().catch(reasonOf);
    if (problem !== undefined) this.log.error({ device: device.name }, problem);
    const { identity, recorder, runner } = device;
    if (recorder !== null) return;
    const isForgotten = mirrorLineOf(identity.table.join('\n'))?.args.logType === 'core';
    const last = isForgotten ? await runner.call('mirror-record', null).catch(() => null) : null;
    this.last.set(device.name, last);
  }

  private async letGo(device: Device): Promise<true> {
    const { name } = device;
    try {
      await device.letGo();
    } catch (error) {
      this.log.error({ device: name, why: reasonOf(error) }, 'cannot close the legs');
    }
    this.going.delete(name);
    return true;
  }
}

/** A change that takes longer is not waited for: a stop has its limits. */
const CHANGE_MS = 10_000;

/**
 * After the change under way, never in the middle of it. The loaded table is forgotten: a stop is not the
 * resume that was asked for.
 */
export async function wake(device: Device, log: Log): Promise<void> {
  const awake = device.changes.inTurn(async () => {
    await clear(device);
    await resume(device);
  });
  const told = awake.catch((error: unknown) => {
    log.error({ device: device.name, why: reasonOf(error) }, 'cannot resume the device');
  });
  await inTime(told);
}

export async function inTime(change: Promise<void>): Promise<void> {
  await Promise.race([change, sleep(CHANGE_MS, undefined, { ref: false })]);
}
