/**
 * Finds the devices that are NBD clients of their own daemon, as the mirror of a two-node pair is
 * when it addresses the local disk through the daemon's socket. Such a device must start after the
 * device that it uses, and stop before the server does. Otherwise that leg would be missing at
 * every start and fail at every shutdown.
 */
import { basename, dirname, join, resolve } from 'node:path';

import { parseStackedDeviceName, toStackedLegName } from '../../../core/control/leg-name.ts';
import { parseNbdUri, type NbdUri } from '../../../core/nbd/uri.ts';
import type { ListenAddress } from '../../net/address.ts';
import { tryRealpath } from '../../remote/socket.ts';
import { sortByStacking } from './start-order.ts';

/**
 * Returns the devices that may use an export of this daemon, either directly or through a lower
 * device, in the order in which they must start. Each value lists the device's legs, plus `dm:NAME`
 * for each export of this daemon that the device may use.
 *
 * The result can include too many devices, because host names are not resolved. That only changes
 * the order in which devices start and stop.
 * @param legsByDevice the legs of every device of the daemon
 */
export function findOwnClients(
  legsByDevice: ReadonlyMap<string, readonly string[]>,
  listen: readonly ListenAddress[],
): ReadonlyMap<string, readonly string[]> {
  const names = [...legsByDevice.keys()];
  const listOwnExports = (name: string): readonly string[] =>
    (legsByDevice.get(name) ?? []).flatMap((leg) => {
      const uri = parseNbdUri(leg);
      if (typeof uri === 'string' || !listen.some((own) => mayReach(uri, own))) return [];
      const isOtherDevice = uri.exportName !== name && legsByDevice.has(uri.exportName);
      return isOtherDevice ? [toStackedLegName(uri.exportName)] : [];
    });
  const getLegs = (name: string): readonly string[] => [
    ...(legsByDevice.get(name) ?? []),
    ...listOwnExports(name),
  ];
  const clients = new Map<string, readonly string[]>();
  for (const name of sortByStacking(names, getLegs)) {
    const legs = getLegs(name);
    const isAboveClient = legs.some((leg) => clients.has(parseStackedDeviceName(leg) ?? ''));
    if (isAboveClient || listOwnExports(name).length > 0) clients.set(name, legs);
  }
  return clients;
}

/**
 * Returns false if a connection to the URI certainly does not arrive at the listener. The address
 * of a socket that systemd has passed is not known before the listener opens.
 */
function mayReach({ address }: NbdUri, listener: ListenAddress): boolean {
  if (listener.kind === 'fd') return true;
  if (listener.kind === 'tcp') return address.kind === 'tcp' && address.port === listener.port;
  return address.kind === 'unix' && resolveSocket(address.path) === resolveSocket(listener.path);
}

/** Resolves symbolic links in the directory of a socket, which itself may not exist yet. */
function resolveSocket(path: string): string {
  return join(tryRealpath(dirname(resolve(path))), basename(path));
}
