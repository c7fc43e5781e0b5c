/**
 * Devices that go: woken first, for a suspended one would keep its clients waiting; gone for their users at once, off
 * their legs when nothing is under way there any more. Until then their names, like their legs, are nobody else's.
 */
import { setTimeout as sleep } from 'node:timers/promises';

import type { Log } from '../../core/base/ports.ts';
import { ControlError } from '../../core/control/error.ts';
import type { RemoveReport } from '../../core/control/status.ts';
import type { SuperblockUpdate } from '../../core/mirror/superblock/update.ts';
import { describeError } from '../os/system-error.ts';
import type { Device } from './device.ts';
import { checkNoSuspendedLower } from '../legs/stack.ts';
import { parseMirrorLine } from '../table/table.ts';
import { clearInactiveTable, resumeDevice } from './reconfigure/reload.ts';

/** What a leg was given up on for gets this long to end; after that nobody waits for it. */
const RELEASE_TIMEOUT_MS = 2000;
/** A leg with requests under way is waited for as long as it gets on with them, seen by looks so far apart. */
const PROGRESS_POLL_MS = 10_000;

export function listOutOfSyncLegs(mirror: SuperblockUpdate | null): RemoveReport['notInSync'] {
  const outOfSync = mirror?.legs.filter(({ state }) => state !== 'in-sync') ?? [];
  return outOfSync.map(({ path, state }) => ({ leg: path, state }));
}

/**
 * For who is to take the device away.
 * @throws ControlError busy: somebody uses it, or what it stands on does not answer
 */
export async function checkNotInUse(device: Device, force: boolean): Promise<void> {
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
  await checkNoSuspendedLower(device);
}

export class ClosingDevices {
  private readonly log: Log;
  private readonly pollMs: number;
  private readonly closing = new Map<string, Device>();
  /** Of a private daemon: who was in sync at the end, where no log says so. Null: some does, or it is no mirror. */
  readonly finalStates = new Map<string, SuperblockUpdate | null>();

  constructor(log: Log, pollMs = PROGRESS_POLL_MS) {
    this.log = log;
    this.pollMs = pollMs;
  }

  /** As of a device: of those that are flushed now. */
  progress(): number {
    return [...this.closing.values()].reduce((sum, device) => sum + device.progress(), 0);
  }

  /** @throws ControlError busy: a device of this name is still on its legs */
  checkNotClosing(name: string): void {
    if (!this.closing.has(name)) return;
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
      this.closing.set(name, device);
      const flushed = this.shutDown(device);
      const released = flushed.then(() => this.release(device));
      const isFlushed = flushed.then(() => true);
      const isDone = await (isBusy
        ? Promise.race([isFlushed, this.waitUntilStalled(device)])
        : isFlushed);
      const timeout = sleep(isDone ? RELEASE_TIMEOUT_MS : 0, false, { ref: false });
      if (await Promise.race([released, timeout])) return;
    }
    // What was acknowledged is safe; where requests of clients are under way the record says "not clean".
    this.log.warn({ device: name }, 'device stopped with requests in flight');
  }

  /** Fulfilled when its legs do not get on, or nobody can tell. */
  private async waitUntilStalled(device: Device): Promise<false> {
    let before = 0;
    for (let now = device.progress(); now !== before; now = device.progress()) {
      before = now;
      await sleep(this.pollMs, undefined, { ref: false });
    }
    return false;
  }

  private async shutDown(device: Device): Promise<void> {
    const errorText = await device.shutDown().catch(describeError);
    if (errorText !== undefined) this.log.error({ device: device.name }, errorText);
    const { definition, recordWriter, runner } = device;
    if (recordWriter !== null) return;
    const hasVolatileLog = parseMirrorLine(definition.table.join('\n'))?.args.logType === 'core';
    const finalStates = hasVolatileLog
      ? await runner.call('mirror-record', null).catch(() => null)
      : null;
    this.finalStates.set(device.name, finalStates);
  }

  private async release(device: Device): Promise<true> {
    const { name } = device;
    try {
      await device.releaseLegs();
    } catch (error) {
      this.log.error({ device: name, why: describeError(error) }, 'cannot close the legs');
    }
    this.closing.delete(name);
    return true;
  }
}

/** A change that takes longer is not waited for: a stop has its limits. */
const CHANGE_TIMEOUT_MS = 10_000;

/**
 * After the change under way, never in the middle of it. The loaded table is forgotten: a stop is not the
 * resume that was asked for.
 */
export async function resumeForShutdown(device: Device, log: Log): Promise<void> {
  const resumed = device.legManager.runExclusive(async () => {
    await clearInactiveTable(device);
    await resumeDevice(device);
  });
  const logged = resumed.catch((error: unknown) => {
    log.error({ device: device.name, why: describeError(error) }, 'cannot resume the device');
  });
  await withChangeTimeout(logged);
}

export async function withChangeTimeout(change: Promise<void>): Promise<void> {
  await Promise.race([change, sleep(CHANGE_TIMEOUT_MS, undefined, { ref: false })]);
}
