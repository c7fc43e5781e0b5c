// The commands that change the legs of a mirror. They never fail or remove the anchor.
import { pickAny, type Action, type Context, type Plan } from '../action.ts';
import { ABSENT, type Device } from '../device.ts';
import type { Leg } from '../storage/legs.ts';

const MAX_LEGS = 4;

function pickLeg({ device, prng }: Context, isWanted = (_: Leg) => true): Leg | undefined {
  const legs = device.legs.filter((leg) => leg !== device.anchor && isWanted(leg));
  return pickAny(prng, legs);
}

const getState = (device: Device, { name }: Leg): string | undefined =>
  device.status?.legs.find(({ leg }) => leg === name)?.state;

export const isInSync = (device: Device, leg: Leg): boolean => getState(device, leg) === 'in-sync';

export const isActive = (device: Device, leg: Leg): boolean =>
  isInSync(device, leg) || getState(device, leg) === 'resyncing';

/** Returns the plan that adds a new leg, in place of `old` if that is given. */
export async function planAddLeg({ world, device, prng }: Context, old?: Leg): Promise<Plan> {
  const others = device.legs.filter((other) => other !== old);
  const leg = await world.createLeg(prng, device, others);
  const force = leg.disk !== undefined && prng.ratio(1, 3);
  if (force) await world.storage.writeFilesystem(leg);
  const args = { name: device.name, leg: leg.name, create: leg.kind === 'file', force };
  return {
    text: `${old?.label ?? ''} ${leg.label}${force ? ' --force' : ''}`.trim(),
    neededLegs: [leg],
    effects: {
      [`leg ${leg.label}`]: 'member',
      ...(old !== undefined && { [`replaced ${old.label}`]: 'true' }),
    },
    claims: ['legs', 'faults'],
    run: () =>
      old === undefined
        ? device.host.call('leg-add', args)
        : device.host.call('leg-replace', { ...args, old: old.name }),
  };
}

/** Returns the plan that re-adds a leg, or that replaces the leg under its own name. */
export function planReAdd(device: Device, leg: Leg, force = false, replaces = false): Plan {
  const args = { name: device.name, leg: leg.name, force, create: force && leg.kind === 'file' };
  return {
    text: `${leg.label}${force ? ' --force' : ''}`,
    effects: { [`leg ${leg.label}`]: 'member' },
    run: () =>
      replaces
        ? device.host.call('leg-replace', { ...args, old: leg.name })
        : device.host.call('leg-re-add', args),
  };
}

export const LEG_ACTIONS = {
  'leg add': {
    commands: ['leg-add'],
    needsAllLegs: true,
    weight: 3,
    needs: 'mirror',
    plan: (context) => (context.device.legs.length < MAX_LEGS ? planAddLeg(context) : null),
  },
  'leg replace': {
    commands: ['leg-replace'],
    needsAllLegs: true,
    weight: 3,
    needs: 'mirror',
    plan: (context) => {
      const old = pickLeg(context);
      return old && context.device.legs.length < MAX_LEGS ? planAddLeg(context, old) : null;
    },
  },
  'label a disk': {
    commands: ['leg-replace'],
    needsAllLegs: true,
    weight: 10,
    needs: 'mirror',
    plan: (context) => {
      const { world, device } = context;
      const plain = device.status?.legs.filter(({ label }) => label === 'absent') ?? [];
      const leg = pickLeg(context, (one) => plain.some(({ leg: name }) => name === one.name));
      if (leg === undefined || world.isBlocked(leg)) return null;
      return {
        ...planReAdd(device, leg, false, true),
        partialEffects: { [`leg ${leg.label}`]: 'failed-manually' },
        claims: ['legs', 'faults'],
        // An interruption can leave the disk without a superblock, so that it returns only with --force.
        verify: (hasSucceeded) => hasSucceeded || world.changedLegs.add(leg),
      };
    },
  },
  'leg fail': {
    commands: ['leg-fail'],
    weight: 5,
    needs: 'mirror',
    plan: (context) => {
      const [{ device }, leg] = [context, pickLeg(context)];
      if (leg === undefined) return null;
      return {
        text: leg.label,
        effects: { [`leg ${leg.label}`]: 'failed-manually' },
        run: () => device.host.call('leg-fail', { name: device.name, leg: leg.name }),
      };
    },
  },
  'leg remove': {
    commands: ['leg-remove'],
    weight: 2,
    needs: 'mirror',
    plan: (context) => {
      const [{ device }, leg] = [context, pickLeg(context)];
      if (leg === undefined) return null;
      return {
        text: leg.label,
        effects: { [`leg ${leg.label}`]: ABSENT },
        partialEffects: { [`leg ${leg.label}`]: 'failed-manually' },
        // Removing the new leg cancels a replacement.
        mayChange: (fact, _, to) => fact.startsWith('replaced ') && to === ABSENT,
        claims: ['legs'],
        run: () => device.host.call('leg-remove', { name: device.name, leg: leg.name }),
      };
    },
  },
  'leg re-add': {
    commands: ['leg-re-add'],
    needsAllLegs: true,
    weight: 6,
    needs: 'mirror',
    plan: (context) => {
      const { world, device, prng } = context;
      const leg = pickLeg(context, (other) => !isActive(device, other) && !world.isBlocked(other));
      return leg === undefined
        ? null
        : { ...planReAdd(device, leg, prng.ratio(1, 3)), claims: ['faults'] };
    },
  },
  'owner --clear': {
    commands: ['clear-owner'],
    weight: 2,
    needs: 'mirror',
    needsAllLegs: true,
    plan: (context) => {
      const { world, device } = context;
      const isOut = (leg: Leg): boolean => device.is(`leg ${leg.label}`, 'failed-manually');
      const leg = pickLeg(context, (one) => isOut(one) && !world.isFaulty(one));
      const server = leg?.server;
      if (leg === undefined || server === undefined) return null;
      const run = (): Promise<unknown> => {
        world.changedLegs.add(leg);
        return server.call('clear-owner', { name: leg.label, force: true });
      };
      return { text: leg.label, isAlone: true, isFragile: true, run };
    },
  },
} satisfies Record<string, Action>;
