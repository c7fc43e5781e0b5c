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
import type { MoveHost } from '../support/process/move-hosts.ts';
import { QemuIo } from '../support/process/qemu-io.ts';
import { DMIO, TestProcess } from '../support/process/test-process.ts';
import {
  measurePause,
  QUEUE_DEPTH,
  waitForNewWrite,
  WitnessPair,
} from '../support/process/witness-pair.ts';
import { createTempDir } from '../support/util/temp-dir.ts';

const root = createTempDir();
afterAll(() => WitnessPair.closeIdle());

const UNREACHABLE = /cannot use the witness https:/;

/** Lies behind the range of the pair's own writers. */
const BLOCK_OFFSET = 2 ** 19;

async function writeBlock({ socket }: MoveHost, byte: number): Promise<void> {
  const guest = await QemuIo.open(socket, 'data');
  assert.match(await guest.run(`write -P ${byte} ${BLOCK_OFFSET} 4k`), /wrote/);
  await guest.close();
}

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

it.concurrent(
  'keeps the guest of a server that the idle host has replaced during an outage of the switch',
  () =>
    WitnessPair.run(root, async (pair) => {
      const { a, b } = pair;
      await a.ok('snapshot create data@before');
      const reader = await QemuIo.open(a.socket, 'data@before', '-r');
      const writer = await pair.startWriter(a);
      // Host a is paused, because the test's network cannot cut it off from the witness.
      const wake = await pair.lose(a, 'hangs');
      const repair = pair.network.cut('a');
      await pair.waitUntil('host b continues', () => pair.hasContinued(b));
      await wake();
      await pair.waitForReason(a, /given the volume to|latest writes/);
      repair();
      await waitForNewWrite(writer);
      expect(await pair.waitForHealth()).toBe('b');
      await expect(QemuIo.open(b.socket, 'data')).rejects.toThrow('Permission denied');
      expect(await a.ok('events data')).not.toMatch(/split brain\)|dmio remove/);
      await reader.kill();
    }),
);

it.concurrent(
  'forwards the guest of a replaced server whose own leg the new server cannot claim',
  () =>
    WitnessPair.run(root, async (pair) => {
      const { a, b, network } = pair;
      const writer = await pair.startWriter(a);
      const wake = await pair.lose(a, 'hangs');
      const repairOneWay = network.cutIf(({ client }) => client === 'b');
      const repair = network.cut('a');
      await pair.waitUntil('host b continues', () => pair.hasContinued(b));
      await wake();
      await pair.waitUntil('host a waits', async () => (await a.status()).waitsFor.length > 0);
      repair();
      await waitForNewWrite(writer);
      expect((await a.status()).role).toBe('forward');
      repairOneWay();
    }),
);

/** Lets host b replace a crashed host a. Returns the guest that waits there, and the function that restarts host a. */
async function replaceServerOfGuest(pair: WitnessPair) {
  const guest = await QemuIo.open(pair.a.socket, 'data');
  assert.match(await guest.run('write -P 1 1M 4k'), /wrote/);
  const bringBack = await pair.lose(pair.a, 'dies');
  await pair.waitUntil('host b continues', () => pair.hasContinued(pair.b));
  return { guest, bringBack };
}

it.concurrent('keeps the guest of a crashed server, also across a restart of the new server', () =>
  WitnessPair.run(root, async (pair) => {
    const { guest, bringBack } = await replaceServerOfGuest(pair);
    await pair.b.kill();
    await pair.b.start();
    await bringBack();
    expect(await guest.run('write -P 2 2M 4k')).toContain('wrote');
    expect(await guest.run('read -P 1 1M 4k')).toMatch(/^read/);
    await guest.close();
  }),
);

const CHANGES = {
  'another writer has come and gone after a restart of the new server': async (host) => {
    await host.kill();
    await host.start();
    await (await QemuIo.open(host.socket, 'data')).kill();
  },
  'the volume was rolled back': (host) => host.ok('snapshot rollback data@before'),
} satisfies Record<string, (host: MoveHost) => Promise<unknown>>;

it.concurrent.each(Object.entries(CHANGES))(
  'revokes the guest of a crashed server if %s',
  (_, change) =>
    WitnessPair.run(root, async (pair) => {
      await pair.a.ok('snapshot create data@before');
      const { guest, bringBack } = await replaceServerOfGuest(pair);
      await change(pair.b);
      await bringBack();
      await pair.waitUntil(
        'host a forwards',
        async () => (await pair.a.status()).role === 'forward',
      );
      expect((await pair.a.status()).conditions.map(({ code }) => code)).toContain(
        'writers-revoked',
      );
      await guest.kill();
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
    const server = await pair.waitForHealth();
    expect(listWinners().map((host) => host.name)).toEqual([server]);
    await waitForNewWrite(writer);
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
    await pair.b.waitForSync();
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

it.concurrent('keeps the leg of a host that hangs briefly while the witness has no vote', () =>
  WitnessPair.run(root, async (pair) => {
    const { a, b, etcd } = pair;
    await a.ok('set data --leg-timeout 600');
    const writer = await pair.startWriter(a);
    await etcd.kill();
    const wake = await pair.lose(b, 'hangs');
    await etcd.start();
    await pair.waitForReason(a, /has no vote/);
    expect((await a.status()).legs.map(({ state }) => state)).toEqual(['in-sync', 'in-sync']);
    await wake();
    await waitForNewWrite(writer);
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
    expect(stdout).toMatch(/the witness has recorded at 20\d\d-\S+ that only/);
    expect(code).toBe(EXIT.REFUSED);
    await pair.waitForReason(pair[stale], /latest writes/);
    expect(hasServed()).toBe(false);
    await bootFresh();
  }),
);

it.concurrent.each(
  select(1, [
    ['forwarding', 'b', 'a'],
    ['serving', 'a', 'b'],
  ]),
)(
  'fails over to the %s host after a blackout, because the witness lists its leg',
  (_, survivor, lost) =>
    WitnessPair.run(root, async (pair) => {
      const host = pair[survivor];
      await writeBlock(pair.a, 7);
      const [bringBack] = await Promise.all([
        pair.lose(pair[lost], 'dies'),
        host.kill(),
        pair.etcd.kill(),
      ]);
      await pair.etcd.start();
      await host.boot();
      await pair.waitForReason(host, /has no vote/);
      const { conditions } = await host.status();
      expect(conditions.flatMap(({ command }) => command ?? [])).toEqual([`dmio failover ${lost}`]);
      expect(await host.ok(`failover ${lost}`)).toMatch(/The witness recorded at 20\d\d-/);
      expect((await host.read())[BLOCK_OFFSET]).toBe(7);
      await bringBack();
      expect(await pair.waitForHealth()).toBe(survivor);
    }),
);

it.concurrent.each(
  select(1, [
    ['serving', 'a', 'b'],
    ['forwarding', 'b', 'a'],
  ]),
)(
  'remembers on the former %s host that its leg is stale, when the witness is down',
  (_, staleName, freshName) =>
    WitnessPair.run(root, async (pair) => {
      const [stale, fresh] = [pair[staleName], pair[freshName]];
      await pair.startWriter(fresh);
      const wakeStale = await pair.lose(stale, 'hangs');
      await pair.waitUntil('the other host continues', () => pair.hasContinued(fresh));
      const wakeFresh = await pair.lose(fresh, 'hangs');
      const repair = pair.network.cut(freshName);
      await wakeStale();
      await pair.waitForReason(stale, /given the volume to|latest writes/);
      const { conditions } = await stale.status();
      expect(conditions.map(({ command }) => command)).not.toContain(`dmio failover ${freshName}`);
      await pair.etcd.kill();
      expect((await stale.dmio(`failover ${freshName}`)).stdout).toContain('may have newer data');
      repair();
      await Promise.all([wakeFresh(), pair.etcd.start()]);
    }),
);

it.concurrent('overrides the witness with --accept-data-loss, and then gives it a new record', () =>
  WitnessPair.run(root, async (pair) => {
    const { a, b } = pair;
    const bootA = await pair.lose(a, 'dies');
    await pair.waitUntil('host b continues', () => pair.hasContinued(b));
    await writeBlock(b, 1);
    const bootB = await pair.lose(b, 'dies');
    await bootA();
    const { stdout } = await a.dmio('failover b');
    await a.ok(/dmio (failover .* --accept-data-loss)/.exec(stdout)?.[1] ?? stdout);
    await writeBlock(a, 2);
    await pair.waitUntil('the witness is ready', async () =>
      (await a.status()).conditions.every(({ code }) => code !== 'witness'),
    );

    // Host b returns against the operator's word. It has the higher epoch, so it serves, and keeps both copies.
    await bootB();
    await pair.waitUntil('host b reports a split brain', async () =>
      (await b.status()).conditions.some(({ code }) => code === 'split-brain'),
    );
    await b.ok('leg re-add data peer://a/data.leg --force');
    expect(await pair.waitForHealth()).toBe('b');
  }),
);

it.concurrent('is healthy only while the other host could take over', () =>
  WitnessPair.run(root, async (pair) => {
    const { a, b } = pair;
    const listMessages = async () => (await a.status()).conditions.map(({ message }) => message);
    await b.ok('remove data');
    expect(await listMessages()).toEqual([expect.stringContaining('dmio create data --forward a')]);
    await b.ok('create data --forward a');
    expect(await listMessages()).toEqual([]);

    await a.ok(`leg add data ${join(a.dir, 'disk2.img')} --create`);
    await a.waitForSync();
    expect(await listMessages()).toEqual([expect.stringContaining('is not on a peer')]);
    await a.ok(`leg remove data ${join(a.dir, 'disk2.img')}`);
    await pair.waitForHealth();

    // Host b has only the new leg afterward, and does not poll host a before that dies.
    const writer = await pair.startWriter(b);
    await a.ok(`leg replace data peer://b/data.leg ${b.leg}`);
    await a.waitForSync();
    await pair.waitUntil(
      'host a reports no problem',
      async () => (await listMessages()).length === 0,
    );
    const bringBack = await pair.lose(a, 'dies');
    await waitForNewWrite(writer);
    await bringBack();
    await pair.waitForHealth();
    await b.ok(`leg replace data ${b.leg} peer://b/data.leg --force`);
  }),
);
