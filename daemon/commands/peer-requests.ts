// Dispatches the requests of other hosts (devices/peer-messages.ts).
import { ControlError } from '../../core/control/error.ts';
import {
  decodeRequest,
  encodeMessage,
  type PeerAnswer,
  type PeerRequest,
} from '../devices/peer-messages.ts';
import type { PeerSender } from '../net/forwarding.ts';
import { toErrorInfo } from '../os/system-error.ts';
import { getHostName } from '../remote/peers.ts';
import type { Services } from './handler.ts';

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
    const { code, message: why } = toErrorInfo(error);
    return encodeMessage({ error: { code, message: `host ${getHostName()} refuses: ${why}` } });
  }
}

async function dispatch(
  services: Services,
  name: string,
  request: PeerRequest,
  sender: PeerSender,
): Promise<PeerAnswer> {
  switch (request.action) {
    case 'status': {
      const [status] = await services.manager.getLocalStatus(name, request.cells);
      if (status === undefined) throw new ControlError('no-device', `it has no device ${name}`);
      return { status };
    }
    case 'identify':
    case 'idle':
    case 'open':
    case 'admit-one':
    case 'check':
    case 'give':
      return services.handover.answer(name, request, sender);
  }
}
