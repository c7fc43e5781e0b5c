/** `dmio pair`. No other host is asked: a mirror that runs here knows its legs, and a leg here has its superblock. */
import { hostname } from 'node:os';

import { ControlError } from '../../core/control/error.ts';
import { isLegUri, lowerNameOf } from '../../core/control/leg-name.ts';
import type { Pair } from '../../core/control/pair.ts';
import type { Superblock } from '../../core/mirror/format/superblock.ts';
import { parseNbdUri } from '../../core/nbd/uri.ts';
import type { Owner } from '../../core/nbd/writer.ts';
import { LowerDevice } from '../legs/proxy-device.ts';
import { metadataAt } from '../legs/metadata.ts';
import type { Owners } from '../net/owners.ts';
import type { Device } from './device.ts';

/** A device of this daemon that some mirror has, or had, as a leg. */
interface ServedLeg {
  readonly owner: Owner;
  readonly superblock: Superblock;
}

/** `name`: of one mirror, here or on another host. @throws ControlError no-device */
export async function pairsOf(
  devices: readonly Device[],
  owners: Owners,
  name?: string,
): Promise<readonly Pair[]> {
  const served = (await Promise.all(devices.map((one) => servedLegOf(one, owners)))).flat();
  const pairs: Pair[] = [];
  const sets = new Set<string | null>();
  for (const device of devices) {
    const ours = served.filter(({ superblock }) => superblock.setUuid === device.identity.setUuid);
    const pair = await runningPair(device, ours);
    if (pair === null) continue;
    pairs.push(pair);
    sets.add(device.identity.setUuid);
  }
  for (const leg of served) {
    if (!sets.has(leg.superblock.setUuid)) pairs.push(standbyPair(leg));
    sets.add(leg.superblock.setUuid);
  }
  const wanted = pairs.filter((pair) => name === undefined || pair.name === name);
  if (name === undefined || wanted.length > 0) return wanted;
  const why =
    'no mirror with this name has a remote leg, and no such mirror on another host uses a leg here';
  throw new ControlError('no-device', `pair ${name} does not exist: ${why}`);
}

async function servedLegOf(device: Device, owners: Owners): Promise<readonly ServedLeg[]> {
  const { name, runner, legs, holder, isSuspended } = device;
  const owner = owners.of(name);
  if (owner === null || isSuspended) return [];
  const shape = { ...runner.below(), loop: legs.loop };
  const block = new LowerDevice(name, shape, (order) => runner.call('block', order));
  const [found] = await metadataAt([{ device: block }]);
  if (found?.kind !== 'superblock') return [];
  const isConnected = owner.isConnected || holder !== null;
  return [{ owner: { ...owner, isConnected }, superblock: found.superblock }];
}

/** Null: it has no leg that another host could have, or that host has taken over. */
async function runningPair(device: Device, served: readonly ServedLeg[]): Promise<Pair | null> {
  const { name, state, legs, waitsFor } = await device.status(null, 0);
  const { writer } = device.legs;
  if (!legs.some(({ leg }) => isLegUri(leg))) return null;
  if (state === 'failed' && served.some(({ owner }) => owner.id !== writer.id)) return null;
  const slotsHere = served.map(({ superblock }) => superblock.slot);
  const sides = legs.map(({ index, leg, state: legState }) => ({
    leg,
    host: hostOf(leg, writer.host),
    state: legState,
    isHere: slotsHere.includes(index) || !isLegUri(leg) || lowerNameOf(leg) !== undefined,
    // Nothing is acknowledged without a leg that is waited for.
    mayTakeOver: state === 'failed' ? null : legState === 'in-sync' || waitsFor.includes(leg),
  }));
  const where = state === 'failed' ? 'nowhere' : 'here';
  return { name, host: writer.host, served: where, waitsFor, sides };
}

/** `namer`: the host that calls the leg so. */
function hostOf(leg: string, namer: string | null): string | null {
  const uri = parseNbdUri(leg);
  return typeof uri !== 'string' && uri.address.kind === 'tcp' ? uri.address.host : namer;
}

function standbyPair({ owner, superblock }: ServedLeg): Pair {
  const { setName, legUuid, legs } = superblock;
  const members = legs.filter(({ state }) => state === 'in-sync');
  // Out of sight any other member may have gone on alone.
  const isKnown = owner.isConnected || members.length === 1;
  const sides = legs.map(({ uuid, name, state }) => ({
    leg: name,
    host:
      uuid === legUuid ? hostname() : hostOf(name, owner.host === hostname() ? null : owner.host),
    state,
    isHere: uuid === legUuid,
    mayTakeOver: state !== 'in-sync' ? false : isKnown ? true : null,
  }));
  const others = members.filter(({ uuid }) => uuid !== legUuid).map(({ name }) => name);
  return {
    name: setName,
    host: owner.host,
    served: owner.isConnected ? 'there' : 'nowhere',
    waitsFor: owner.isConnected ? [] : others,
    sides,
  };
}
