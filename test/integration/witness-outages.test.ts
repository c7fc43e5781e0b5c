// A witness that is down, empty or out of date never lets a host continue, and never stops a healthy volume.
// WitnessPair.run finally checks that both hosts are healthy again, and that both legs have every write.
import { EXIT } from '../../core/control/error.ts';
import { QUEUE_DEPTH } from '../support/nbd/tagged-writer.ts';
import type { Etcd } from '../support/process/etcd.ts';
import { DMIO, TestProcess } from '../support/process/test-process.ts';
import { waitForNewWrite, WitnessPair } from '../support/process/witness-pair.ts';
import { createTempDir } from '../support/util/temp-dir.ts';

const root = createTempDir();
const UNREACHABLE = /cannot use the witness https:/;

it.concurrent.each(['dies', 'hangs'])(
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

it.concurrent.each([
  ['serving', 'a', 'b'],
  ['forwarding', 'b', 'a'],
] as const)('waits for dmio failover without the witness and the %s host', (_, lost, survivor) =>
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
it.concurrent.each(BACKUP_KINDS)('gives a stale leg no vote after a restart with %s', (kind) =>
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

it.concurrent.each([
  ['serving', 'a', 'b'],
  ['forwarding', 'b', 'a'],
] as const)(
  'does not serve the stale leg of the former %s host after a blackout',
  (_, stale, fresh) =>
    WitnessPair.run(root, async (pair) => {
      const writer = await pair.startWriter(pair[fresh]);
      const bootStale = await pair.lose(pair[stale], 'dies');
      await waitForNewWrite(writer);
      const bootFresh = await pair.lose(pair[fresh], 'dies');
      await pair.etcd.kill();
      await pair.etcd.start();
      await bootStale();
      const { code, stderr } = await pair[stale].dmio(`failover ${fresh}`);
      expect(stderr).toContain('the witness has recorded');
      expect(code).toBe(EXIT.REFUSED);
      await pair.waitForReason(pair[stale], /latest writes/);
      expect((await pair[stale].status()).state).toBe('failed');
      await bootFresh();
    }),
);
