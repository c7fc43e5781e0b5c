// Decides which legs dmiod can enlarge by itself.
import { toLegDeviceName } from '../../core/control/leg-name.ts';
import { parsePeerUri } from '../../core/nbd/uri.ts';
import type { OpenLegs } from './open-legs.ts';
import { getExtendableFile } from './reserve-metadata.ts';

/** Returns true if the leg is a file that this host or a peer can extend. */
export function canExtend(
  { name, currentLegs }: { readonly name: string; readonly currentLegs: OpenLegs },
  leg: string,
): boolean {
  return (getExtendableFile(currentLegs, leg) ?? findLegHost(name, leg)) !== undefined;
}

/** Returns the peer that manages `leg` as a file of the volume `name`, or undefined for any other leg. */
export function findLegHost(name: string, leg: string): string | undefined {
  const peer = parsePeerUri(leg);
  return peer?.name === toLegDeviceName(name) ? peer.host : undefined;
}
