// Checks each event that a witness handles, with real daemons, a real etcd and a verifying writer.
// `WitnessPair.run` finally checks that both hosts are healthy again, and that both legs have every write.
// The daemons' timers are real, so the tests run concurrently. `npm run soak -- long witness.test` adds variants.
import assert from 'node:assert/strict';
import { readFileSync, writeFileSync } from 'node:fs';
import { join } from 'node:path';

import { EXIT } from '../../core/control/error.ts';
import { IS_LONG_RUN } from '../support/long-run.ts';
import type { Packet } from '../support/nbd/peer-network.ts';
import type { Etcd } from '../support/process/etcd.ts';
import { DMIO, TestProcess } from '../support/process/test-process.ts';
import {
  measurePause,
  QUEUE_DEPTH,
  waitForNewWrite,
  WitnessPair,
} from '../support/process/witness-pair.ts';
import { createTempDir } from '../support/util/temp-dir.ts';

const root = createTempDir();
const UNREACHABLE = /cannot use the witness https:/;

/** Returns the first `count` variants in CI, and all in the soak. */
function select<const T>(count: number, variants: readonly T[]): T[] {
  return variants.slice(0, IS_LONG_RUN ? undefined : count);
}

it.concurrent.each(select(1, ['dies', 'hangs']))('continues when the forwarding host %s', (loss) =>
  WitnessPair.run(root, async (pair) => {
    const writer = await pair.startWriter(pair.a);
    const bringBack = await pair.lose(pair.b, loss);
    await measurePause(`the forwarding host ${loss}`, 20, waitForNewWrite(writer));
    await bringBack();
    expect(await pair.waitForHealth()).toBe('a');
    await waitForNewWrite(writer);
  }),
);

it.concurrent.each(select(1, ['dies', 'hangs']))(
  'takes over without an error when the serving host %s',
  (loss) =>
    WitnessPair.run(root, async (pair) => {
      const writer = await pair.startWriter(pair.b);
      const bringBack = await pair.lose(pair.a, loss);
      await measurePause(`the serving host ${loss}`, 30, waitForNewWrite(writer));
      await bringBack();
      expect(await pair.waitForHealth()).toBe('b');
      await waitForNewWrite(writer);
    }),
);

it.concurrent.each(
  select(1, [
    ['serving', 'a', 'b', 30],
    ['forwarding', 'b', 'a', 20],
  ]),
)(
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
      await pair.waitUntil('the old writer fails', () => old.isFinished || countErrors() > 10);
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

it.concurrent.each(
  select(3, [
    ['everything', 'b'],
    ['connections from the server', 'a'],
    ['large packets', 'a'],
    ['everything', 'a'],
    ['connections from the server', 'b'],
    ['connections from the forwarder', 'b'],
    ['packets from the server', 'b'],
    ['large packets', 'b'],
  ]),
)('continues on one host if the link drops %s, with a writer on %s', (cut, name) =>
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

it.concurrent.each(['mark the leg as outdated', 'resync the leg'] as const)(
  'completes a takeover during which the server returns and tries to %s',
  (attempt) =>
    WitnessPair.run(root, async (pair) => {
      const { a, b, network } = pair;
      // A silent third peer delays the takeover, because b asks every peer about the volume.
      const config = join(b.dir, 'dmiod.toml');
      const hosts = `hosts = { c = "${await network.addLink('b', 'c')}", `;
      network.cut('c');
      writeFileSync(config, readFileSync(config, 'utf8').replace('hosts = { ', hosts));
      b.daemon?.signal('SIGHUP');
      await a.ok('set data --leg-timeout 5 --resync-min-rate 1K --resync-max-rate 1K');
      // With these dirty regions and that rate, a re-added leg would still be resyncing when host b claims it.
      await pair.writeUnusedSectors(a);
      const writer = await pair.startWriter(b);
      // The link fails during a write, so that host a ejects the leg of host b.
      let isCut = false;
      const repair = network.cutIf(
        ({ sender, lengthBytes }) => (isCut ||= sender === 'a' && lengthBytes > 1400),
      );
      const hasOpenedLeg = (): boolean =>
        /taking over from a lost[^]*"data.leg","msg":"client connected"/.test(
          b.daemon?.stderr ?? '',
        );
      await pair.waitUntil('a host acts', () => hasOpenedLeg() || pair.hasContinued(a));
      // On a busy machine, host a can get to the witness first.
      const winner = hasOpenedLeg() ? 'b' : 'a';
      assert.ok(winner === 'b' || !IS_LONG_RUN, 'the host without the writer has continued');
      // Small packets carry the report, but do not let host a re-add the leg, which would delete the mark.
      const repairFully = network.cutIf(
        ({ lengthBytes }) => attempt === 'mark the leg as outdated' && lengthBytes > 1400,
      );
      repair();
      const hasClaimed = (): boolean => b.daemon?.stderr.includes('"from":"a"') === true;
      if (winner === 'b') await pair.waitUntil('host b has claimed its leg', hasClaimed);
      repairFully();
      if (winner === 'b') await waitForNewWrite(writer);
      await pair[winner].ok('set data --resync-min-rate 4M --resync-max-rate 0');
      expect(await pair.waitForHealth()).toBe(winner);
    }),
);

it.concurrent('takes over with a leg that an interrupted resize has enlarged', () =>
  WitnessPair.run(root, async (pair) => {
    const writer = await pair.startWriter(pair.b);
    await pair.b.ok('resize data.leg +4M');
    const bringBack = await pair.lose(pair.a, 'dies');
    await waitForNewWrite(writer);
    await bringBack();
    await pair.b.ok('wait data --in-sync');
    await pair.b.ok('resize data +8M');
    expect(await pair.waitForHealth()).toBe('b');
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

it.concurrent.each(select(1, ['hangs', 'dies']))(
  'only alerts, and still starts, when the witness %s',
  (loss) =>
    WitnessPair.run(root, async (pair) => {
      const { a, b, etcd } = pair;
      const writer = await pair.startWriter(b);
      const args = [DMIO, '--control', a.control, 'monitor'];
      const monitor = new TestProcess(a.dir, args, ['setpriv', '--pdeathsig', 'KILL']);
      try {
        if (loss === 'dies') await etcd.kill();
        else etcd.signal('SIGSTOP');
        for (const host of pair.hosts) await pair.waitForReason(host, UNREACHABLE);
        expect(await a.status()).toMatchObject({ role: 'serve', state: 'in-sync' });
        expect((await b.dmio('status data')).stdout).toContain('ATTENTION');
        await pair.waitUntil('an alert is sent', () => monitor.stdout.includes('witness'));
      } finally {
        await monitor.stop();
      }
      await waitForNewWrite(writer);
      await writer.stop();

      await Promise.all(pair.hosts.map((host) => host.kill()));
      await Promise.all(pair.hosts.map((host) => host.start()));
      await pair.startWriter(b);
      etcd.signal('SIGCONT');
      await etcd.start();
      expect(await pair.waitForHealth()).toBe('a');
    }),
);

it.concurrent.each(
  select(1, [
    ['serving', 'a', 'b'],
    ['forwarding', 'b', 'a'],
  ]),
)('waits for dmio failover without the witness and the %s host', (_, lost, survivor) =>
  WitnessPair.run(root, async (pair) => {
    const host = pair[survivor];
    const writer = await pair.startWriter(host);
    await pair.etcd.kill();
    const bringBack = await pair.lose(pair[lost], 'dies');
    const limit = writer.acknowledged + QUEUE_DEPTH;
    await pair.waitForReason(host, UNREACHABLE);
    await pair.waitUntil('the status advises a failover', async () =>
      (await host.status()).conditions.some(({ command }) => command === `dmio failover ${lost}`),
    );
    expect(writer.acknowledged).toBeLessThanOrEqual(limit);
    await host.ok(`failover ${lost}`);
    await waitForNewWrite(writer);
    // The record on the witness still lists the leg of the lost host.
    await Promise.all([pair.etcd.start(), bringBack()]);
    expect(await pair.waitForHealth()).toBe(survivor);
    await waitForNewWrite(writer);
  }),
);

/** Each takes a backup, and returns the function that restarts etcd from it. */
const BACKUPS = {
  'an empty data directory': (etcd) => Promise.resolve(() => etcd.wipe()),
  'etcdctl snapshot restore': (etcd) => etcd.saveSnapshot(),
  'a copy of its data directory': (etcd) => Promise.resolve(etcd.copyData()),
} satisfies Record<string, (etcd: Etcd) => Promise<() => Promise<void>>>;
const BACKUP_KINDS = Object.keys(BACKUPS) as (keyof typeof BACKUPS)[];

// The daemon on host b only hangs, so it has not changed since the backup, and has seen no later record.
it.concurrent.each(select(2, BACKUP_KINDS))(
  'gives a stale leg no vote after a restart with %s',
  (kind) =>
    WitnessPair.run(root, async (pair) => {
      const { a, b, etcd } = pair;
      const writer = await pair.startWriter(a);
      const restore = await BACKUPS[kind](etcd);
      const wakeB = await pair.lose(b, 'hangs');
      await waitForNewWrite(writer);
      const bootA = await pair.lose(a, 'dies');
      await restore();
      await wakeB();
      await pair.waitForReason(b, /has no vote/);
      expect(await b.status()).toMatchObject({ role: 'forward' });
      await bootA();
      expect(await pair.waitForHealth()).toBe('a');
    }),
);

it.concurrent(
  'gives no vote to a backup from just before the loss of a host, until the hosts agree',
  () =>
    WitnessPair.run(root, async (pair) => {
      const { a, b, etcd } = pair;
      const writer = await pair.startWriter(a);
      const restore = etcd.copyData();
      await etcd.kill();
      const bootB = await pair.lose(b, 'dies');
      const limit = writer.acknowledged + QUEUE_DEPTH;
      await restore();
      await pair.waitForReason(a, /has no vote/);
      expect(writer.acknowledged).toBeLessThanOrEqual(limit);
      await bootB();
      await pair.waitForHealth();

      await waitForNewWrite(writer);
      const bootAgain = await pair.lose(b, 'dies');
      await waitForNewWrite(writer);
      await bootAgain();
    }),
);

it.concurrent('fails over with a witness that was emptied while both hosts were running', () =>
  WitnessPair.run(root, async (pair) => {
    const writer = await pair.startWriter(pair.b);
    await pair.etcd.wipe();
    await pair.waitForHealth();
    const bringBack = await pair.lose(pair.a, 'dies');
    await waitForNewWrite(writer);
    await bringBack();
    expect(await pair.waitForHealth()).toBe('b');
  }),
);

it.concurrent.each(
  select(1, [
    ['serving', 'a', 'b'],
    ['forwarding', 'b', 'a'],
  ]),
)('does not serve the stale leg of the former %s host after a blackout', (_, stale, fresh) =>
  WitnessPair.run(root, async (pair) => {
    const writer = await pair.startWriter(pair[fresh]);
    const bootStale = await pair.lose(pair[stale], 'dies');
    await waitForNewWrite(writer);
    const bootFresh = await pair.lose(pair[fresh], 'dies');
    await pair.etcd.kill();
    await pair.etcd.start();
    await bootStale();
    const hasServed = pair.startRead(pair[stale]);
    const { code, stdout } = await pair[stale].dmio(`failover ${fresh}`);
    expect(stdout).toContain('the witness has recorded');
    expect(code).toBe(EXIT.REFUSED);
    await pair.waitForReason(pair[stale], /latest writes/);
    expect(hasServed()).toBe(false);
    await bootFresh();
  }),
);
