/** Marks this host's legs as outdated (core/handover/outdating.ts), also for a shutdown. */
import { fallBackOn } from '../../../core/base/expected-errors.ts';
import { ControlError, isControlError } from '../../../core/control/error.ts';
import { decideMark, type StandingReport } from '../../../core/handover/outdating.ts';
import { parsePeerUri } from '../../../core/nbd/uri.ts';
import type { DeviceManager } from '../manager.ts';
import type { PeerRequest } from '../peers/messages.ts';
import { withTimeout } from '../../host/os/timing.ts';
import { getHostName } from '../../nbd/remote/peers.ts';

/** How long the answer to `stopping` waits for the mark. The leg's host exits once it has the answer. */
const MARK_WAIT_MS = 20_000;
const COMMIT_WAIT_MS = 8000;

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
    if (server.owners.isLockedOut(name, report.writer.host))
      throw new ControlError('busy', `it is taking over the volume of ${name}`);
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

/** Returns true if this host takes part in an unfinished move of a mirror with the export `name` of `host`. */
export function isLegMoving(manager: DeviceManager, host: string, name: string): boolean {
  return manager.devices.listRunning().some(({ forwarding, recordWriter, name: volume }) => {
    // The record has the grant before the device has become a forwarder.
    if (recordWriter.forward?.legs.some((leg) => isExport(leg, host, name)) !== true) return false;
    if (forwarding === null) return true;
    return !forwarding.hasSeenServer || forwarding.problem !== null || manager.isLocked(volume);
  });
}

/**
 * Makes the mirror that uses the export `name` of `host` continue without that leg. Returns false if
 * the mirror is moving or starting, because it cannot start without an active leg.
 * @throws ControlError if the mirror needs the leg
 */
export async function letLegLeave(
  manager: DeviceManager,
  name: string,
  { host, cannotMark }: Pick<PeerRequest<'stopping'>, 'host' | 'cannotMark'>,
): Promise<boolean> {
  const isLeg = (path: string): boolean => isExport(path, host, name);
  if (isLegMoving(manager, host, name)) return false;
  if (manager.starting.list().some(({ legs }) => legs.some(isLeg))) return false;
  for (const device of manager.devices.listRunning()) {
    const { currentLegs, recordWriter, standings, legManager, runner } = device;
    if (!recordWriter.legPaths.some(isLeg) || !standings.outdatesLegs) continue;
    const leg = currentLegs.openPaths.find(isLeg);
    if (leg === undefined) {
      // A mirror that has started without the leg waits for the mark.
      if (!cannotMark) await standings.report(MARK_WAIT_MS);
      continue;
    }
    // A mirror that has just moved here is still storing its first superblock. A leg that leaves without
    // that superblock would need a full resync.
    await withTimeout(
      runner.call('wait-for-commit', null).catch(fallBackOn(isControlError, null)),
      COMMIT_WAIT_MS,
    );
    // The request of another host must wait until I/O has resumed.
    try {
      await legManager.runExclusive(async () => {
        await runner.call(cannotMark ? 'demote-stopping-leg' : 'report-host-stopping', { leg });
        if (!cannotMark) await standings.report(MARK_WAIT_MS);
      });
    } catch (error) {
      // A grant refuses the leg changes that are queued behind it.
      const isReplaced = manager.devices.findRunning(device.name) !== device;
      if (isReplaced || manager.isLocked(device.name)) return false;
      throw error;
    }
  }
  return true;
}
