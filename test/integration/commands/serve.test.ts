// Tests what `dmio serve` keeps and forgets from one run to the next. The server is a real process, and
// its TMPDIR is the directory "tmp" of the sandbox.
import { existsSync, mkdirSync, readdirSync, readFileSync, writeFileSync } from 'node:fs';

import { startDaemon, startWithWrapper } from '../../support/process/programs.ts';
import { runSync } from '../../support/process/run.ts';
import { readLegData, Sandbox } from '../../support/process/sandbox.ts';
import { DMIO, type TestProcess } from '../../support/process/test-process.ts';

const MIB = 2 ** 20;
const sandbox = new Sandbox();

beforeEach(() => mkdirSync(sandbox.path('tmp')));

function launch(args: string, tmp = 'tmp'): TestProcess {
  const wrapper = ['env', `TMPDIR=${sandbox.path(tmp)}`];
  return startWithWrapper(wrapper, sandbox.dir, DMIO, 'serve', ...args.split(' '));
}

function serve(args: string): Promise<TestProcess> {
  const server = launch(args);
  return server.waitUntil(() => server.stdout.startsWith('serving'));
}

function qemuIo(socket: string, ...commands: readonly string[]) {
  const args = commands.flatMap((command) => ['-c', command]);
  return runSync(sandbox.dir, 'qemu-io', '-f', 'raw', ...args, `nbd+unix:///data?socket=${socket}`);
}

it.each(['--create', '--create --force', '--create --from a.img --force'])(
  'keeps a flushed write that the first leg has missed, if serve %s is killed and repeated',
  async (flags) => {
    for (const leg of ['a.img', 'b.img']) writeFileSync(sandbox.path(leg), Buffer.alloc(4 * MIB));
    const args = `--mirror a.img b.img ${flags} --socket s.sock --control control.sock`;
    const first = await serve(args);
    sandbox.ok('wait', 'data', '--in-sync');
    sandbox.ok('leg', 'fail', 'data', 'a.img');
    expect(qemuIo('s.sock', 'write -P 9 0 1M', 'flush').code).toBe(0);
    await first.stop('SIGKILL');

    const second = await serve(args);
    expect(qemuIo('s.sock', 'read -P 9 0 1M').code).toBe(0);
    expect(await second.stop()).toBe(0);
    expect(readLegData(sandbox.path('b.img'), MIB).equals(Buffer.alloc(MIB, 9))).toBe(true);
  },
);

it('names a way to start from a stale leg that needs no daemon', async () => {
  const first = await serve(
    '--mirror a.img b.img --create --size 4M --socket s.sock --control control.sock',
  );
  expect(qemuIo('s.sock', 'write -P 9 0 4M').code).toBe(0);
  sandbox.ok('leg', 'fail', 'data', 'b.img');
  await first.stop();
  const refused = launch('--mirror b.img --socket s.sock');
  await refused.exited;
  expect(refused.stderr).toMatch(/zero-superblock LEG.*--mirror LEG NEW --create --from LEG/s);
  sandbox.ok('zero-superblock', 'b.img');
  await serve('--mirror b.img c.img --create --from b.img --socket s.sock');
  expect(qemuIo('s.sock', 'read -P 9 0 4M').code).toBe(0);
});

it('says that resolving a split brain needs --control', async () => {
  for (const legs of ['a.img b.img', 'a.img', 'b.img']) {
    const server = await serve(`--mirror ${legs} --create --degraded --size 4M --socket s.sock`);
    expect(qemuIo('s.sock', 'write 0 4k').code).toBe(0);
    await server.stop();
  }
  const refused = launch('--mirror a.img b.img --socket s.sock');
  await refused.exited;
  expect(refused.stderr).toMatch(/dmio leg re-add.*--control PATH/s);
});

it('removes its state directory and that of a killed server, but not that of a running one', async () => {
  const start = (name: string) =>
    serve(`--linear ${name} --create --size 1M --socket ${name}.sock`);
  const listDirs = (): string[] => readdirSync(sandbox.path('tmp'));
  const running = await start('running');
  const runningDirs = listDirs();
  await (await start('killed')).stop('SIGKILL');
  expect(listDirs()).toHaveLength(2);
  await (await start('killed')).stop();
  expect(listDirs()).toEqual(runningDirs);
  await running.stop();
  expect(listDirs()).toEqual([]);
});

it('creates no leg if TMPDIR is unusable', async () => {
  const server = launch('--mirror a.img b.img --create --size 1M --socket s.sock', 'absent');
  expect(await server.exited).toBe(1);
  expect(server.stderr).toContain('Set TMPDIR to a writable directory');
  expect(existsSync(sandbox.path('a.img'))).toBe(false);
});

it('applies the access rules of --config, but not its state directory', async () => {
  const config = `state-dir = "state"\nallow-read = ["uid:${process.geteuid?.()}"]\n`;
  writeFileSync(sandbox.path('serve.toml'), config);
  await serve('--linear a.img --create --size 1M --socket s.sock --config serve.toml');
  const info = runSync(sandbox.dir, 'nbdinfo', 'nbd+unix:///data?socket=s.sock');
  expect(info.stdout).toContain('is_read_only: true');
  expect(existsSync(sandbox.path('state'))).toBe(false);
});

it('takes over its remote leg after a kill, and releases that leg at exit', async () => {
  await startDaemon(sandbox.dir);
  sandbox.ok('create', 'data', '--linear', 'remote.img', '--size', '16M');
  const leg = `nbd+unix:///data?socket=${sandbox.path('nbd.sock')}`;
  const args = `--mirror a.img ${leg} --create --size 4M --socket s.sock`;
  await (await serve(args)).stop('SIGKILL');
  const server = await serve(args);
  expect(qemuIo('s.sock', 'write -P 9 0 4k').code).toBe(0);
  expect(qemuIo('nbd.sock', 'write 0 4k').code).toBe(1);
  expect(await server.stop()).toBe(0);
  expect(readFileSync(sandbox.path('remote.img'))[0]).toBe(9);
  expect(qemuIo('nbd.sock', 'write 0 4k').code).toBe(0);
});
