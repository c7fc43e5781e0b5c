// Forwarding devices. These mirrors have no legs on peers, so they cannot move. ../pair covers moves and lost hosts.
import type { Action } from '../action.ts';
import { ABSENT } from '../device.ts';
import { check } from '../violation.ts';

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
            run: () =>
              world
                .getOtherHost(device.host)
                .call('create', { name: device.name, forward: device.host.name }),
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
    weight: 2,
    needs: 'mirror',
    plan: ({ device: { name, forwarder } }) =>
      forwarder && {
        claims: ['role'],
        run: async () => {
          // The refusal can also come from a fault, but the move must never succeed.
          const hasMoved = await forwarder.call('move', { name }).then(
            () => true,
            () => false,
          );
          check(!hasMoved, `${name} has moved without its legs`);
        },
      },
  },
  failover: {
    commands: ['failover'],
    weight: 1,
    needs: 'mirror',
    isAlone: true,
    // The other host answers, so it must be refused. Host c never runs, and no mirror depends on it.
    plan: ({ world, device, prng }) => {
      const host = prng.pick([world.getOtherHost(device.host).name, 'c']);
      return {
        text: host,
        isAlone: true,
        isFragile: true,
        refusals: host === 'c' ? [] : ['busy'],
        run: async () => {
          const { volumes } = await device.host.call('failover', { host });
          check(host === 'c', `host ${host} was declared lost, although it answers`);
          const continued = volumes.filter(({ outcome }) => outcome === 'continued');
          check(continued.length === 0, `the loss of host c has affected ${continued[0]?.name}`);
        },
      };
    },
  },
} satisfies Record<string, Action>;
