// Forwarding devices and moves. Every mirror can have a forwarder on the other host, but only a shared
// one can move.
import type { Action, Plan } from '../action.ts';
import { ABSENT, type Device } from '../device.ts';
import type { Host } from '../host.ts';
import { check } from '../violation.ts';

function createForwarder({ name, host }: Device, other: Host): Promise<unknown> {
  return other.call('create', { name, forward: host.getUri(name) });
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
    weight: 30,
    needs: 'mirror',
    plan: ({ world, device, prng }) => {
      const { name, host: source, forwarder, content } = device;
      const destination = world.getOtherHost(source);
      // The destination has no timeout for a hung leg, because that of a single leg does not move.
      if (device.legs.some((leg) => world.isBlocked(leg))) return null;
      if (!device.isShared) {
        const isTried = forwarder !== null && device.anchor?.kind !== 'remote' && prng.ratio(1, 8);
        return isTried ? planImpossibleMove(device, destination) : null;
      }
      // A mirror that already has the policy may be waiting for a lost leg, and then refuses `set`.
      const hasPolicy = device.is('option onPeerLoss', 'wait-for-fence');
      const setsPolicy = !hasPolicy && prng.ratio(7, 8);
      return {
        text: `to ${destination.name}`,
        effects: { server: destination.name },
        mayChange: (fact, _, to) => fact === 'option legTimeout' && to === '0',
        refusals: hasPolicy || setsPolicy ? [] : ['not-movable'],
        claims: ['role', 'hangs'],
        prepare: async () => {
          if (forwarder === null) await createForwarder(device, destination);
          device.forwarder = destination;
          device.setValues('forwarder', ['present']);
          if (!setsPolicy) return;
          await source.call('set', { name, options: { onPeerLoss: 'wait-for-fence' } });
          device.setValues('option onPeerLoss', ['wait-for-fence']);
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
