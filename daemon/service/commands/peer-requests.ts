// Dispatches the requests of other hosts (devices/peers/messages.ts).
import { isSystemError } from '../../../core/base/expected-errors.ts';
import { ControlError } from '../../../core/control/error.ts';
import {
  decodeRequest,
  encodeMessage,
  type PeerAnswer,
  type PeerRequest,
} from '../../devices/peers/messages.ts';
import { isLegUsable } from '../../devices/peers/facts.ts';
import { checkLegsDeletable } from '../../devices/snapshots/holds.ts';
import type { PeerSender } from '../../nbd/server/forwarding.ts';
import { toErrorInfo } from '../../host/os/system-error.ts';
import { hasContact } from '../../nbd/remote/contacts.ts';
import { getHostName } from '../../nbd/remote/peers.ts';
import type { Call, Services } from './handler.ts';
import { toLegDeviceName } from '../../../core/control/leg-name.ts';
import { formatPeerUri } from '../../../core/nbd/uri.ts';
import { create } from './create.ts';
import { checkForFailover, continueWithoutHost } from './failover.ts';
import { createLegFile, deleteLegFile, growLegFile, measureSpareBytes } from './leg-files.ts';
import { createCommandHandler } from './dispatch.ts';
import { runRelayedCommand } from './relay.ts';
import { remove } from './remove.ts';
import { describeVolume } from './volumes.ts';
import { recordStanding } from '../../devices/handover/outdating.ts';

/** Returns the encoded answer to a message about the device `name`, which need not exist. Never rejects. */
export async function answerPeer(
  services: Services,
  name: string,
  message: Uint8Array,
  sender: PeerSender,
): Promise<Uint8Array> {
  try {
    const request = decodeRequest(name, message);
    return encodeMessage({ result: await dispatch(services, name, request, sender) });
  } catch (error) {
    const { code: known, message: why } = toErrorInfo(error);
    const code = error instanceof ControlError || isSystemError(error) ? known : 'internal';
    return encodeMessage({ error: { code, message: `host ${getHostName()} refuses: ${why}` } });
  }
}

async function dispatch(
  services: Services,
  name: string,
  request: PeerRequest,
  sender: PeerSender,
): Promise<PeerAnswer> {
  // A request runs to its end, even if the peer no longer waits for the answer.
  const call = { ...services, signal: new AbortController().signal };
  const needed = findNeededDevice(name, request);
  if (needed !== null)
    await services.manager.starting.waitFor((one) => one.name === needed, call.signal);
  switch (request.action) {
    case 'command':
      return runRelayedCommand(call, name, request, createCommandHandler(services, false));
    case 'standing':
      await recordStanding(services.manager, name, request);
      return {};
    case 'mark':
      return { mark: await services.manager.context.store.outdated.read(name) };
    case 'usable':
      return describeUsability(services, name);
    case 'stopping':
      return services.handover.answerStopping(name, request);
    case 'take':
      return services.handover.answerTake(name);
    case 'failover-check':
      return checkForFailover(services, request, call.signal);
    case 'failover':
      return continueWithoutHost(services, name, request);
    case 'heartbeat':
      return services.witness.heartbeats.answer(request);
    case 'check-takeover':
      return services.witness.checkTakeover(name, request.host);
    case 'agree':
      return services.witness.consent(name, request);
    case 'yield':
      services.manager.server.forwarding.onYield(name, request.id);
      return {};
    case 'use-admission':
      return { isGranted: services.manager.server.clients.endAdmission(name) };
    case 'volume':
      return describeVolume(services, name);
    case 'forward':
      if (describeVolume(services, name).role !== 'forward')
        await create({ name, forward: request.host }, call);
      return {};
    case 'remove':
      return removeVolume(name, request, call);
    case 'leg-space':
      return { spareBytes: await measureSpareBytes() };
    case 'leg-create':
      return createLegFile(name, request, call);
    case 'leg-grow':
      await growLegFile(name, request.sizeBytes, call);
      return {};
    case 'leg-delete':
      return { isDeleted: await deleteLegFile(name, call) };
    case 'status':
      return reportStatus(services, name, request);
    case 'identify':
    case 'idle':
    case 'open':
    case 'admit-one':
    case 'check':
    case 'give':
      return services.handover.answer(name, request, sender);
  }
}

/** Returns the device for whose start a request waits, if any. */
function findNeededDevice(name: string, { action }: PeerRequest): string | null {
  if (action.startsWith('leg-')) return toLegDeviceName(name);
  return action === 'take' ? name : null;
}

async function removeVolume(
  name: string,
  { force }: PeerRequest<'remove'>,
  call: Call<'remove'>,
): Promise<PeerAnswer<'remove'>> {
  if (describeVolume(call, name).legs.length === 0)
    throw new ControlError('no-device', `it has no volume ${name}`);
  // The sender deletes the legs next.
  await checkLegsDeletable(call.manager.devices.findRunning(name));
  const { warnings = [] } = await remove({ name, force }, call);
  return { warnings: [...warnings] };
}

async function describeUsability(
  { manager, witness }: Services,
  name: string,
): Promise<PeerAnswer<'usable'>> {
  const device = manager.devices.findRunning(name);
  return {
    isUsable: await isLegUsable(device, manager.context.store.outdated),
    hasContact: hasContact(getHostName(), name),
    isListed: witness.isListed(formatPeerUri(getHostName(), name)),
  };
}

async function reportStatus(
  { manager }: Services,
  name: string,
  { cells, isLocal }: PeerRequest<'status'>,
): Promise<PeerAnswer<'status'>> {
  const [status] = await manager.getLocalStatus(name, cells, isLocal !== true);
  if (status === undefined) throw new ControlError('no-device', `it has no device ${name}`);
  return { status };
}
