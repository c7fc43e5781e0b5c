// Tests which devices count as NBD clients of their own daemon, and the order in which they start.
import { findOwnClients } from '../../../daemon/devices/assemble/own-exports.ts';
import type { ListenAddress } from '../../../daemon/net/address.ts';

const LISTEN: readonly ListenAddress[] = [
  { kind: 'unix', path: '/run/dmiod/nbd.sock' },
  { kind: 'tcp', host: '0.0.0.0', port: 10809 },
];

it.each([
  ['nbd+unix:///disk?socket=/run/dmiod/nbd.sock', ['data', 'top']],
  ['nbd://node-a/disk', ['data', 'top']],
  ['nbd+unix:///disk?socket=/run/other.sock', []],
  ['nbd://node-a:10810/disk', []],
  ['nbd://node-a/other', []],
  ['nbd://backup/data', []],
  ['dm:disk', []],
])('with the leg %s, the devices that start after the listeners are %j', (leg, expected) => {
  const legs = new Map([
    ['top', ['dm:data']],
    ['data', [leg, '/srv/b.img']],
    ['disk', ['/srv/a.img']],
  ]);
  expect([...findOwnClients(legs, LISTEN).keys()]).toEqual(expected);
});
