// Tests hosts whose disk has failed while their daemon still answers. As in Kubernetes, a host keeps its
// state directory on the same filesystem as its leg.
import { mkdirSync, readFileSync } from 'node:fs';
import { join } from 'node:path';

import { call } from '../../cli/client/connection.ts';
import type { CommandArgs, CommandName } from '../../core/control/commands.ts';
import type { DeviceStatus } from '../../core/control/status.ts';
import { needs } from '../support/capabilities.ts';
import { createFaultyLeg, mountLoopFilesystem } from '../support/process/faulty-leg.ts';
import { HOST_OPTIONS, useMoveFixture } from '../support/process/move-fixture.ts';
import { MoveHost, startPair } from '../support/process/move-hosts.ts';
import { createSparseFile } from '../support/process/nbd-servers.ts';
import { DAEMON_ARGS, isReady, startWithWrapper } from '../support/process/programs.ts';
import { runOrThrow, runSync } from '../support/process/run.ts';
import type { TestProcess } from '../support/process/test-process.ts';
import { pollUntil } from '../support/util/poll.ts';
import { createTempDir } from '../support/util/temp-dir.ts';

const MIB = 2 ** 20;
const NAME = { name: 'data' } as const;
const WAITS = { onPeerLoss: 'wait-for-fence' } as const;
const NEW_MIRROR = { ...NAME, sizeBytes: 4 * MIB, assumeClean: true } as const;

/** A daemon that exports a file as `disk`. */
class Host {
  readonly dir = createTempDir();
  readonly leg = `nbd+unix:///disk?socket=${this.dir}/nbd.sock&timeout=2`;
  dataDir = this.dir;
  private daemon: TestProcess | undefined;

  static async create(filesystem?: 'ext4' | 'xfs'): Promise<Host> {
    const host = new Host();
    if (filesystem !== undefined) host.dataDir = mountLoopFilesystem(host.dir, filesystem);
    mkdirSync(join(host.dir, 'run'));
    await host.restart();
    await host.addExport('disk');
    return host;
  }

  async addExport(name: string, linear = join(this.dataDir, name)): Promise<string> {
    if (linear.startsWith(this.dataDir)) createSparseFile(linear, 5 * MIB);
    // The page cache would hide the errors of a faulty leg.
    await this.call('create', { name, linear, options: { cache: ['none'] } });
    return this.leg.replace('/disk?', `/${name}?`);
  }

  async restart(): Promise<void> {
    await this.daemon?.stop('SIGKILL');
    const args = [...DAEMON_ARGS, '--state-dir', join(this.dataDir, 'state')];
    const daemon = startWithWrapper(
      ['env', `RUNTIME_DIRECTORY=${this.dir}/run`],
      this.dir,
      ...args,
    );
    this.daemon = await daemon.waitUntil(() => isReady(daemon));
  }

  call<C extends CommandName>(command: C, args: CommandArgs<C>) {
    return call(join(this.dir, 'control.sock'), command, args);
  }

  async status(): Promise<DeviceStatus> {
    return (await this.call('status', NAME)).devices[0] as DeviceStatus;
  }

  /** Runs a command of qemu-io on the mirror, and throws if it fails. */
  io(command: string): Promise<unknown> {
    const uri = `nbd+unix:///data?socket=${this.dir}/nbd.sock`;
    return runOrThrow('qemu-io', ['-f', 'raw', '-c', command, uri]);
  }

  runOnDisk(script: string): Promise<unknown> {
    return runOrThrow('sh', ['-c', `cd ${this.dataDir} && ${script}`]);
  }

  /** Waits until the mirror has lost `leg`, and lets it continue. */
  async confirmLoss(leg: string): Promise<void> {
    await pollUntil(async () => (await this.status()).waitsFor.includes(leg));
    await this.call('confirm-fenced', { ...NAME, legs: [leg] });
  }
}

/** Makes a host fail to record a new owner of `disk`, although the leg itself works. */
function blockOwnerFile({ dir }: Host | MoveHost): void {
  mkdirSync(join(dir, 'state/owners/disk.json.tmp'));
}

describe('an unusable leg on a server', () => {
  let a: Host;
  let b: Host;
  let legs: string[];

  beforeEach(async () => {
    [a, b] = await Promise.all([Host.create(), Host.create()]);
    legs = [a.leg, b.leg];
  });

  it('counts as absent if its server cannot record the new owner', async () => {
    await b.call('create', { ...NEW_MIRROR, mirror: legs, epoch: 1, options: WAITS });
    blockOwnerFile(b);
    const report = await a.call('assemble', { legs, epoch: 2 });
    expect(report.waitsFor).toEqual([b.leg]);
    expect(report.legs[1]?.reason).toContain('cannot record the new owner');
  });

  it('prevents a start from a stale leg, without disturbing the active host', async () => {
    await b.call('create', { ...NEW_MIRROR, mirror: legs, epoch: 1, options: WAITS });
    await b.call('leg-fail', { ...NAME, leg: a.leg });
    blockOwnerFile(b);
    await expect(a.call('assemble', { legs, epoch: 2 })).rejects.toThrow(
      /cannot record the new owner.*no in-sync leg is available/,
    );
    expect(readFileSync(join(a.dir, 'state/owners/disk.json'), 'utf8')).toContain('"number":1');
    await b.io('write 0 4k');
  });

  describe('that returns I/O errors', () => {
    needs('FUSE');

    async function createWithFaultyLeg(operation: 'pread' | 'pwrite') {
      const faulty = await createFaultyLeg(createTempDir(), 'faulty', operation, 4);
      legs = [a.leg, await b.addExport('faulty', faulty.path)];
      await b.call('create', { ...NEW_MIRROR, mirror: legs, epoch: 1, options: WAITS });
      await b.call('remove', NAME);
      return faulty;
    }

    it.each(['pread', 'pwrite'] as const)('is awaited if %s fails', async (operation) => {
      (await createWithFaultyLeg(operation)).injectFault();
      await a.call('assemble', { legs, epoch: 2 });
      const written = a.io('write 0 4k');
      await a.confirmLoss(legs[1] ?? '');
      await written;
      expect((await a.status()).legs[1]?.reason).toContain('EIO');
    });

    it('still refuses an epoch below that of its owner', async () => {
      const faulty = await createWithFaultyLeg('pread');
      await b.call('assemble', { legs: legs.slice(1), epoch: 5, degraded: true });
      faulty.injectFault();
      await expect(a.call('assemble', { legs, epoch: 3 })).rejects.toMatchObject({
        code: 'taken-over',
      });
    });
  });
});

describe('a volume with a leg whose host cannot record a new owner', () => {
  const fixture = useMoveFixture();

  it('moves only once that leg has failed', async () => {
    const [a, b] = await startPair(fixture.dir, HOST_OPTIONS, '--size 4M');
    blockOwnerFile(a);
    expect((await b.dmio('move data')).stderr).toContain(`this host cannot use leg ${a.leg}`);
    await a.ok(`leg fail data ${a.leg}`);
    await b.ok('move data');
    expect((await b.status()).role).toBe('serve');
  });

  it('fails over, and then waits for that leg', async () => {
    const start = (name: string) => new MoveHost(join(fixture.dir, name), HOST_OPTIONS).start();
    const [a, b, c] = await Promise.all([start('a'), start('b'), start('c')]);
    const flags = '--size 4M --assume-clean --on-peer-loss wait-for-fence';
    await a.ok(`create data --mirror ${a.leg} ${b.leg} ${c.leg} ${flags}`);
    await b.ok('create data --forward a');
    blockOwnerFile(c);
    await a.kill();
    expect((await b.dmio('failover a')).stdout).toContain(`I/O still waits for leg ${c.leg}`);
    await b.ok(`confirm-fenced data ${c.leg}`);
    expect((await b.status()).state).toBe('degraded');
  });
});

describe('a host whose filesystem has failed', () => {
  needs('mounts', 'loop devices');

  let sick: Host;
  afterEach(() => runSync('/', 'fsfreeze', '--unfreeze', sick.dataDir));

  it('assembles without a local leg only if that leg is known to have failed, or with force', async () => {
    sick = await Host.create('ext4');
    const host = await Host.create();
    const listLegs = (name: string) => [join(host.dir, name), join(sick.dataDir, name)];
    for (const name of ['idle', 'data'])
      await host.call('create', { ...NEW_MIRROR, name, mirror: listLegs(name) });
    await host.call('remove', { name: 'idle' });
    await sick.runOnDisk('mount -o remount,abort "$PWD"');
    await host.io('write 0 4k');
    await host.call('remove', NAME);

    const report = await host.call('assemble', { legs: listLegs('data') });
    expect(report.legs[1]?.reason).toMatch(/I\/O error|read-only/);
    const idle = { legs: listLegs('idle') };
    await expect(host.call('assemble', idle)).rejects.toThrow('use --force');
    expect((await host.call('assemble', { ...idle, force: true })).state).toBe('degraded');
  });

  it.each([
    ['aborted', 'ext4', 'mount -o remount,abort "$PWD"'],
    ['shut down', 'xfs', 'xfs_io -x -c shutdown .'],
    [
      'full',
      'ext4',
      'rm -r state/spare; fallocate -l 1G a; cat /dev/zero > b; sync -f .; cat /dev/zero >> b; true',
    ],
    ['frozen', 'ext4', 'fsfreeze --freeze .'],
  ] as const)('runs a mirror with an epoch when it is %s', async (fault, filesystem, script) => {
    sick = await Host.create(filesystem);
    const good = await Host.create();
    const spare = await good.addExport('spare');
    const mirror = [good.leg, sick.leg];
    await sick.call('create', { ...NEW_MIRROR, mirror, epoch: 1, options: WAITS });
    await sick.runOnDisk(script);

    const written = sick.io('write -P 1 0 1M');
    await sick.confirmLoss(sick.leg);
    await written;
    await sick.call('leg-add', { ...NAME, leg: spare });
    await sick.call('leg-remove', { ...NAME, leg: sick.leg });
    await pollUntil(async () => (await sick.status()).state === 'in-sync');
    await sick.call('remove', NAME);

    // A process cannot exit while it waits for a frozen filesystem.
    const restart = () => (fault === 'frozen' ? undefined : sick.restart());
    await restart();
    await expect(sick.status()).rejects.toMatchObject({ code: 'no-device' });
    await sick.call('assemble', { name: 'other', legs: [good.leg, spare], epoch: 2 });
    await sick.call('remove', { name: 'other' });
    await sick.call('assemble', { legs: [good.leg, spare], epoch: 3 });
    await restart();
    await pollUntil(async () => (await sick.status()).state === 'in-sync');
    await sick.io('read -P 1 0 1M');
    await sick.io('write 0 4k');
  });

  it('still refuses to assemble a mirror without an epoch', async () => {
    sick = await Host.create('ext4');
    const good = await Host.create();
    const legs = [good.leg, await good.addExport('spare')];
    await good.call('create', { ...NEW_MIRROR, mirror: legs, options: WAITS });
    await sick.runOnDisk('mount -o remount,abort "$PWD"');
    await expect(sick.call('assemble', { legs })).rejects.toThrow('cannot be written');
  });
});
