/**
 * Orders the starts of many devices.
 *
 * A device can be an NBD client of its own daemon, as a volume is through its leg on this host. Such a
 * device must start after the device that it uses, and stop before the server does. Otherwise that leg
 * would be missing at every start and fail at every shutdown.
 */
import { basename, dirname, join, resolve } from 'node:path';

import { parseNbdUri, type NbdUri } from '../../../core/nbd/uri.ts';
import type { ListenAddress } from '../../nbd/server/address.ts';
import { getHostName } from '../../nbd/remote/peers.ts';
import { DeviceQueue } from '../../host/os/device-queue.ts';
import { tryRealpath } from '../../host/os/try-read.ts';

type ByDevice = ReadonlyMap<string, readonly string[]>;

/**
 * Calls `start` for each device, so that a slow disk or server does not delay the other devices.
 * Devices that share a leg start one after another. `start` must not reject.
 * @param ownClients the result of `findOwnClients`. These devices start after those that they use.
 */
export async function startConcurrently(
  legsByDevice: ByDevice,
  start: (name: string) => Promise<void>,
  ownClients: ByDevice = new Map(),
): Promise<void> {
  const queue = new DeviceQueue();
  const starts = new Map<string, Promise<void>>();
  const lastStartByLeg = new Map<string, Promise<void>>();
  for (const name of sortByUse([...legsByDevice.keys()], ownClients)) {
    const legs = legsByDevice.get(name) ?? [];
    const dependencies = [
      ...(ownClients.get(name) ?? []).flatMap((used) => starts.get(used) ?? []),
      ...legs.flatMap((leg) => lastStartByLeg.get(leg) ?? []),
    ];
    const started = Promise.all(dependencies).then(() => queue.run(() => start(name)));
    starts.set(name, started);
    for (const leg of legs) lastStartByLeg.set(leg, started);
  }
  await Promise.all(starts.values());
}

/**
 * Returns the devices that may use an export of this daemon, in the order in which they must start.
 * Each value lists the devices whose exports those are.
 *
 * The result can include too many devices, because host names are not resolved. That only changes
 * the order in which devices start and stop.
 */
export function findOwnClients(legsByDevice: ByDevice, listen: readonly ListenAddress[]): ByDevice {
  const uses = new Map<string, readonly string[]>();
  for (const [name, legs] of legsByDevice) {
    const used = legs.flatMap((leg) => {
      const uri = parseNbdUri(leg);
      if (typeof uri === 'string' || !mayBeOwn(uri, listen)) return [];
      return uri.exportName !== name && legsByDevice.has(uri.exportName) ? [uri.exportName] : [];
    });
    if (used.length > 0) uses.set(name, used);
  }
  const clients = sortByUse([...uses.keys()], uses).filter((name) => uses.has(name));
  return new Map(clients.map((name) => [name, uses.get(name) ?? []]));
}

/** Sorts each device after those that it uses, and otherwise keeps the order. A cycle is broken. */
function sortByUse(names: readonly string[], uses: ByDevice): readonly string[] {
  const visited = new Set<string>();
  const visit = (name: string): readonly string[] => {
    if (visited.has(name)) return [];
    visited.add(name);
    return [...(uses.get(name) ?? []).flatMap(visit), name];
  };
  return names.flatMap(visit);
}

function mayBeOwn(uri: NbdUri, listen: readonly ListenAddress[]): boolean {
  if (uri.address.kind === 'peer') return uri.address.host === getHostName();
  return listen.some((own) => mayReach(uri, own));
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
