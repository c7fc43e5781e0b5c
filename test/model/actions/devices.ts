// The commands that create, change and inspect a device as a whole.
import { join } from 'node:path';
import { setTimeout as sleep } from 'node:timers/promises';

import type { Prng } from '../../../core/base/prng.ts';
import { mergeOptions, type GivenOptions } from '../../../core/control/options.ts';
import { runAsync } from '../../support/process/run.ts';
import type { Action, Context, Plan } from '../action.ts';
import { Client } from '../client.ts';
import { SECTOR_BYTES } from '../content.ts';
import { ABSENT, toOptionFacts, type Device } from '../device.ts';
import { createDurableFile, enlargeFile, type Leg } from '../storage/legs.ts';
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

const getPlainFile = (world: World): string => join(world.storage.stateFilesystem.path, 'plain');

/** Returns a table for the plain device. All such tables map the same sectors. */
function chooseTable(world: World, prng: Prng): string {
  const [file, split] = [getPlainFile(world), prng.between(1, 255) * 8];
  return `0 ${split} dust ${file} 0 512\n${split} ${PLAIN_SECTORS - split} linear ${file} ${split}`;
}

function planPlainDevice({ world, device, prng }: Context): Plan {
  const table = chooseTable(world, prng);
  return {
    effects: { device: 'present', table },
    isAlone: true,
    prepare: () => {
      device.reset(PLAIN_SECTORS);
      return createDurableFile(getPlainFile(world), PLAIN_SECTORS * SECTOR_BYTES);
    },
    run: () => device.host.call('create', { name: device.name, table }),
  };
}

async function planMirror({ world, device, prng }: Context): Promise<Plan> {
  const { isShared } = device;
  const isDirect = prng.ratio(1, 2) && !isShared;
  const legs: Leg[] = [];
  for (let count = prng.between(2, 3); count > 0; count -= 1)
    legs.push(await world.createLeg(prng, { isShared, isDirect }, legs));
  const sizeBytes = 2 * MIB + prng.pick([256 * KIB, 516 * KIB, MIB]);
  const args = {
    sizeBytes,
    regionSizeBytes: prng.pick([64 * KIB, 512 * KIB]),
    ...(prng.ratio(1, 3) && { snapshotSpaceBytes: 2 * MIB, chunkSizeBytes: 4 * KIB }),
  };
  const options = { ...getHostOptions(isDirect), verifyReads: prng.ratio(1, 2) };
  const mirror = legs.map(({ name }) => name);
  return {
    text: `${legs.map(({ label }) => label).join(' ')} ${JSON.stringify({ ...args, ...options })}`,
    effects: { device: 'present', size: String(sizeBytes), ...toOptionFacts(options) },
    isAlone: true,
    run: () => {
      Object.assign(device, { isDirect, legs, anchor: legs[0] });
      return device.host.call('create', { name: device.name, mirror, ...args, options });
    },
    prepare: () => {
      device.reset(sizeBytes / SECTOR_BYTES);
      return Promise.resolve();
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

export const DEVICE_ACTIONS = {
  create: {
    commands: ['create'],
    weight: 10,
    needs: 'absent',
    plan: (context) => (context.device.isMirror ? planMirror(context) : planPlainDevice(context)),
  },
  assemble: {
    commands: ['assemble'],
    weight: 10,
    needs: 'absent',
    plan: ({ world, device }) => {
      if (device.legs.length === 0 || device.legs.some((leg) => world.isFaulty(leg))) return null;
      const options = getHostOptions(device.isDirect);
      const legs = device.legs.map(({ name }) => name);
      // A leg that was being replaced may have left the mirror just before the removal.
      const force = device.legs.some(({ label }) => device.is(`replaced ${label}`, 'true'));
      return {
        effects: { device: 'present', ...toOptionFacts(options) },
        claims: ['legs', 'faults'],
        // These were in the device record, which `remove` has deleted.
        mayChange: (fact, _, to) =>
          /^(option (readPolicy|max)|replaced )/.test(fact) ||
          (fact.startsWith('leg ') && to === 'member'),
        run: () => device.host.call('assemble', { legs, options, force }),
      };
    },
  },
  remove: {
    commands: ['remove'],
    weight: 3,
    plan: ({ world, device, prng }) => {
      const force = prng.ratio(1, 3);
      // The clients of a forwarder would wait for the mirror without a time limit.
      if (device.forwarder !== null || device.legs.some((leg) => world.isBlocked(leg))) return null;
      return {
        text: force ? '--force' : '',
        effects: { device: ABSENT },
        refusals: force ? [] : ['busy', 'would-lose-data'],
        claims: [force ? 'clients' : 'content', 'legs', 'suspension', 'role'],
        run: () => device.host.call('remove', { name: device.name, force }),
        // After a forced removal, a leg that was enlarged cannot be assembled, so start over.
        verify: () => Promise.resolve(force && device.status === null && (device.legs = [])),
      };
    },
  },
  set: {
    commands: ['set'],
    weight: 14,
    needs: 'mirror',
    plan: ({ device, prng }) => {
      const options = prng.pick(OPTION_CHANGES);
      // A lost block needs verifyReads, for the reason that `planDamage` gives.
      if (options.verifyReads === false && device.mayHaveLostData) return null;
      return planSet(device, options);
    },
  },
  resize: {
    commands: ['resize'],
    weight: 4,
    needs: 'mirror',
    plan: ({ world, device, prng }) => {
      const extraBytes = prng.pick([68 * KIB, 512 * KIB, 2 * MIB]);
      const sizeBytes = device.sectors * SECTOR_BYTES + extraBytes;
      if (sizeBytes > MAX_SIZE_BYTES) return null;
      const isSound = !device.legs.some((leg) => world.isFaulty(leg));
      const files = isSound && device.status?.snapshots === null ? device.legs : [];
      const reconnect = prng.ratio(1, 3);
      return {
        text: `${sizeBytes}${reconnect ? ' --reconnect' : ''}`,
        claims: reconnect ? ['clients'] : [],
        effects: { size: String(sizeBytes) },
        // A store limits the possible sizes, and the space that a client writes to has to resync.
        refusals: ['bad-argument', 'busy'],
        prepare: async () => {
          for (const leg of files)
            if (leg.kind === 'file') await enlargeFile(leg, extraBytes + MIB);
        },
        run: () => device.host.call('resize', { name: device.name, sizeBytes, reconnect }),
      };
    },
  },
  clients: {
    commands: ['clients'],
    weight: 3,
    plan: ({ device, prng }) => {
      if (!device.isOpen) return null;
      const { name, host } = device;
      const action = prng.pick(['list', 'admit-one'] as const);
      const isLockedOut = device.is('option exclusive', 'true') && action === 'list';
      const uri = `nbd+unix:///${name}?socket=${host.nbdSocket}`;
      return {
        text: action,
        isAlone: true,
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
  reload: {
    commands: ['reload', 'clear', 'resume', 'message'],
    weight: 6,
    plan: ({ world, device, prng }) => {
      if (device.isMirror) return null;
      const { name, host } = device;
      const table = chooseTable(world, prng);
      const next = prng.pick(['resume', 'clear'] as const);
      return {
        text: `and ${next}`,
        effects: next === 'resume' ? { table } : {},
        claims: ['suspension'],
        run: async () => {
          await host.call('reload', { name, table });
          await host.call(next, { name });
          const { answer } = await host.call('message', { name, words: ['countbadblocks'] });
          check(answer.includes('0 badblock'), `the dust target has answered "${answer}"`);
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
      const args = { repair: prng.pick(['none', 'majority'] as const), anew: prng.ratio(1, 2) };
      const rates = planSet(device, prng.ratio(2, 3) ? SLOW_RATES : FAST_RATES);
      const action = device.isScrubbing && prng.ratio(1, 2) ? 'stop' : 'start';
      return {
        text: `${action} ${JSON.stringify(args)} at ${rates.text}`,
        // The rates may have been set even if the scrub is refused.
        mayChange: (fact, _, to) => rates.effects?.[fact] === to,
        refusals: [action === 'stop' ? 'io' : 'busy'],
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
  inspect: {
    commands: [
      'status-dm',
      'pair',
      'owner',
      'deps',
      'stats',
      'overview',
      'wait',
      'attached',
      'targets',
      'version',
    ],
    weight: 3,
    plan: ({ device: { name, host } }) => ({
      run: () =>
        Promise.all([
          ...(['status-dm', 'deps', 'stats'] as const).map((command) =>
            host.call(command, { name }),
          ),
          ...(['pair', 'owner', 'attached', 'targets', 'version'] as const).map((command) =>
            host.call(command, {}),
          ),
          host.call('overview', { open: [name] }),
          host.call('wait', { name, isStarted: true, timeoutMs: 1000 }),
        ]),
    }),
  },
} satisfies Record<string, Action>;
