// Commands that would destroy data, and that the daemon must refuse. Faults may change the error, but
// must never let such a command succeed, because a check that could not run has not passed.
import { rm } from 'node:fs/promises';
import { basename, dirname, join } from 'node:path';

import { ControlError, type ErrorCode } from '../../../core/control/error.ts';
import { runOrThrow } from '../../support/process/run.ts';
import { pickAny, type Action, type Context, type Plan } from '../action.ts';
import { Client } from '../client.ts';
import { SECTOR_BYTES } from '../content.ts';
import { readLeg, writeLeg, type Leg } from '../storage/legs.ts';
import { check } from '../violation.ts';
import { isInSync } from './legs.ts';
import { IMAGE_DAMAGE } from './transfers.ts';

interface Mistake extends Omit<Plan, 'refusals'> {
  /** The codes with which the command is refused if nothing else goes wrong. */
  readonly codes: readonly ErrorCode[];
}

function declareMistake(
  plan: (context: Context) => Mistake | undefined | Promise<Mistake | undefined>,
  weight = 1,
): Action {
  const toPlan = ({ codes, run, ...rest }: Mistake): Plan => ({
    ...rest,
    isAlone: true,
    run: () =>
      run().then(
        () => check(false, 'the command has succeeded, but must be refused'),
        (error: unknown) => {
          if (!(error instanceof ControlError && codes.includes(error.code))) throw error;
        },
      ),
  });
  return {
    commands: ['create'],
    weight,
    needs: 'mirror',
    needsAllLegs: true,
    isAlone: true,
    plan: async (context) => {
      const mistake = await plan(context);
      return mistake === undefined ? null : toPlan(mistake);
    },
  };
}

/** Returns the commands that would overwrite `leg`. */
function listOverwrites({ device, prng, uniqueName }: Context, leg: Leg, force: boolean) {
  const { host, name } = device;
  const old = prng.pick(device.legs).name;
  return Object.entries({
    create: () => host.call('create', { name: uniqueName, mirror: [leg.name], force }),
    'leg add': () => host.call('leg-add', { name, leg: leg.name, force }),
    'leg replace': () => host.call('leg-replace', { name, old, leg: leg.name, force }),
  });
}

export const MISTAKES = {
  'overwrite a filesystem': declareMistake(async (context) => {
    const { world, device, prng } = context;
    const leg = await world.createLeg(prng, device, []);
    await world.storage.writeFilesystem(leg);
    if (leg.kind === 'file') await writeLeg(leg, 16 * 2 ** 20 - 1, Buffer.of(0));
    const before = await readLeg(leg);
    const [command, run] = prng.pick(listOverwrites(context, leg, false));
    return {
      text: `${command} ${leg.label}`,
      codes: ['would-lose-data'],
      neededLegs: [leg],
      run,
      verify: async () => {
        const after = (await readLeg(leg)).subarray(0, 2 ** 21);
        check(after.equals(before.subarray(0, 2 ** 21)), `${leg.label} has been overwritten`);
      },
    };
  }, 3),
  'take a leg that is in use': declareMistake((context) => {
    const { world, device, prng } = context;
    const owners = world.devices.filter((one) => one.isRunning && one.host === device.host);
    const owner = prng.pick(owners);
    const leg = pickAny(
      prng,
      owner.legs.filter((one) => isInSync(owner, one)),
    );
    if (leg === undefined) return undefined;
    const { host } = device;
    const [command, run] = prng.pick([
      ...listOverwrites(context, leg, true),
      ['assemble', () => host.call('assemble', { legs: [leg.name], name: 'twin', force: true })],
      ['zero-superblock', () => host.dmio('zero-superblock', leg.name)],
    ] as const);
    const codes = ['busy', 'exists', 'bad-leg', 'would-lose-data'] as const;
    // This command runs outside the daemon, and rightly succeeds once a kill has released the leg.
    const isFragile = command === 'zero-superblock';
    return { text: `${command} ${leg.label}`, codes, otherDevices: [owner], isFragile, run };
  }, 3),
  'drop the last leg': declareMistake(({ device, prng }) => {
    const { host, name, anchor } = device;
    const others = device.legs.filter((leg) => leg !== anchor);
    const isLast = others.every(({ label }) => device.is(`leg ${label}`, 'failed-manually'));
    if (anchor === undefined || !isLast || !isInSync(device, anchor)) return undefined;
    const command = prng.pick(['leg-fail', 'leg-remove'] as const);
    const run = (): Promise<unknown> => host.call(command, { name, leg: anchor.name });
    return { text: command, codes: ['would-lose-data'], run };
  }, 4),
  'reuse a name or shrink': declareMistake(({ world, device, prng }) => {
    const { host, name, sectors } = device;
    const mirror = [world.storage.createFileLeg(world.storage.backupFilesystem).name];
    const snapshots = device.snapshots.filter(({ isHeld }) => isHeld).map((one) => one.name);
    const [text, run] = prng.pick([
      ['create', () => host.call('create', { name, mirror, sizeBytes: 2 ** 20, force: true })],
      ['resize', () => host.call('resize', { name, sizeBytes: (sectors - 8) * SECTOR_BYTES })],
      ...snapshots.flatMap((snapshot) => [
        ['snapshot create', () => host.call('snapshot-create', { name, snapshot })] as const,
      ]),
    ] as const);
    return { text, codes: ['exists', 'would-lose-data', 'bad-argument', 'unsupported'], run };
  }),
  'overwrite under a client': declareMistake(({ world, device, prng }) => {
    const { host, name } = device;
    const images = world.backups.get(world.getBackupDirectory(device)) ?? [];
    const args = prng.pick([
      ['remove', name],
      ...device.snapshots.slice(-1).map(({ id }) => ['snapshot', 'rollback', `${name}@${id}`]),
      ...images.slice(-1).map(({ image }) => ['restore', image, name, '--force']),
    ]);
    if (!device.isOpen) return undefined;
    const run = (): Promise<unknown> => Client.use(device, () => host.dmio(...args));
    return { text: args[0] ?? '', codes: ['busy', 'would-lose-data'], isFragile: true, run };
  }, 2),
  'restore a damaged image': declareMistake(({ world, device, prng, uniqueName }) => {
    const backup = world.backups.get(world.getBackupDirectory(device))?.at(-1);
    if (backup === undefined || world.isFaulty('backups')) return undefined;
    const [text, damage] = prng.pick(Object.entries(IMAGE_DAMAGE));
    const copy = join(world.storage.backupFilesystem.path, uniqueName);
    const image = join(copy, basename(backup.image));
    const args = prng.pick([
      ['restore', image, device.name],
      ['restore', image, device.name, '--force'],
      ['restore', image, uniqueName, '--mirror', `${copy}/leg`],
      ['verify', image],
    ]);
    return {
      text: `${args[0]} with ${text}`,
      codes: ['bad-image', 'unverified'],
      usesBackups: true,
      claims: ['content'],
      prepare: () =>
        runOrThrow('cp', ['-a', dirname(backup.image), copy]).then(() => damage(image)),
      run: () => device.host.dmio(...args),
      verify: async () => {
        // An interrupted `restore --mirror` can leave its new device.
        await device.host.call('remove', { name: uniqueName, force: true }).catch(() => undefined);
        await rm(copy, { recursive: true, force: true });
      },
    };
  }, 5),
  'back up over another device': declareMistake(({ world, device, prng }) => {
    const own = world.getBackupDirectory(device);
    const used = [...world.backups].filter(([path, images]) => path !== own && images.length > 0);
    // A device that has received a copy of the other one may continue its backups.
    const [path] = pickAny(prng, used) ?? [];
    if (path === undefined || device.checkpoints.length > 0) return undefined;
    const run = (): Promise<unknown> =>
      device.host.dmio('backup', device.name, path, '--keep', '1');
    return { text: path, codes: ['would-lose-data', 'exists'], usesBackups: true, run };
  }, 2),
  'name a wrong leg': declareMistake(({ world, device, prng, uniqueName }) => {
    const { host, name } = device;
    const file = join(world.storage.backupFilesystem.path, uniqueName);
    const leg = prng.pick([world.dir, `${file}/nothing`, `nbd+unix:///?socket=${file}`]);
    const [text, run] = prng.pick([
      ['re-add', () => host.call('leg-re-add', { name, leg })],
      ['add', () => host.call('leg-add', { name, leg, create: true })],
      ['assemble', () => host.call('assemble', { legs: [leg] })],
      ['fail', () => host.call('leg-fail', { name, leg })],
      [
        'twice',
        () =>
          host.call('assemble', {
            legs: [`${world.dir}/plain`, `/proc/self/root${world.dir}/plain`],
          }),
      ],
      ['create', () => host.call('create', { name: 'twin', mirror: [file, leg], sizeBytes: 4096 })],
    ] as const);
    return { text: `${text} ${leg}`, codes: ['no-leg', 'bad-leg', 'io'], usesBackups: true, run };
  }, 2),
  'replicate from nowhere': declareMistake(({ world, device, prng }) => {
    const { host, name } = device;
    const uri = prng.pick([
      `nbd+unix:///${name}?socket=${world.dir}/nowhere`,
      host.getUri('nothing'),
      host.getUri('plain'),
      host.getUri(`${name}@nothing`),
    ]);
    const run = (): Promise<unknown> => host.dmio('replicate', uri, name, '--force');
    return { text: uri, codes: ['io', 'no-device', 'no-snapshot', 'unsupported'], run };
  }),
} satisfies Record<string, Action>;
