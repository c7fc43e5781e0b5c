// With a working witness, a volume survives the loss of a host or of the link without any command.
// WitnessPair.run finally checks that both hosts are healthy again, and that both legs have every write.
import assert from 'node:assert/strict';

import { IS_LONG_RUN } from '../support/long-run.ts';
import type { Packet } from '../support/nbd/peer-network.ts';
import { QUEUE_DEPTH } from '../support/nbd/tagged-writer.ts';
import { measurePause, waitForNewWrite, WitnessPair } from '../support/process/witness-pair.ts';
import { createTempDir } from '../support/util/temp-dir.ts';

const root = createTempDir();
const LOSSES = ['dies', 'hangs'] as const;

it.concurrent.each(LOSSES)('continues when the forwarding host %s', (loss) =>
  WitnessPair.run(root, async (pair) => {
    const writer = await pair.startWriter(pair.a);
    const bringBack = await pair.lose(pair.b, loss);
    await measurePause(`the forwarding host ${loss}`, 20, waitForNewWrite(writer));
    await bringBack();
    expect(await pair.waitForHealth()).toBe('a');
    await waitForNewWrite(writer);
  }),
);

it.concurrent.each(LOSSES)('takes over without an error when the serving host %s', (loss) =>
  WitnessPair.run(root, async (pair) => {
    const writer = await pair.startWriter(pair.b);
    const bringBack = await pair.lose(pair.a, loss);
    await measurePause(`the serving host ${loss}`, 30, waitForNewWrite(writer));
    await bringBack();
    expect(await pair.waitForHealth()).toBe('b');
    await waitForNewWrite(writer);
  }),
);

it.concurrent.each([
  ['serving', 'a', 'b', 30],
  ['forwarding', 'b', 'a', 20],
] as const)(
  'admits a new writer when the %s host hangs, whose own writer never writes again',
  (role, lost, survivor, limitSeconds) =>
    WitnessPair.run(root, async (pair) => {
      const old = await pair.startWriter(pair[lost]);
      const bringBack = await pair.lose(pair[lost], 'hangs');
      const limit = old.acknowledged + QUEUE_DEPTH;
      const label = `the ${role} host hangs, until the other admits a new writer`;
      const writer = await measurePause(label, limitSeconds, pair.startWriter(pair[survivor]));
      await bringBack();
      const countErrors = (): number => [...old.errors.values()].reduce((sum, n) => sum + n, 0);
      await pair.waitUntil('the old writer fails', () => old.isFinished || countErrors() > 100);
      await old.stop();
      expect(old.acknowledged).toBeLessThanOrEqual(limit);
      expect(await pair.waitForHealth()).toBe(survivor);
      await waitForNewWrite(writer);
    }),
);

const CUTS = {
  everything: () => true,
  'connections from the server': ({ client }) => client === 'a',
  'connections from the forwarder': ({ client }) => client === 'b',
  'packets from the server': ({ sender }) => sender === 'a',
  'large packets': ({ lengthBytes }) => lengthBytes > 1400,
} satisfies Record<string, (packet: Packet) => boolean>;

it.concurrent.each([
  ['everything', 'a'],
  ['everything', 'b'],
  ['connections from the server', 'a'],
  ['connections from the server', 'b'],
  ['connections from the forwarder', 'b'],
  ['packets from the server', 'b'],
  ['large packets', 'a'],
  ['large packets', 'b'],
] as const)('continues on one host if the link drops %s, with a writer on %s', (cut, name) =>
  WitnessPair.run(root, async (pair) => {
    const writer = await pair.startWriter(pair[name]);
    const repair = pair.network.cutIf(CUTS[cut]);
    const listWinners = () => pair.hosts.filter((host) => pair.hasContinued(host));
    // A forwarder that still reaches the server needs no takeover.
    const preferred = cut === 'connections from the server' ? pair.a : pair[name];
    const resume = async (): Promise<boolean> => {
      await pair.waitUntil('a host continues', () => listWinners().length > 0);
      // The host with the writer leads by a few seconds, which a busy machine can use up.
      const isPreferred = listWinners().includes(preferred);
      assert.ok(isPreferred || !IS_LONG_RUN, 'the host without the writer has continued');
      if (isPreferred) await waitForNewWrite(writer);
      return isPreferred;
    };
    const label = `the link drops ${cut}, with a writer on ${name}`;
    const isPreferred = await measurePause(label, 30, resume());
    // The loser has had its turn once it knows the outcome.
    if (isPreferred && cut === 'everything')
      await pair.waitForReason(name === 'a' ? pair.b : pair.a, /given the volume to|latest writes/);
    repair();
    if (!isPreferred) await writer.stop();
    const server = await pair.waitForHealth();
    expect(listWinners().map((host) => host.name)).toEqual([server]);
    if (isPreferred) await waitForNewWrite(writer);
  }),
);

it.concurrent('takes over when the serving host dies together with the leader of etcd', () =>
  WitnessPair.run(
    root,
    async (pair) => {
      const writer = await pair.startWriter(pair.b);
      (await pair.etcd.findLeader()).signal('SIGSTOP');
      const bringBack = await pair.lose(pair.a, 'dies');
      await measurePause('the serving host and the leader die', 30, waitForNewWrite(writer));
      await pair.waitForReason(pair.b, /no reply/);
      pair.etcd.signal('SIGCONT');
      await bringBack();
      expect(await pair.waitForHealth()).toBe('b');
    },
    3,
  ),
);
