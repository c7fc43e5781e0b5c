import type { Clock } from '../base/ports.ts';
import type { Loop } from '../block/loop.ts';
import type { ServerInfo } from '../nbd/client-handshake.ts';
import type { RemoteLink } from './link.ts';
import type { RemoteLegLogger } from './logger.ts';
import type { SavedFingerprint } from './fingerprints.ts';

/** Who connects, and who sees lost connections to their end. README.md has the rules. */
export interface RemoteConnector {
  /** Answered by `device.connected(slot)`, or by `refused`; tried again and again until then. */
  connect(slot: number): void;
  /**
   * Nothing more is sent on the link. Answered by `device.fenced(slot)` when nothing that was sent on
   * it can take effect any more. `link.isOver`: the server has ended it; `isBlind`: the network has.
   */
  fence(link: RemoteLink): void;
}

export interface RemoteDeviceOptions {
  readonly name: string;
  readonly serverInfo: ServerInfo;
  readonly readOnly: boolean;
  readonly timeoutMs: number;
  /** Links to have at once. */
  readonly links: number;
  readonly loop: Loop;
  readonly clock: Clock;
  readonly logger: RemoteLegLogger;
  readonly connector: RemoteConnector;
  /** What an earlier device of the same export knew, if it must hold that still. */
  readonly savedFingerprints?: readonly SavedFingerprint[];
  /** After so many bytes of writes the device flushes by itself, at first. For tests. */
  readonly unflushedBytes?: number;
}
