/** `dmio pair`. No other host is asked: a mirror that runs here knows its legs, and a leg here has its superblock. */
import { hostname } from 'node:os';

import { ControlError } from '../../core/control/error.ts';
import { isLegUri, parseStackedDeviceName } from '../../core/control/leg-name.ts';
import type { Pair } from '../../core/control/pair.ts';
import type { Superblock } from '../../core/mirror/format/superblock.ts';
import { parseNbdUri } from '../../core/nbd/uri.ts';
import type { Owner } from '../../core/nbd/writer.ts';
import { ProxyBlockDevice } from '../legs/proxy-device.ts';
import { readLegsMetadata } from '../legs/metadata.ts';
import type { ExportOwners } from '../net/owners.ts';
import type { Device } from './device.ts';

/** A device of this daemon that some mirror has, or had, as a leg. */
interface ServedLeg {
  readonly owner: Owner;
  readonly superblock: Superblock;
}

/** `name`: of one mirror, here or on another host. @throws ControlError no-device */
export async function listPairs(
  devices: readonly Device[],
  owners: ExportOwners,
  name?: string,
): Promise<readonly Pair[]> {
  const served = (await Promise.all(devices.map((item) => readServedLeg(item, owners)))).flat();
  const pairs: Pair[] = [];
  const seenUuids = new Set<string | null>();
  for (const device of devices) {
    const localLegs = served.filter(
      ({ superblock }) => superblock.mirrorUuid === device.definition.setUuid,
    );
    const pair = await describeActivePair(device, localLegs);
    if (pair === null) continue;
    pairs.push(pair);
    seenUuids.add(device.definition.setUuid);
  }
  for (const leg of served) {
    if (!seenUuids.has(leg.superblock.mirrorUuid)) pairs.push(describeStandbyPair(leg));
    seenUuids.add(leg.superblock.mirrorUuid);
  }
  const matching = pairs.filter((pair) => name === undefined || pair.name === name);
  if (name === undefined || matching.length > 0) return matching;
  const reason =
    'no mirror with this name has a remote leg, and no such mirror on another host uses a leg here';
  throw new ControlError('no-device', `pair ${name} does not exist: ${reason}`);
}

async function readServedLeg(device: Device, owners: ExportOwners): Promise<readonly ServedLeg[]> {
  const { name, runner, getCurrentLegs, holder, isSuspended } = device;
  const owner = owners.getOwner(name);
  if (owner === null || isSuspended) return [];
  const shape = { ...runner.getLowerInfo(), loop: getCurrentLegs.loop };
  const block = new ProxyBlockDevice(name, shape, (command) => runner.call('block', command));
  const [found] = await readLegsMetadata([{ device: block }]);
  if (found?.kind !== 'superblock') return [];
  const isConnected = owner.isConnected || holder !== null;
  return [{ owner: { ...owner, isConnected }, superblock: found.superblock }];
}

/** Null: it has no leg that another host could have, or that host has taken over. */
async function describeActivePair(
  device: Device,
  served: readonly ServedLeg[],
): Promise<Pair | null> {
  const { name, state, legs, waitsFor } = await device.status(null, 0);
  const { writer } = device.getCurrentLegs;
  if (!legs.some(({ leg }) => isLegUri(leg))) return null;
  if (state === 'failed' && served.some(({ owner }) => owner.id !== writer.id)) return null;
  const localSlots = served.map(({ superblock }) => superblock.slot);
  const sides = legs.map(({ index, leg, state: legState }) => ({
    leg,
    host: getLegHost(leg, writer.host),
    state: legState,
    isHere:
      localSlots.includes(index) || !isLegUri(leg) || parseStackedDeviceName(leg) !== undefined,
    // Nothing is acknowledged without a leg that is waited for.
    mayTakeOver: state === 'failed' ? null : legState === 'in-sync' || waitsFor.includes(leg),
  }));
  const where = state === 'failed' ? 'nowhere' : 'here';
  return { name, host: writer.host, served: where, waitsFor, sides };
}

/** `namer`: the host that calls the leg so. */
function getLegHost(leg: string, defaultHost: string | null): string | null {
  const uri = parseNbdUri(leg);
  return typeof uri !== 'string' && uri.address.kind === 'tcp' ? uri.address.host : defaultHost;
}

function describeStandbyPair({ owner, superblock }: ServedLeg): Pair {
  const { mirrorName, legUuid, legs } = superblock;
  const inSyncLegs = legs.filter(({ state }) => state === 'in-sync');
  // Out of sight any other member may have gone on alone.
  const isKnown = owner.isConnected || inSyncLegs.length === 1;
  const sides = legs.map(({ uuid, name, state }) => ({
    leg: name,
    host:
      uuid === legUuid
        ? hostname()
        : getLegHost(name, owner.host === hostname() ? null : owner.host),
    state,
    isHere: uuid === legUuid,
    mayTakeOver: state !== 'in-sync' ? false : isKnown ? true : null,
  }));
  const others = inSyncLegs.filter(({ uuid }) => uuid !== legUuid).map(({ name }) => name);
  return {
    name: mirrorName,
    host: owner.host,
    served: owner.isConnected ? 'there' : 'nowhere',
    waitsFor: owner.isConnected ? [] : others,
    sides,
  };
}
