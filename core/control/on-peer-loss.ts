/** What a mirror does when it loses a leg that another host could start from (core/mirror/legs/fencing.ts). */
import { shellQuote } from './shell-quote.ts';

export const ON_PEER_LOSS = ['continue', 'wait-for-fence', 'wait'] as const;
export type OnPeerLoss = (typeof ON_PEER_LOSS)[number];

export const PEER_LOSS_UNSUPPORTED_MESSAGE =
  'waiting for a lost peer requires a mirror with the native log and internal metadata';

interface SuspendedDevice {
  readonly name: string;
  readonly onPeerLoss: OnPeerLoss;
  readonly waitsFor: readonly string[];
}

/** What is the matter with a device that holds its clients, and what to do. */
export function formatPeerLossMessage({ name, onPeerLoss, waitsFor }: SuspendedDevice): string {
  const legs = `${waitsFor.join(' and ')} ${waitsFor.length === 1 ? 'is' : 'are'} available again`;
  const command = `dmio confirm-fenced ${shellQuote(name)}${onPeerLoss === 'wait' ? ' --force' : ''}`;
  return `${name} is SUSPENDED: to prevent split brain, I/O is suspended until ${legs}. To continue now, fence the other host, then run: ${command}`;
}
