/** Marks this host's legs as outdated (core/handover/outdating.ts), also for a shutdown. */
import { setTimeout as sleep } from 'node:timers/promises';

import { ControlError } from '../../../core/control/error.ts';
import { decideMark, type StandingReport } from '../../../core/handover/outdating.ts';
import { parsePeerUri } from '../../../core/nbd/uri.ts';
import type { DeviceManager } from '../manager.ts';
import { ask, NoAnswerError } from '../peer-messages.ts';
import { DeviceQueue } from '../../host/os/device-queue.ts';
import { describeError } from '../../host/os/system-error.ts';
import { withTimeout } from '../../host/os/timing.ts';
import { getHostName, listOtherPeers } from '../../nbd/remote/peers.ts';

/** How long a shutdown waits for all mirrors to answer, and for those that did not to disconnect. */
const LEAVE_TIMEOUT_MS = 8000;
const DISCONNECT_TIMEOUT_MS = 3000;
const POLL_MS = 20;

function isExport(leg: string, host: string, name: string): boolean {
  const target = parsePeerUri(leg);
  return target?.host === host && target.name === name;
}

/**
 * Stores or deletes the mark of the export `name`, without any access to its disk.
 * @throws ControlError if the report is refused; the error of the filesystem
 */
export async function recordStanding(
  { context: { store }, server, log }: DeviceManager,
  name: string,
  report: StandingReport,
): Promise<void> {
  await store.outdated.update(name, (mark) => {
    const hasServedAlone = store.listDeviceFiles().some((file) => {
      if (file.mirrorUuid !== report.mirrorUuid || file.writer?.id === report.writer.id)
        return false;
      const legs = store.get(file.name)?.mirror?.legs;
      return legs?.every(
        ({ path, state }) => state !== 'in-sync' || isExport(path, getHostName(), name),
      );
    });
    const next = decideMark({ owner: server.owners.getOwner(name), mark, hasServedAlone }, report);
    if (next === 'refused')
      throw new ControlError('taken-over', `another mirror may have written to ${name}`);
    if ((next === null) !== (mark === null))
      log.info({ export: name }, next ? 'the leg is outdated' : 'the leg is active again');
    return next;
  });
}

/**
 * Makes the mirror that uses the export `name` of `host` continue without that leg.
 * @throws ControlError if the mirror needs the leg
 */
export async function letLegLeave(
  manager: DeviceManager,
  host: string,
  name: string,
): Promise<void> {
  for (const { currentLegs, standings, legManager, runner } of manager.devices.listRunning()) {
    const leg = currentLegs.openPaths.find((path) => isExport(path, host, name));
    if (leg === undefined || !standings.outdatesLegs) continue;
    // The request of another host must wait until I/O has resumed.
    await legManager.runExclusive(async () => {
      await runner.call('report-host-stopping', { leg });
      await standings.report();
    });
  }
}

/**
 * Asks the mirrors of other hosts to continue without this host's legs. A host that does not answer
 * may be stopping too, and then needs the leg for its final flush. The returned function waits for that.
 */
export async function withdrawLegs({
  devices,
  server: { owners },
  log,
}: DeviceManager): Promise<() => Promise<void>> {
  const unanswered: string[] = [];
  const withdraw = async (name: string): Promise<void> => {
    try {
      const owner = owners.getOwner(name);
      if (!owner?.isPeer || owner.isReleased || !listOtherPeers().includes(owner.host)) return;
      if (owners.withdrawn.has(name)) return;
      owners.withdrawn.add(name);
      await ask({ host: owner.host, name }, { action: 'stopping', host: getHostName() });
    } catch (error) {
      if (error instanceof NoAnswerError) unanswered.push(name);
      log.warn(
        { export: name, why: describeError(error) },
        'cannot withdraw the leg from its mirror',
      );
    }
  };
  const queue = new DeviceQueue();
  const running = listOtherPeers().length > 0 ? devices.listRunning() : [];
  await withTimeout(
    Promise.all(running.map(({ name }) => queue.run(() => withdraw(name)))),
    LEAVE_TIMEOUT_MS,
  );
  return async () => {
    const deadlineMs = performance.now() + DISCONNECT_TIMEOUT_MS;
    const isUsed = (name: string): boolean => owners.getOwner(name)?.isConnected === true;
    while (unanswered.some(isUsed) && performance.now() < deadlineMs) await sleep(POLL_MS);
  };
}

/** Performs the part of a shutdown that needs the peers: withdraws the legs, and stops the volumes. */
export async function leavePeers(manager: DeviceManager): Promise<void> {
  const waitForOwners = await withdrawLegs(manager);
  for (const [name, legs] of manager.listOpenLegs())
    if (legs.some(parsePeerUri)) await manager.stopEarly(name, DISCONNECT_TIMEOUT_MS);
  await waitForOwners();
}
