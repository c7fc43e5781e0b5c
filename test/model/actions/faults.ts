// The faults. Apart from crashes and corruption, they spare the anchor of every mirror.
import { ControlError } from '../../../core/control/error.ts';
import { NBD_ERROR } from '../../../core/nbd/proto.ts';
import { runOrThrow } from '../../support/process/run.ts';
import { pickAny, type Action, type Context, type Plan } from '../action.ts';
import { Client } from '../client.ts';
import { FLIPPED_BYTE, SECTOR_BYTES } from '../content.ts';
import type { Device } from '../device.ts';
import type { Host } from '../host.ts';
import type { Undo } from '../storage/filesystem.ts';
import { flipBit, type Leg } from '../storage/legs.ts';
import { check } from '../violation.ts';
import type { World } from '../world.ts';
import { isActive, isInSync } from './legs.ts';

/** The leg timeout of a leg that is about to hang. All other legs have none. */
const HUNG_LEG_TIMEOUT = '0.3';

interface LegFault {
  readonly weight: number;
  readonly isBlocking?: boolean;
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
      fault.isShared === true && leg.filesystem ? world.getLegsOn(leg.filesystem) : [leg];
    const isSpared = (leg: Leg): boolean =>
      world.isFaulty(leg) || world.devices.some((other) => other.dependsOn(leg));
    const suitable = device.legs.filter(
      (leg) => fault.select(leg, context) !== undefined && !getVictims(leg).some(isSpared),
    );
    const leg = pickAny(prng, suitable);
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
      run: async () => world.faults.add({ legs, isBlocking, end: await start() }),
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
  if (device.status === null || !device.isMirror) return;
  const hung = device.legs.filter((leg) => legs.includes(leg) || world.isBlocked(leg));
  const legTimeout = ['0', ...hung.map(({ name }) => `${name}=${HUNG_LEG_TIMEOUT}`)];
  const { options } = await device.host.call('set', { name: device.name, options: { legTimeout } });
  device.setValues('option legTimeout', [String(options.legTimeout)]);
}

/**
 * Checks the exit code after SIGTERM. The anchor lets every final flush succeed, unless the peer-loss
 * policy keeps a mirror from continuing without a lost leg.
 */
function checkCleanStop(world: World, host: Host, exit: unknown): void {
  const { unflushedDevices } = host;
  check(exit === Number(unflushedDevices.length > 0), `the daemon has exited with ${String(exit)}`);
  for (const device of world.devices.filter(({ name }) => unflushedDevices.includes(name)))
    check(
      device.isMirror && !device.is('option onPeerLoss', 'continue'),
      `the final flush of ${device.name} has failed`,
    );
}

/** Stops daemons with `signal`, runs `meanwhile`, and starts them again. */
function planRestart(
  world: World,
  hosts: readonly Host[],
  signal: 'SIGKILL' | 'SIGTERM',
  meanwhile?: () => Promise<void>,
): Plan {
  // A shared mirror can move to the stopped host during the step.
  const devices = world.devices.filter(({ host, isShared }) => isShared || hosts.includes(host));
  return {
    text: hosts.map(({ name }) => `host ${name}`).join(', '),
    claims: ['daemon', 'storage'],
    run: async () => {
      const exits = hosts.map((host) => host.stop(signal));
      // A process cannot exit while one of its threads is blocked in a filesystem.
      await world.endFaults(({ isBlocking }) => isBlocking);
      for (const [i, host] of hosts.entries()) {
        const exit = await exits[i];
        if (signal === 'SIGTERM') checkCleanStop(world, host, exit);
        else check(exit === signal, `the daemon has exited with ${exit}`);
      }
      // In a dirty region, a block that matches its checksum on no leg is accepted after a crash.
      for (const damage of devices.flatMap(({ content }) => [...content.damage]))
        damage.isDetectable &&= damage.isRepairable;
      await meanwhile?.();
      await Promise.all(hosts.map((host) => host.start()));
    },
  };
}

/** Writes a block, makes its checksum durable, and then damages the block on `legs`. */
function planDamage(
  { world, device, prng }: Context,
  legs: readonly Leg[],
  damageLeg: (leg: Leg, sector: number) => Promise<unknown>,
): Plan | null {
  const { name, host, content, anchor } = device;
  const isRepairable = !legs.some((leg) => leg === anchor) && !device.mayHaveLostData;
  // After a crash, a block that is bad on all legs within the first 2 MiB is still taken for a write
  // by another program, which drops all snapshots (docs/failures.md). The model rejects that.
  const firstBlock = isRepairable ? 0 : 512;
  const sector = prng.between(firstBlock, Math.floor(device.sectors / 8) - 1) * 8;
  const isTaken = [...content.damage].some((damage) => damage.sector === sector);
  if (isTaken || !device.isOpen || !device.is('option checksums', 'on')) return null;
  const needed = isRepairable ? legs : device.legs.filter((leg) => isActive(device, leg));
  if (legs.length === 0 || needed.some((leg) => world.isFaulty(leg))) return null;
  // Without verifyReads, snapshots and backups still serve a block that is corrupt on all legs
  // (docs/snapshots.md, Limits), which the model rejects. The `set` action has the same restriction.
  if (!isRepairable && !device.is('option verifyReads', 'true')) return null;
  // The resync after a crash accepts a block that matches its checksum on no leg (docs/failures.md).
  if (!isRepairable && device.status?.state === 'resyncing') return null;
  const damage = { sector, isRepairable, isDetectable: true };
  return {
    text: `sector ${sector} on ${legs.map(({ label }) => label).join(' ')}`,
    isAlone: true,
    prepare: async () => {
      await setTimeouts(world, device, []);
      await Client.use(device, (client) => client.write(sector, 8));
      const onFlushed = content.beginFlush();
      await host.call('suspend', { name });
      onFlushed();
      content.addDamage(damage);
      // The mirror repairs whole regions, so a lost block can keep it from repairing another.
      for (const other of content.damage) other.isRepairable &&= isRepairable;
      for (const leg of legs) await damageLeg(leg, sector);
      await host.call('resume', { name });
      if (legs.length === device.legs.length) device.lostBlock = damage;
    },
    run: () =>
      prng.ratio(1, 4)
        ? Promise.resolve()
        : Client.use(device, (client) => client.read(content, sector, 8)),
  };
}

const flip = (leg: Leg, sector: number): Promise<void> =>
  flipBit(leg, sector * SECTOR_BYTES + FLIPPED_BYTE);

const listInSync = (device: Device): readonly Leg[] =>
  device.legs.filter((leg) => isInSync(device, leg));

export const FAULT_ACTIONS = {
  'kill -9': {
    commands: [],
    weight: 3,
    plan: ({ world, device, prng }) => planRestart(world, [prng.pick(device.hosts)], 'SIGKILL'),
  },
  restart: {
    commands: [],
    weight: 1,
    plan: ({ world, device, prng }) => planRestart(world, [prng.pick(device.hosts)], 'SIGTERM'),
  },
  'power cut': {
    commands: [],
    weight: 2,
    plan: ({ world, prng }) =>
      planRestart(world, world.hosts, 'SIGKILL', async () => {
        await world.storage.cutPower(prng);
        for (const { content } of world.devices) content.cutPower();
      }),
  },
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
    select: ({ kind, disk }, { prng }) =>
      kind === 'remote'
        ? () => {
            disk?.cutPower(prng);
            return () => undefined;
          }
        : undefined,
  }),
  'fail file': declareLegFault({
    weight: 3,
    // Writes to an immutable file fail even on descriptors that are already open.
    select: ({ kind, name }) =>
      kind === 'file'
        ? async () => {
            await runOrThrow('chattr', ['+i', name]);
            return () => runOrThrow('chattr', ['-i', name]).then(() => runOrThrow('sync', [name]));
          }
        : undefined,
  }),
  'fill filesystem': declareLegFault({
    weight: 3,
    isShared: true,
    select: ({ filesystem }) => filesystem && (() => filesystem.fill()),
  }),
  'freeze filesystem': declareLegFault({
    weight: 4,
    isBlocking: true,
    isShared: true,
    select: ({ filesystem }) => filesystem && (() => filesystem.freeze()),
  }),
  'end fault': {
    commands: [],
    weight: 4,
    plan: ({ world, prng }) => {
      const fault = pickAny(prng, [...world.faults]);
      if (fault === undefined) return null;
      return {
        text: fault.legs.map(({ label }) => label).join(' '),
        claims: ['storage'],
        run: () => world.endFaults((other) => other === fault),
      };
    },
  },
  'flip bit': {
    commands: [],
    weight: 4,
    needs: 'mirror',
    plan: (context) => planDamage(context, [context.prng.pick(listInSync(context.device))], flip),
  },
  'flip bit everywhere': {
    commands: [],
    weight: 3,
    needs: 'mirror',
    plan: (context) => planDamage(context, listInSync(context.device), flip),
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
