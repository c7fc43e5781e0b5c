// Forwarding devices and moves. Every mirror can have a forwarder on the other host, but only a shared
// one can move.
import type { Action, Plan } from '../action.ts';
import { ABSENT, type Device } from '../device.ts';
import type { Host } from '../host.ts';
import { check } from '../violation.ts';
import { setOptions } from './devices.ts';
import { isInSync } from './legs.ts';

/** True if each host serves a leg of the mirror. Over TCP, the hosts find each other by those legs. */
function isPair(device: Device): boolean {
  return device.legs.filter((leg) => leg.server !== undefined && isInSync(device, leg)).length > 1;
}

function createForwarder(device: Device, other: Host): Promise<unknown> {
  const { name, host, isShared } = device;
  const forward = isShared && !isPair(device) ? host.getLocalUri(name) : host.getUri(name);
  return other.call('create', { name, forward });
}

/** Returns the plan of a move that must be refused, because the mirror needs a leg on its own host. */
function planImpossibleMove({ name }: Device, destination: Host): Plan {
  return {
    text: 'with a local leg',
    refusals: ['not-movable'],
    claims: ['role'],
    run: async () => {
      await destination.call('move', { name });
      check(false, `${name} has moved without its anchor`);
    },
  };
}

export const MOVE_ACTIONS = {
  'create --forward': {
    commands: ['create'],
    weight: 3,
    needs: 'mirror',
    plan: ({ world, device }) =>
      device.forwarder === null
        ? {
            effects: { forwarder: 'present' },
            claims: ['role'],
            run: () => createForwarder(device, world.getOtherHost(device.host)),
          }
        : null,
  },
  'remove forwarder': {
    commands: ['remove'],
    weight: 2,
    needs: 'mirror',
    plan: ({ device: { name, forwarder }, prng }) => {
      const force = prng.ratio(1, 2);
      return (
        forwarder && {
          text: force ? '--force' : '',
          effects: { forwarder: ABSENT },
          refusals: force ? [] : ['busy'],
          claims: ['role', force ? 'clients' : 'content'],
          run: () => forwarder.call('remove', { name, force }),
        }
      );
    },
  },
  move: {
    commands: ['move'],
    needsAllLegs: true,
    weight: 20,
    needs: 'mirror',
    plan: ({ world, device, prng }) => {
      const { name, host: source, forwarder, content } = device;
      const destination = world.getOtherHost(source);
      // The destination has no timeout for a hung leg, because that of a single leg does not move.
      if (device.legs.some((leg) => world.isBlocked(leg))) return null;
      if (device.isAtRisk || world.isFaulty('state')) return null;
      if (!device.isShared) {
        const isTried = forwarder !== null && device.anchor?.kind !== 'remote' && prng.ratio(1, 8);
        return isTried ? planImpossibleMove(device, destination) : null;
      }
      // A mirror that already has the policy may be waiting for a lost leg, and then refuses `set`.
      const hasPolicy = device.is('option onPeerLoss', 'wait-for-fence');
      const setsPolicy = !hasPolicy && prng.ratio(7, 8);
      const isReachable = !world.setup.hasTls || isPair(device) || forwarder === null;
      return {
        text: `to ${destination.name}`,
        effects: { server: destination.name },
        mayChange: (fact, _, to) => fact === 'option legTimeout' && to === '0',
        refusals: (hasPolicy || setsPolicy) && isReachable ? [] : ['not-movable'],
        claims: ['role', 'hangs'],
        prepare: async () => {
          if (forwarder === null) await createForwarder(device, destination);
          device.forwarder = destination;
          device.setValues('forwarder', ['present']);
          if (setsPolicy) await setOptions(world, device, { onPeerLoss: 'wait-for-fence' });
        },
        run: async () => {
          const onFlushed = content.beginFlush();
          const { from } = await destination.call('move', { name });
          check(from !== null, `host ${destination.name} claims to have served ${name} already`);
          onFlushed();
        },
      };
    },
  },
} satisfies Record<string, Action>;
