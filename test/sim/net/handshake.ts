// Runs the product's two handshakes against each other, so that the product decides whether a simulated
// connection has reached the right dmiod. The exchange takes no simulated time, and omits TLS, because all
// servers share the key.
import { decodeUtf8, encodeUtf8 } from '../../../core/base/utf8.ts';
import {
  ClientHandshake,
  type Discovery,
  type ServerInfo,
} from '../../../core/nbd/client-handshake.ts';
import { ALLOW_ALL_POLICY, type ClientPolicy } from '../../../core/nbd/directory.ts';
import { ServerHandshake } from '../../../core/nbd/handshake.ts';
import type { SimServer } from './server.ts';

const ID = '0'.repeat(16);
const WRITER = { id: ID, activation: ID, number: 1, host: 'mirror', intent: 'reconnect' } as const;
/** Every server has an export with the same name. */
const EXPORT = {
  name: 'leg',
  description: '',
  sizeBytes: 4096,
  transmissionFlags: 1,
  preferredBlockBytes: 4096,
  isShuttingDown: false,
  contexts: [],
};
const EXPORTS = { find: () => EXPORT, list: () => [EXPORT], isShuttingDown: false };

/** Returns what the client has learned about `server`, or undefined if the client rejects it. */
export function negotiate(server: SimServer, expected: Discovery): ServerInfo | undefined {
  const toClient: Uint8Array[] = [];
  const toServer: Uint8Array[] = [];
  const sink = (queue: Uint8Array[]) => ({ write: (bytes: Uint8Array) => void queue.push(bytes) });
  const accepting = new ServerHandshake(EXPORTS, sink(toClient), createPolicy(server));
  const client = new ClientHandshake(EXPORT.name, sink(toServer), false, WRITER, expected);
  while (toClient.length > 0) {
    for (const bytes of toClient.splice(0)) client.consume(bytes, 0, bytes.length);
    for (const bytes of toServer.splice(0)) accepting.consume(bytes, 0, bytes.length);
  }
  return client.serverInfo;
}

function createPolicy({ disk: { name } }: SimServer): ClientPolicy {
  return {
    ...ALLOW_ALL_POLICY,
    serverId: Buffer.from(name).toString('hex').padStart(16, '0').slice(-16),
    authorizeWriter: () => ({ kind: 'admitted', owner: null }),
    identifySession: () => ({ sessionId: ID }),
    answerHandover: (_, message) => {
      const { to } = JSON.parse(decodeUtf8(message, 0, message.length) ?? '') as { to: string };
      return encodeUtf8(JSON.stringify(to === name ? { result: {} } : { error: {} }));
    },
  };
}
