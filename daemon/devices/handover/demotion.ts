/**
 * Turns a server into a forwarder once a peer serves its mirror with a higher epoch, as after a failover
 * or a grant that this host could not record. The mirror has then either stopped, or failed to start.
 *
 * The forwarder keeps the writer ID of the mirror, so its clients are subject to the ordinary right to write
 * (core/handover/rights.ts): they continue if the new server lists that ID, and are revoked otherwise.
 */
import { setTimeout as sleep } from 'node:timers/promises';

import { fallBackOn } from '../../../core/base/expected-errors.ts';
import { parsePeerUri } from '../../../core/nbd/uri.ts';
import { defineFormerServer } from '../forwarding.ts';
import type { DeviceManager } from '../manager.ts';
import { ask, type ServingState } from '../peers/messages.ts';
import { describeError } from '../../host/os/system-error.ts';
import { getHostName, listOtherPeers } from '../../nbd/remote/peers.ts';
import type { DeviceRecord } from '../../state/device-record.ts';
import type { Handover } from './handover.ts';
import { startForwarder } from './take.ts';

const RETRY_MS = 2000;

/** Watches the devices until `signal` is aborted. */
export function demoteFormerServers(
  manager: DeviceManager,
  handover: Handover,
  signal: AbortSignal,
): void {
  const watched = new Set<string>();
  const watch = async (name: string): Promise<void> => {
    watched.add(name);
    while (!signal.aborted && findFailedRecord(manager, name) !== undefined) {
      await tryDemotion(manager, handover, name).catch((error: unknown) => {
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
  handover: Handover,
  name: string,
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
    const writer = findFailedRecord(manager, name)?.writer;
    if (writer === undefined || !isSuccessor(server)) return;
    const device = manager.devices.findRunning(name);
    if (device !== undefined) return handover.demote(device, server);
    const definition = defineFormerServer(name, server, writer.id);
    await manager.addRunning(await startForwarder(definition, manager.context, writer));
    manager.publish(name, { kind: 'device-moved', leg: null, role: 'forward', host: server.host });
    await manager.context.store.stateFiles.remove(server.mirrorUuid);
  });
}
