// The commands that create, change and inspect a device as a whole.
import { existsSync } from 'node:fs';
import { writeFile } from 'node:fs/promises';
import { join } from 'node:path';
import { setTimeout as sleep } from 'node:timers/promises';

import { ControlError } from '../../../core/control/error.ts';
import { mergeOptions, type GivenOptions } from '../../../core/control/options.ts';
import { runAsync } from '../../support/process/run.ts';
import type { Action, Context, Plan } from '../action.ts';
import { Client, createTag } from '../client.ts';
import { encodeSectors, SECTOR_BYTES } from '../content.ts';
import { ABSENT, toOptionFacts, type Device } from '../device.ts';
import { enlargeFile, readLeg, writeLeg, type Leg } from '../storage/legs.ts';
import { check } from '../violation.ts';
import type { World } from '../world.ts';

const KIB = 1024;
const MIB = 1024 * KIB;
const PLAIN_SECTORS = 2048;
const MAX_SIZE_BYTES = 5 * MIB;

/** The rates at which a scrub or resync lasts for several steps. */
const SLOW_RATES = { resyncMinRate: 256 * KIB, resyncMaxRate: 256 * KIB };
export const FAST_RATES = { resyncMinRate: 1024 * MIB, resyncMaxRate: 0 };

const OPTION_CHANGES: readonly GivenOptions[] = [
  { verifyReads: true },
  { verifyReads: true },
  { verifyReads: false },
  { checksums: 'on' },
  { checksums: 'off' },
  { onPeerLoss: 'continue' },
  { onPeerLoss: 'wait-for-fence' },
  { readPolicy: 'round-robin' },
  { readPolicy: 'least-pending' },
  { maxDirty: 256 * KIB },
  { maxReadErrors: 1000 },
  { exclusive: true },
  { exclusive: false },
  SLOW_RATES,
  FAST_RATES,
];

/** The file of the plain device has no faults. The served legs test such devices with faults. */
const getPlainFile = (world: World): string => join(world.dir, 'plain');

function planPlainDevice({ world, device }: Context): Plan {
  const file = getPlainFile(world);
  return {
    effects: { device: 'present', file },
    isAlone: true,
    prepare: async () => {
      device.reset(PLAIN_SECTORS, []);
      await writeFile(file, Buffer.alloc(PLAIN_SECTORS * SECTOR_BYTES));
    },
    run: () => device.host.call('create', { name: device.name, linear: file }),
  };
}

async function planMirror({ world, device, prng }: Context): Promise<Plan> {
  const { name, isShared } = device;
  const isDirect = prng.ratio(1, 2) && !isShared;
  const legs: Leg[] = [];
  for (let count = prng.pick([2, 3, isShared ? 3 : 2]); count > 0; count -= 1)
    legs.push(await world.createLeg(prng, { isShared, isDirect }, legs));
  const sizeBytes = 2 * MIB + prng.pick([256 * KIB, 516 * KIB, MIB]);
  const [source] = prng.ratio(1, 2) ? legs : [];
  // Disks that start as copies of the source stay plain, so that they can get a label later.
  const copies = source !== undefined && prng.ratio(1, 3) ? legs.slice(1) : [];
  const usedLegs = legs.filter((leg) => leg !== source && copies.length === 0 && prng.ratio(1, 3));
  const args = {
    sizeBytes,
    regionSizeBytes: prng.pick([64 * KIB, 512 * KIB]),
    ...(prng.ratio(1, 3) && { snapshotSpaceBytes: 2 * MIB, chunkSizeBytes: 4 * KIB }),
    ...(source !== undefined &&
      copies.length === 0 && { from: source.name, force: prng.ratio(1, 2) }),
    ...(copies.length > 0 && { assumeClean: true, force: true }),
    ...(usedLegs.length > 0 && { force: true }),
  };
  // A mirror that can move starts with clients on both hosts. The others must be exclusive by default.
  const options = {
    ...getHostOptions(isDirect),
    verifyReads: prng.ratio(3, 4),
    ...(isShared && { exclusive: false }),
  };
  const tag = createTag();
  const data = encodeSectors(tag, 0, sizeBytes / SECTOR_BYTES);
  const mirror = legs.map((leg) => leg.name);
  return {
    text: `${legs.map(({ label }) => label).join(' ')} ${JSON.stringify({ ...args, ...options })}`,
    effects: {
      device: 'present',
      size: String(sizeBytes),
      ...toOptionFacts({ exclusive: true, ...options }),
    },
    isAlone: true,
    // The command reads each leg whose content it keeps, to check that the content fits.
    refusesFaultyLegs: source !== undefined,
    prepare: async () => {
      device.reset(sizeBytes / SECTOR_BYTES, legs);
      device.isDirect = isDirect;
      for (const leg of usedLegs) await writeLeg(leg, 0, Buffer.alloc(sizeBytes, 'old'));
      if (source === undefined) {
        device.restartRecording();
        return;
      }
      for (const leg of [source, ...copies]) await writeLeg(leg, 0, data);
      for (let sector = 0; sector < data.length / SECTOR_BYTES; sector += 1)
        device.content.onAcknowledged(sector, [tag], true);
      device.restartRecording();
    },
    run: () => device.host.call('create', { name, mirror, ...args, options }),
    verify: async () => {
      if (device.status !== null) return;
      device.legs = [];
      const kept = source && (await readLeg(source)).subarray(0, data.length);
      check(kept?.equals(data) !== false, `a failed create has changed ${source?.label}`);
    },
  };
}

/** Returns the options that the legs do not store. No leg times out unless a fault makes it hang. */
function getHostOptions(isDirect: boolean): GivenOptions {
  return { legTimeout: ['0'], cache: isDirect ? ['none'] : [], ...FAST_RATES };
}

/** Returns the plan of a `set` command. */
export function planSet(device: Device, options: GivenOptions): Plan {
  return {
    text: JSON.stringify(options),
    effects: toOptionFacts(mergeOptions(options)),
    run: () => {
      for (const damage of options.checksums === 'off' ? device.content.damage : [])
        [damage.isDetectable, damage.isRepairable] = [false, false];
      return device.host.call('set', { name: device.name, options });
    },
  };
}

/** Sets options outside a step. Only a fault can make that fail, which then changes nothing. */
async function setQuietly(device: Device, options: GivenOptions): Promise<void> {
  if (!device.isRunning) return;
  const facts = Object.entries(toOptionFacts(mergeOptions(options)));
  const isSet = await planSet(device, options)
    .run()
    .then(
      () => true,
      () => false,
    );
  for (const [fact, value] of facts)
    device.setValues(fact, [value, ...(isSet ? [] : device.getValues(fact))]);
}

/** Sets options outside a step. A mirror refuses that while it waits for fencing, or has just failed. */
export async function setOptions(
  world: World,
  device: Device,
  options: GivenOptions,
): Promise<void> {
  const { name, host } = device;
  const repeat = async (): Promise<void> => {
    for (;;) {
      const result = await host.call('set', { name, options }).catch((error: unknown) => {
        const mayWait = device.mayWaitForFence || options.onPeerLoss === 'wait-for-fence';
        const isTemporary = error instanceof ControlError && ['io', 'busy'].includes(error.code);
        if (!isTemporary || !(mayWait || device.isAtRisk)) throw error;
      });
      for (const key of Object.keys(result ? options : {}) as (keyof GivenOptions)[])
        device.setValues(`option ${key}`, [String(result?.options[key])]);
      if (result) return;
      await host.confirmFencing();
      await sleep(100);
    }
  };
  await world.waitFor(`${name} to accept ${JSON.stringify(options)}`, repeat());
}

/** Gives a device that `create` has not made the options of all others. */
export const setHostOptions = (device: Device): Promise<void> =>
  setQuietly(device, { legTimeout: ['0'], ...FAST_RATES });

/** Lets a slow or paused resync finish, because a transfer would wait half a minute for it. */
export async function hurryResync(device: Device): Promise<void> {
  if (!device.is('option resyncMaxRate', '0')) await setQuietly(device, FAST_RATES);
  if (device.status?.state === 'resyncing' && device.status.resync?.paused === true)
    await device.host.call('resync', { name: device.name, action: 'start' });
}

/** Returns the plan in which nbdcopy overwrites the device with many parallel requests. */
function planCopy({ world, device, uniqueName }: Context): Plan | null {
  const { name, host, content, sectors } = device;
  if (!device.isOpen || content.damage.size > 0) return null;
  const [tag, file] = [createTag(), join(world.dir, 'copy')];
  const flags = ['--flush', '--connections=4', '--threads=4', '--request-size=16384'];
  return {
    text: uniqueName,
    claims: ['content', 'copy', 'options', 'clients', 'role'],
    prepare: () => writeFile(file, encodeSectors(tag, 0, sectors)),
    run: async () => {
      for (let sector = 0; sector < sectors; sector += 1) content.allow(sector, [tag]);
      const uri = `nbd+unix:///${name}?socket=${host.nbdSocket}`;
      const { code, stderr } = await runAsync('/', 'nbdcopy', ...flags, file, uri);
      if (code !== 0) throw new ControlError('io', stderr);
      for (let sector = 0; sector < sectors; sector += 1)
        content.onAcknowledged(sector, [tag], true);
    },
  };
}

export const DEVICE_ACTIONS = {
  create: {
    commands: ['create'],
    weight: 30,
    needs: 'absent',
    needsAllLegs: true,
    isAlone: true,
    plan: (context) => (context.device.isMirror ? planMirror(context) : planPlainDevice(context)),
  },
  assemble: {
    commands: ['assemble'],
    weight: 30,
    needs: 'absent',
    needsAllLegs: true,
    plan: ({ world, device, prng }) => {
      if (device.legs.length === 0 || device.legs.some((leg) => world.isBlocked(leg))) return null;
      const options = getHostOptions(device.isDirect);
      const legs = device.legs.map(({ name }) => name);
      prng.shuffle(legs);
      // A leg that was being replaced may have left the mirror just before the removal.
      const isLeaving = (leg: Leg): boolean =>
        device.is(`replaced ${leg.label}`, 'true') || world.changedLegs.has(leg);
      const force = device.legs.some(isLeaving) || (!device.isAtRisk && prng.ratio(1, 3));
      // An adoption would accept the corrupt blocks of the anchor, and needs that leg to be in sync.
      const canAdopt = !force && !device.isUnanchored && device.content.damage.size === 0;
      const adopt = canAdopt && prng.ratio(1, 3) ? device.anchor?.name : undefined;
      return {
        text: force ? '--force' : adopt === undefined ? '' : '--adopt',
        effects: { device: 'present', ...toOptionFacts(options) },
        claims: ['legs', 'hangs'],
        refusesFaultyLegs: !force,
        // These were in the device record, which `remove` has deleted.
        mayChange: (fact, _, to) =>
          /^(option (readPolicy|max)|replaced )/.test(fact) ||
          (fact.startsWith('leg ') && to === 'member'),
        run: () => device.host.call('assemble', { legs, options, force, adopt }),
      };
    },
  },
  remove: {
    commands: ['remove'],
    weight: 9,
    plan: ({ world, device, prng }) => {
      const force = prng.ratio(1, 3);
      // The clients of a forwarder would wait for the mirror without a time limit.
      if (device.forwarder !== null || device.legs.some((leg) => world.isBlocked(leg))) return null;
      return {
        text: force ? '--force' : '',
        effects: { device: ABSENT },
        refusals: !force && device.hasEnlargedLegs ? ['would-lose-data'] : [],
        claims: [force ? 'clients' : 'content', 'legs', 'suspension', 'role'],
        run: async () => {
          const onFlushed = device.content.beginFlush();
          const { flushError } = await device.host.call('remove', { name: device.name, force });
          if (flushError === undefined) onFlushed();
          else
            check(
              device.isAtRisk || device.mayWaitForFence,
              `the final flush has failed: ${flushError}`,
            );
        },
        // After a forced removal, a leg that was enlarged cannot be assembled, so start over.
        verify: () => {
          if (force && device.status === null) device.legs = [];
        },
      };
    },
  },
  set: {
    commands: ['set'],
    weight: 10,
    needs: 'mirror',
    plan: ({ device, prng }) => {
      const options = prng.pick(OPTION_CHANGES);
      return {
        ...planSet(device, options),
        ...('exclusive' in options && { claims: ['options'] }),
      };
    },
  },
  resize: {
    commands: ['resize'],
    needsAllLegs: true,
    weight: 4,
    needs: 'mirror',
    plan: ({ world, device, prng }) => {
      const extraBytes = prng.pick([68 * KIB, 512 * KIB, 2 * MIB]);
      const sizeBytes = device.sectors * SECTOR_BYTES + extraBytes;
      if (sizeBytes > MAX_SIZE_BYTES) return null;
      const isSound = !device.legs.some((leg) => world.isFaulty(leg) || world.changedLegs.has(leg));
      const files =
        isSound && prng.ratio(1, 2) && device.status?.snapshots === null ? device.legs : [];
      const reconnect = prng.ratio(1, 3);
      return {
        text: `${sizeBytes}${reconnect ? ' --reconnect' : ''}`,
        claims: reconnect ? ['clients'] : [],
        effects: { size: String(sizeBytes) },
        // A store limits the possible sizes.
        refusals: device.status?.snapshots === null ? [] : ['bad-argument'],
        prepare: async () => {
          for (const leg of files.filter(({ kind }) => kind === 'file')) {
            device.hasEnlargedLegs = true;
            await enlargeFile(leg, extraBytes + MIB);
          }
        },
        run: async () => {
          // The command extends the leg files before it moves their metadata, and can fail in between.
          const { hasEnlargedLegs } = device;
          device.hasEnlargedLegs = true;
          await device.host.call('resize', { name: device.name, sizeBytes, reconnect });
          device.hasEnlargedLegs = hasEnlargedLegs;
        },
      };
    },
  },
  clients: {
    commands: ['clients'],
    weight: 3,
    plan: ({ device, prng }) => {
      if (!device.isOpen || device.isAtRisk) return null;
      const { name, host } = device;
      const action = prng.pick(['list', 'admit-one'] as const);
      const isLockedOut = device.is('option exclusive', 'true') && action === 'list';
      const uri = `nbd+unix:///${name}?socket=${host.nbdSocket}`;
      return {
        text: action,
        isAlone: true,
        isFragile: true,
        // All clients of the test are one process, so nbdinfo plays the second writer.
        run: () =>
          Client.use(device, async () => {
            const { clients } = await host.call('clients', { name, action });
            check(
              clients.some(({ pid }) => pid === process.pid),
              `${name} does not list its client`,
            );
            const { code } = await runAsync('/', 'nbdinfo', '--is', 'read-only', uri);
            check(
              code === (isLockedOut ? 0 : 2),
              `nbdinfo --is read-only ${uri} has exited with ${code}`,
            );
          }),
      };
    },
  },
  nbdcopy: { commands: [], weight: 3, needs: 'mirror', plan: planCopy },
  resume: {
    commands: ['resume'],
    weight: 20,
    needs: 'failed',
    needsAllLegs: true,
    plan: ({ device: { name, host } }) => ({
      // A removal that failed after deleting the record can only be finished.
      refusals: existsSync(join(host.stateDir, 'devices', `${name}.json`)) ? [] : ['io'],
      run: () => host.call('resume', { name }),
    }),
  },
  suspend: {
    commands: ['suspend', 'resume'],
    weight: 3,
    plan: ({ device, prng }) => {
      const { name, host } = device;
      const [flush, pauseMs] = [prng.ratio(2, 3), prng.below(100)];
      return {
        text: `${flush ? '' : '--noflush, '}resume after ${pauseMs} ms`,
        claims: ['suspension'],
        run: async () => {
          const onFlushed = device.content.beginFlush();
          const { state } = await host.call('suspend', { name, flush });
          check(state === 'SUSPENDED', `${name} is ${state} after a successful suspend`);
          if (flush) onFlushed();
          await sleep(pauseMs);
          await host.call('resume', { name });
        },
      };
    },
  },
  scrub: {
    commands: ['scrub'],
    weight: 6,
    needs: 'mirror',
    plan: ({ device, prng }) => {
      const { name, host } = device;
      const repair = prng.pick(['none', 'checksums', 'majority', 'from-leg'] as const);
      // Even a corrupt source must not overwrite a copy that matches its checksum.
      const acceptDataLoss =
        prng.ratio(1, 2) && device.content.damage.size === 0 && !device.isScrubbing;
      const source = repair === 'from-leg' && { from: device.anchor?.name, acceptDataLoss };
      const args = { repair, anew: prng.ratio(1, 2), ...source };
      const rates = planSet(device, prng.ratio(2, 3) ? SLOW_RATES : FAST_RATES);
      const action = device.isScrubbing && prng.ratio(1, 2) ? 'stop' : 'start';
      return {
        text: `${action} ${JSON.stringify(args)} at ${rates.text}`,
        // The rates may have been set even if the scrub is refused.
        mayChange: (fact, _, to) => rates.effects?.[fact] === to,
        refusals: device.isScrubbing ? [action === 'stop' ? 'io' : 'busy'] : [],
        run: async () => {
          await rates.run();
          const { scrub } = await host.call('scrub', { name, action, ...args });
          check(action === 'start' || scrub?.state !== 'running', `${name} is still scrubbing`);
          device.isScrubbing ||= action === 'start';
        },
      };
    },
  },
  resync: {
    commands: ['resync'],
    weight: 2,
    needs: 'mirror',
    plan: ({ device, prng }) => {
      const action = prng.pick(['start', 'pause'] as const);
      return {
        text: action,
        run: async () => {
          const { resync } = await device.host.call('resync', { name: device.name, action });
          check(resync?.paused !== (action === 'start'), `resync ${action} has had no effect`);
        },
      };
    },
  },
  /** The oracle checks the data afterward, so the command must not change a block that can be read. */
  'zero bad blocks': {
    commands: ['zero-bad-blocks'],
    weight: 1,
    needs: 'mirror',
    plan: ({ device: { name, host } }) => ({ run: () => host.call('zero-bad-blocks', { name }) }),
  },
  inspect: {
    commands: ['owner', 'stats', 'overview', 'wait', 'attached', 'version'],
    weight: 3,
    plan: ({ device: { name, host } }) => ({
      run: () =>
        Promise.all([
          host.call('stats', { name }),
          ...(['owner', 'attached', 'version'] as const).map((command) => host.call(command, {})),
          host.call('overview', { open: [name] }),
          host.call('wait', { name, isStarted: true, timeoutMs: 1000 }),
        ]),
    }),
  },
} satisfies Record<string, Action>;
