// The faults of the storage that last for several steps. README.md says which of them spare the anchor.
import { rm, truncate } from 'node:fs/promises';

import { ControlError } from '../../../core/control/error.ts';
import { NBD_ERROR } from '../../../core/nbd/proto.ts';
import { runOrThrow } from '../../support/process/run.ts';
import { pickAny, type Action, type Context, type Plan } from '../action.ts';
import { Client } from '../client.ts';
import { corruptData } from '../content.ts';
import type { Device } from '../device.ts';
import type { Undo } from '../storage/filesystem.ts';
import { getDataOffsetBytes, corruptSector, writeLeg, type Leg } from '../storage/legs.ts';
import type { World } from '../world.ts';
import { setOptions } from './devices.ts';
import { isActive, isInSync } from './legs.ts';

/** The leg timeout of a leg that is about to hang. All other legs have none. */
const HUNG_LEG_TIMEOUT = '0.3';

interface LegFault {
  readonly weight: number;
  readonly isBlocking?: boolean;
  /** True if the leg loses its cache. */
  readonly isCrash?: boolean;
  /** True if the fault affects every leg on the filesystem. */
  readonly isShared?: boolean;
  /** Returns the function that starts the fault, or undefined if the fault does not suit the leg. */
  select(leg: Leg, context: Context): (() => Promise<Undo> | Undo) | undefined;
}

/** Declares a fault of one leg, which lasts until the action `end fault` or the end of the round. */
function declareLegFault(fault: LegFault): Action {
  const { weight, isBlocking = false } = fault;
  const plan = (context: Context): Plan | null => {
    const { world, device, prng } = context;
    const getVictims = (leg: Leg): readonly Leg[] =>
      fault.isShared === true && leg.file ? world.getLegsOn(leg.file.filesystem) : [leg];
    const isSpared = (leg: Leg): boolean =>
      world.isFaulty(leg) || world.isSpared(leg, !isBlocking && fault.isCrash !== true);
    const suitable = device.legs.filter(
      (leg) => fault.select(leg, context) !== undefined && !getVictims(leg).some(isSpared),
    );
    // Setting a timeout needs the state directory.
    const leg = isBlocking && world.isFaulty('state') ? undefined : pickAny(prng, suitable);
    const start = leg && fault.select(leg, context);
    if (leg === undefined || start === undefined) return null;
    const legs = getVictims(leg);
    // A leg that hangs after it has left the mirror has no timed-out request to give it away.
    const failsFirst = isBlocking && prng.ratio(1, 2);
    return {
      text: `${legs.map(({ label }) => label).join(' ')}${failsFirst ? `, after failing ${leg.label}` : ''}`,
      claims: ['storage', 'faults', ...(isBlocking ? (['hangs'] as const) : [])],
      prepare: async () => {
        if (failsFirst) await failLeg(device, leg);
        if (isBlocking) for (const other of world.devices) await setTimeouts(world, other, legs);
      },
      run: async () => {
        for (const victim of legs) world.onFault(victim);
        world.faults.add({ victims: legs, isBlocking, end: await start() });
      },
    };
  };
  return { commands: [], weight, needs: 'mirror', plan };
}

async function failLeg(device: Device, { name, label }: Leg): Promise<void> {
  try {
    await device.host.call('leg-fail', { name: device.name, leg: name });
    device.setValues(`leg ${label}`, ['failed-manually']);
  } catch (error) {
    // A leg that is being replaced can leave the mirror at any time.
    if (!(error instanceof ControlError) || !device.is(`replaced ${label}`, 'true')) throw error;
  }
}

/** Gives the legs that hang, or are about to, a short timeout. A busy machine then fails no other. */
export async function setTimeouts(
  world: World,
  device: Device,
  legs: readonly Leg[],
): Promise<void> {
  if (!device.isRunning || !device.isMirror) return;
  const hung = device.legs.filter((leg) => legs.includes(leg) || world.isBlocked(leg));
  const legTimeout = ['0', ...hung.map(({ name }) => `${name}=${HUNG_LEG_TIMEOUT}`)];
  if (hung.length === 0 && device.is('option legTimeout', '0')) return;
  await setOptions(world, device, { legTimeout }).catch(async (error: unknown) => {
    // A leg that is being replaced can leave the mirror at any time.
    await world.observe();
    if (hung.every((leg) => device.legs.includes(leg))) throw error;
    await setTimeouts(world, device, legs);
  });
}

const HEAD_BLOCKS = 512;

/** Writes a block, makes its checksum durable, and then damages the block on `legs`. */
function planDamage(
  { world, device, prng }: Context,
  legs: readonly Leg[],
  damageLeg: (leg: Leg, sector: number) => Promise<unknown>,
): Plan | null {
  const { name, host, content, anchor } = device;
  const isRepairable = !legs.some((leg) => leg === anchor) && !device.mayHaveLostData;
  // Half of the damage strikes the head, whose content decides whether a leg counts as modified. The
  // anchor's head is spared, because a mirror whose heads have all changed does not start by itself.
  const blocks = Math.floor(device.sectors / 8);
  const first = isRepairable ? 0 : HEAD_BLOCKS;
  const end = isRepairable && prng.ratio(1, 2) ? Math.min(blocks, HEAD_BLOCKS) : blocks;
  if (first >= end) return null;
  const sector = (first + prng.below(end - first)) * 8;
  if (device.isUnanchored || device.isAtRisk || world.isFaulty('state')) return null;
  // The write below could lack space.
  if (device.status?.snapshots?.kept !== undefined) return null;
  const isTaken = [...content.damage].some((damage) => damage.sector === sector);
  if (isTaken || !device.isOpen || !device.is('option checksums', 'on')) return null;
  const needed = isRepairable ? legs : device.legs.filter((leg) => isActive(device, leg));
  if (legs.length === 0 || needed.some((leg) => world.isFaulty(leg))) return null;
  // Until a region has been settled after a crash, its checksums prove nothing (docs/reference/failures.md).
  // A degraded mirror does that without a resync.
  const isSettled = device.status?.state === 'in-sync' || device.status?.checksumCoverage === 1;
  const damage = { sector, isRepairable, isDetectable: isRepairable || isSettled };
  return {
    text: `sector ${sector} on ${legs.map(({ label }) => label).join(' ')}`,
    isAlone: true,
    isFragile: true,
    prepare: async () => {
      await setTimeouts(world, device, []);
      await Client.use(device, (client) => client.write(sector, 8));
      const onFlushed = content.beginFlush();
      await host.call('suspend', { name });
      onFlushed();
      content.addDamage(damage);
      // The mirror repairs whole regions, so a lost block can keep it from repairing another.
      for (const other of content.damage) other.isRepairable &&= isRepairable;
      for (const leg of legs) await damageLeg(leg, sector + getDataOffsetBytes(leg) / 512);
      await host.call('resume', { name });
      if (legs.length === device.legs.length) device.lostBlock = damage;
    },
    run: () =>
      prng.ratio(1, 4)
        ? Promise.resolve()
        : Client.use(device, (client) => client.read(content, sector, 8)),
  };
}

/** Returns the plan that corrupts a whole sector on each of `legs`. */
function planCorruption(context: Context, legs: readonly Leg[]): Plan | null {
  return planDamage(context, legs, (leg, sector) => corruptSector(leg, sector, corruptData));
}

/** Declares a fault that makes a filesystem without legs run out of space. */
function declareFullFilesystem(victim: 'state' | 'backups'): Action {
  const plan = ({ world }: Context): Plan | null => {
    const { stateFilesystem, backupFilesystem } = world.storage;
    const filesystem = victim === 'state' ? stateFilesystem : backupFilesystem;
    if (world.isFaulty(victim)) return null;
    const run = async (): Promise<unknown> => {
      world.onFault(victim);
      return world.faults.add({
        victims: [victim],
        isBlocking: false,
        end: await filesystem.fill(),
      });
    };
    return { isAlone: true, isFragile: true, run };
  };
  return { commands: [], weight: 1, needs: 'any', plan };
}

/** Declares what another program does to the file of a leg that has been failed manually. */
function declareOutsideChange(change: (leg: Leg, context: Context) => Promise<unknown>): Action {
  const plan = (context: Context): Plan | null => {
    const { world, device, prng } = context;
    const isOut = (leg: Leg): boolean => device.is(`leg ${leg.label}`, 'failed-manually');
    const files = device.legs.filter((leg) => leg.kind === 'file' && !world.isFaulty(leg));
    const leg = pickAny(
      prng,
      files.filter((one) => isOut(one) && !world.changedLegs.has(one)),
    );
    if (leg === undefined) return null;
    const run = (): Promise<unknown> => {
      world.changedLegs.add(leg);
      return change(leg, context);
    };
    return { text: leg.label, isAlone: true, isFragile: true, run };
  };
  return { commands: [], weight: 4, needs: 'mirror', plan };
}

const listInSync = (device: Device): readonly Leg[] =>
  device.legs.filter((leg) => isInSync(device, leg));

export const FAULT_ACTIONS = {
  'fail disk': declareLegFault({
    weight: 3,
    select: ({ disk }) =>
      disk &&
      (() => {
        disk.error = NBD_ERROR.EIO;
        return () => void (disk.error = 0);
      }),
  }),
  'fill disk': declareLegFault({
    weight: 2,
    select: ({ disk }) =>
      disk &&
      (() => {
        disk.writeError = NBD_ERROR.ENOSPC;
        return () => void (disk.writeError = 0);
      }),
  }),
  'hang disk': declareLegFault({
    weight: 6,
    isBlocking: true,
    select: ({ disk }) =>
      disk &&
      (() => {
        let release = (): void => undefined;
        disk.ready = new Promise<void>((resolve) => (release = resolve));
        return () => Promise.resolve().then(release);
      }),
  }),
  'crash server': declareLegFault({
    weight: 2,
    isCrash: true,
    select: ({ kind, disk }, { prng }) =>
      kind === 'remote'
        ? () => {
            disk?.disconnect();
            disk?.dropCache(prng);
            return () => undefined;
          }
        : undefined,
  }),
  'fail file': declareLegFault({
    weight: 3,
    // Writes to an immutable file fail even on descriptors that are already open.
    select: (leg, { world }) => {
      const path = world.changedLegs.has(leg) ? undefined : leg.file?.path;
      if (path === undefined) return undefined;
      return async () => {
        await runOrThrow('chattr', ['+i', path]);
        return () => runOrThrow('chattr', ['-i', path]).then(() => runOrThrow('sync', [path]));
      };
    },
  }),
  'fill filesystem': declareLegFault({
    weight: 3,
    isShared: true,
    select: ({ file }) => file && (() => file.filesystem.fill()),
  }),
  'freeze filesystem': declareLegFault({
    weight: 4,
    isBlocking: true,
    isShared: true,
    select: ({ file }) => file && (() => file.filesystem.freeze()),
  }),
  'fill state directory': declareFullFilesystem('state'),
  'fill backup disk': declareFullFilesystem('backups'),
  'write to leg': declareOutsideChange((leg, { device, prng }) =>
    writeLeg(leg, prng.below(device.sectors) * 512, Buffer.alloc(512, 'outside')),
  ),
  'reuse leg': declareOutsideChange(async (leg, { world }) => {
    await truncate(leg.name);
    await truncate(leg.name, 16 * 2 ** 20);
    await world.storage.writeFilesystem(leg);
  }),
  'delete leg': declareOutsideChange(({ name }) => rm(name)),
  'end fault': {
    commands: [],
    weight: 6,
    needs: 'any',
    plan: ({ world, prng }) => {
      const fault = pickAny(prng, [...world.faults]);
      if (fault === undefined) return null;
      return {
        text: fault.victims.map((one) => (typeof one === 'string' ? one : one.label)).join(' '),
        claims: ['storage'],
        run: () => world.endFaults((other) => other === fault),
      };
    },
  },
  corrupt: {
    commands: [],
    weight: 4,
    needs: 'mirror',
    plan: (context) => {
      const leg = pickAny(context.prng, listInSync(context.device));
      return leg === undefined ? null : planCorruption(context, [leg]);
    },
  },
  'corrupt everywhere': {
    commands: [],
    weight: 3,
    needs: 'mirror',
    plan: (context) => planCorruption(context, listInSync(context.device)),
  },
  'bad sector': {
    commands: [],
    weight: 2,
    needs: 'mirror',
    plan: (context) => {
      const { device } = context;
      const legs = listInSync(device).filter((leg) => leg.disk && leg !== device.anchor);
      return planDamage(context, legs, ({ disk }, sector) =>
        Promise.resolve(disk?.badSectors.add(sector)),
      );
    },
  },
} satisfies Record<string, Action>;
