/**
 * Turns a failed mirror into a forwarder if a peer serves it with a higher epoch, as after a failover
 * or a grant that this host could not record.
 *
 * The device stays failed while it has writers on this host. Their caches predate the failover, and a
 * guest may have been started again on the other host, so their writes would corrupt its filesystem.
 */
import { setTimeout as sleep } from 'node:timers/promises';

import { fallBackOn } from '../../../core/base/expected-errors.ts';
import { parsePeerUri } from '../../../core/nbd/uri.ts';
import { Device } from '../device.ts';
import type { DeviceManager } from '../manager.ts';
import { ask, type ServingState } from '../peers/messages.ts';
import { describeError } from '../../host/os/system-error.ts';
import { getHostName, listOtherPeers } from '../../nbd/remote/peers.ts';
import type { DeviceRecord } from '../../state/device-record.ts';
import { startForwarder } from './take.ts';

const RETRY_MS = 2000;

/** Makes the I/O on the /dev/nbdN of a device fail. */
type FailAttachment = (name: string) => Promise<void>;

/** Watches the devices until `signal` is aborted. */
export function demoteFormerServers(
  manager: DeviceManager,
  failAttachment: FailAttachment,
  signal: AbortSignal,
): void {
  const watched = new Set<string>();
  const watch = async (name: string): Promise<void> => {
    watched.add(name);
    while (!signal.aborted && findFailedRecord(manager, name) !== undefined) {
      await tryDemotion(manager, name, failAttachment).catch((error: unknown) => {
        const why = describeError(error);
        manager.log.warn({ device: name, why }, 'cannot forward to the host that has taken over');
      });
      await sleep(RETRY_MS, undefined, { ref: false });
    }
    watched.delete(name);
  };
  manager.subscribe((name) => void (watched.has(name) || watch(name)), signal);
}

/** Returns the record of a failed mirror with legs on peers, unless a cluster manager controls it. */
function findFailedRecord({ devices }: DeviceManager, name: string): DeviceRecord | undefined {
  const device = devices.findRunning(name);
  const isTakenOver = device?.state.kind === 'taken-over';
  const record = isTakenOver ? device.recordWriter.current : devices.getFailed(name)?.record;
  if (!record?.mirror || record.writer?.isEpochFixed) return undefined;
  return record.spec.legs.some((leg) => parsePeerUri(leg) !== null) ? record : undefined;
}

async function tryDemotion(
  manager: DeviceManager,
  name: string,
  failAttachment: FailAttachment,
): Promise<void> {
  const isSuccessor = ({ mirrorUuid, epoch }: ServingState): boolean => {
    const record = findFailedRecord(manager, name);
    return record?.mirrorUuid === mirrorUuid && epoch > (record.writer?.number ?? Infinity);
  };
  const server = await Promise.any(
    listOtherPeers().map(async (host) => {
      const { state } = await ask({ host, name }, { action: 'identify' });
      if (state.role === 'serve' && isSuccessor(state)) return state;
      throw new Error(`${host} has not taken over from ${getHostName()}`);
    }),
  ).catch(fallBackOn((error) => error instanceof AggregateError, null));
  if (server === null || manager.isLocked(name)) return;
  await manager.withNameLock(name, async () => {
    if (!isSuccessor(server)) return;
    manager.server.forwarding.forgetForwarders(name);
    // The kernel waits for a device that has not started, so its filesystem could not even be unmounted.
    if (manager.isFailed(name)) await failAttachment(name);
    if (manager.server.clients.describeWriters(name).length > 0) return;
    const entry = manager.devices.get(name);
    const record = findFailedRecord(manager, name);
    // A grant that this host could not record lists the writers that it had. The forwarder gets a new ID.
    const right = server.writers.find(({ id }) => id === record?.writer?.id);
    if (right?.host === getHostName())
      await ask({ host: server.host, name }, { action: 'idle', ...right });
    if (entry instanceof Device) {
      const failure = `${server.host} has taken over`;
      const stopped = manager.stop(entry, failure);
      await stopped.finally(() => manager.addFailed(name, failure, record ?? null));
    }
    await manager.addRunning(await startForwarder(name, server, 'required', manager.context));
    manager.publish(name, { kind: 'device-moved', leg: null, role: 'forward', host: server.host });
    await manager.context.store.stateFiles.remove(server.mirrorUuid);
  });
}
