// Tests replication, restore and backup between two hosts, each of which is a real daemon.
import { createHash, randomBytes } from 'node:crypto';
import { mkdirSync, readFileSync, writeFileSync } from 'node:fs';
import { join } from 'node:path';

import { call } from '../../cli/client/connection.ts';
import type { CommandArgs, CommandName } from '../../core/control/commands.ts';
import type { BackupReport, ReplicationReport } from '../../core/control/transfers.ts';
import { needs } from '../support/capabilities.ts';
import { createSparseFile } from '../support/process/nbd-servers.ts';
import { createRemoteHost, type RemoteHost } from '../support/process/network-namespaces.ts';
import { DAEMON_ARGS, isReady, startWithWrapper } from '../support/process/programs.ts';
import { runOrThrow } from '../support/process/run.ts';
import { Sandbox } from '../support/process/sandbox.ts';
import { DMIO, type TestProcess } from '../support/process/test-process.ts';
import { pollUntil } from '../support/util/poll.ts';

const MIB = 2 ** 20;
const sandbox = new Sandbox();
const hashFile = (file: string) => createHash('sha256').update(readFileSync(file)).digest('hex');

/** A daemon in its own directory. `wrapper` runs its programs in a network namespace. */
class Host {
  readonly dir: string;
  private readonly wrapper: readonly string[];
  private daemon: TestProcess | undefined;

  constructor(name: string, config = '', wrapper: readonly string[] = []) {
    this.dir = sandbox.path(name);
    this.wrapper = wrapper;
    mkdirSync(this.dir);
    writeFileSync(join(this.dir, 'dmiod.toml'), config);
  }

  async start(...args: readonly string[]): Promise<void> {
    const all = [...DAEMON_ARGS, '--config', 'dmiod.toml', ...args];
    const daemon = startWithWrapper(this.wrapper, this.dir, ...all);
    this.daemon = await daemon.waitUntil(() => isReady(daemon));
  }

  async kill(): Promise<void> {
    await this.daemon?.stop('SIGKILL');
  }

  call<C extends CommandName>(command: C, args: CommandArgs<C>) {
    return call(join(this.dir, 'control.sock'), command, args);
  }

  /** Starts a `dmio` command. `line` is split at spaces. */
  dmio(line: string): TestProcess {
    const args = [DMIO, '--control', 'control.sock', ...line.split(' ')];
    return startWithWrapper(this.wrapper, this.dir, ...args);
  }

  async json<T>(line: string): Promise<T> {
    const command = this.dmio(`${line} --json`);
    expect([await command.exited, command.stderr]).toEqual([0, '']);
    return JSON.parse(command.stdout) as T;
  }

  uri(name: string): string {
    return `nbd+unix:///${name}?socket=${this.dir}/nbd.sock`;
  }

  async createData(): Promise<void> {
    const mirror = ['a.img', 'b.img'].map((leg) => join(this.dir, leg));
    await this.call('create', {
      name: 'data',
      mirror,
      sizeBytes: 16 * MIB,
      snapshotSpaceBytes: 20 * MIB,
    });
  }

  /** Overwrites the start of the device "data" with random bytes. */
  async fill(bytes: number): Promise<void> {
    writeFileSync(sandbox.path('random'), randomBytes(bytes));
    await runOrThrow('nbdcopy', ['--flush', sandbox.path('random'), this.uri('data')]);
  }

  async hash(name: string): Promise<string> {
    await runOrThrow('nbdcopy', [this.uri(name), sandbox.path('export.raw')]);
    return hashFile(sandbox.path('export.raw'));
  }

  /** Returns the progress list of the transfer into a device. Its third entry is the part done. */
  async getProgress(name: string) {
    return (await this.call('snapshot-ls', { name })).devices[0]?.pending?.progress ?? [];
  }
}

describe('replication over TLS with read access only', () => {
  needs('network namespaces', 'mounts');

  let network: RemoteHost;
  beforeEach(() => void (network = createRemoteHost()));
  afterEach(() => network.close());

  it('survives link failures and kills, and always keeps the earlier snapshot', async () => {
    const keys = sandbox.path('keys');
    writeFileSync(keys, `replica:${randomBytes(32).toString('hex')}\n`, { mode: 0o600 });
    const tls = `[tls]\nmode = "required"\npsk-file = "${keys}"\nplain-unix = true\n`;
    const rules = 'allow = ["uid:0"]\nallow-read = ["psk:replica"]\n';
    const source = new Host('source', rules + tls, network.remoteExec);
    const replica = new Host('replica', '', network.localExec);
    await Promise.all([source.start('--listen', `tcp:${network.address}:10809`), replica.start()]);
    await source.createData();
    await source.fill(MIB);
    await source.call('snapshot-create', { name: 'data', snapshot: 'mon' });
    const command = `replicate nbds://replica@${network.address}/data?tls-psk-file=${keys}`;
    await replica.json(`${command} copy --mirror a.img b.img --snapshot-space 20M`);
    const monday = await source.hash('data@mon');
    await source.fill(16 * MIB);
    await source.call('snapshot-create', { name: 'data', snapshot: 'tue' });
    let doneSectors = 0;
    for (const fault of ['link', 'link', 'kill-transfer', 'link', 'kill-daemon']) {
      const run = replica.dmio(`${command}&timeout=2 copy --bandwidth-limit 256K`);
      const before = doneSectors;
      await pollUntil(
        async () => {
          expect(run.stderr).toBe('');
          const progress = await replica.getProgress('copy');
          doneSectors = progress.length > 3 ? (progress[2]?.endSector ?? 0) : 0;
          return doneSectors > before;
        },
        { intervalMs: 100 },
      );
      if (fault === 'link') network.linkDown();
      else await (fault === 'kill-daemon' ? replica.kill() : run.stop('SIGKILL'));
      expect(await run.exited).toBe(fault === 'kill-transfer' ? 'SIGKILL' : 1);
      if (fault !== 'kill-transfer')
        expect(run.stderr).toMatch(/lost the connection.*repeat the command/);
      if (fault === 'link') network.linkUp();
      if (fault === 'kill-daemon') await replica.start();
      expect(await replica.hash('copy@mon')).toBe(monday);
      doneSectors = (await replica.getProgress('copy'))[2]?.endSector ?? 0;
    }
    const report = await replica.json<ReplicationReport>(`${command} copy`);
    expect(report).toMatchObject({ resumed: true, readBytes: 16 * MIB - doneSectors * 512 });
    expect(await replica.hash('copy@tue')).toBe(await source.hash('data@tue'));
  });
});

it('can roll back a restore during which the daemon was killed', async () => {
  const host = new Host('host');
  await host.start();
  await host.createData();
  await host.fill(2 * MIB);
  const { image } = await host.json<BackupReport>('backup data backups');
  await host.fill(2 * MIB);
  const before = await host.hash('data');
  const run = host.dmio(`restore ${image} data --bandwidth-limit 1M`);
  const getStore = async () => (await host.call('snapshot-ls', { name: 'data' })).devices[0];
  await pollUntil(async () => ((await getStore())?.usedBytes ?? 0) > 0);
  await host.kill();
  await Promise.all([host.start(), run.exited]);
  await expect(host.hash('data')).rejects.toThrow('Input/output error');
  await host.json(/run:\s+dmio (snapshot rollback \S+)/.exec(run.stderr)?.[1] ?? '');
  expect(await host.hash('data')).toBe(before);
});

it('keeps backups incremental across a failover of the pair', async () => {
  const [first, second] = [new Host('first'), new Host('second')];
  for (const { dir } of [first, second]) createSparseFile(join(dir, 'disk.img'), 24 * MIB);
  await Promise.all([first.start(), second.start()]);
  for (const host of [first, second])
    await host.call('create', { name: 'disk', linear: join(host.dir, 'disk.img') });
  const legs = `${first.uri('disk')} ${second.uri('disk')}`;
  await first.json(`create data --mirror ${legs} --size 16M --snapshot-space 4M`);
  await first.call('wait', { name: 'data' });
  await first.fill(16 * MIB);
  const backup = `backup data ${sandbox.path('backups')}`;
  await first.json(backup);
  await first.fill(MIB);
  await second.json(`assemble ${legs}`);
  await first.kill();
  await first.start();
  await second.fill(MIB / 2);
  const report = await second.json<BackupReport>(backup);
  expect(report.incremental).toBe(true);
  expect(report.readBytes).toBeLessThan(16 * MIB);
  expect(hashFile(report.image)).toBe(await second.hash('data'));
});
