// Decides which legs dmiod can enlarge by itself.
import { isLegUri, toLegDeviceName } from '../../core/control/leg-name.ts';
import { parsePeerUri } from '../../core/nbd/uri.ts';
import { isUnconfirmedKey } from '../state/leg-keys.ts';
import type { OpenLegs } from './open-legs.ts';
import { getExtendableFile } from './reserve-metadata.ts';

/** Returns true if the leg is a file that this host or a peer can extend. */
export function canExtend(
  { name, currentLegs }: { readonly name: string; readonly currentLegs: OpenLegs },
  leg: string,
): boolean {
  return (getExtendableFile(currentLegs, leg) ?? findLegHost(name, leg)) !== undefined;
}

/** Like `canExtend`, but judges a leg that is not open by its persistent key (identity.ts) or its path. */
export function isLegFile(device: Parameters<typeof canExtend>[0], leg: string): boolean {
  const { devices, keys } = device.currentLegs;
  if (devices.has(leg) || isLegUri(leg)) return canExtend(device, leg);
  const key = keys.get(leg) ?? '';
  if (isUnconfirmedKey(key)) return false;
  return key === '' ? !/^\/(dev|missing)\//.test(leg) : key.startsWith('file ');
}

/** Returns the peer that manages `leg` as a file of the volume `name`, or undefined for any other leg. */
export function findLegHost(name: string, leg: string): string | undefined {
  const peer = parsePeerUri(leg);
  return peer?.name === toLegDeviceName(name) ? peer.host : undefined;
}
