// Tests self-healing under real applications: PostgreSQL on ext4 and SQLite on XFS share one mirror
// with `--verify-reads`, through a daemon crash, a leg replacement and the corruption of a leg.
//
// The test needs no nbd kernel driver. nbdfuse presents the export as a file, and each filesystem
// is on a loop device that covers a part of that file. nbdkit sits in between and reconnects after
// the crash, as the kernel's driver would.
import { spawn } from 'node:child_process';
import {
  chmodSync,
  closeSync,
  existsSync,
  mkdirSync,
  openSync,
  readdirSync,
  readFileSync,
  readSync,
  writeSync,
} from 'node:fs';
import { dirname } from 'node:path';

import { Prng } from '../support/util/prng.ts';
import { needs } from '../support/capabilities.ts';
import { SEED } from '../support/long-run.ts';
import { pollUntil } from '../support/util/poll.ts';
import { startDaemon } from '../support/process/programs.ts';
import { CHILD_ENV, runAsync, runProgram, runSync } from '../support/process/run.ts';
import { Sandbox } from '../support/process/sandbox.ts';

const sandbox = new Sandbox();
const MIB = 2 ** 20;
const BLOCK_BYTES = 4096;
const EXT4_MIB = 128;
/** The smallest size that mkfs.xfs accepts. */
const XFS_MIB = 300;
const SIZE = (EXT4_MIB + XFS_MIB) * MIB;
const TIMEOUT_MS = 600_000;

/** Cleanup steps, which run in reverse order after the test, even a failed one. */
const cleanups: (() => void)[] = [];
afterEach(() => {
  for (const step of cleanups.splice(0).reverse()) step();
});

/** Runs a program, checks that it succeeds, and returns its trimmed stdout. */
async function run(program: string, ...args: readonly string[]): Promise<string> {
  const { code, stdout, stderr } = await runAsync(sandbox.dir, program, ...args);
  expect({ args, stderr, code }).toEqual({ args, stderr, code: 0 });
  return stdout.trim();
}

/** Returns the arguments of `runuser` that run a program of the newest installed PostgreSQL. */
function asPostgres(program: string, ...args: readonly string[]): string[] {
  const version = Math.max(...readdirSync('/usr/lib/postgresql').map(Number));
  return ['-u', 'postgres', '--', `/usr/lib/postgresql/${version}/bin/${program}`, ...args];
}

const pg = (program: string, ...args: readonly string[]): Promise<string> =>
  run('runuser', ...asPostgres(program, '-h', sandbox.path('ext4'), ...args));
const sqlite = (sql: string): Promise<string> => run('sqlite3', '-bail', 'xfs/test.db', sql);

/** Presents the export as a file, and returns the loop devices for ext4 and XFS. */
async function attach(): Promise<readonly [string, string]> {
  for (const dir of ['fuse', 'ext4', 'xfs']) mkdirSync(sandbox.path(dir));
  const retry = ['--filter=retry', 'nbd', 'retries=120', 'retry-delay=1', 'retry-exponential=no'];
  const proxy = [
    'nbdkit',
    '-s',
    '--exit-with-parent',
    ...retry,
    `uri=${sandbox.exportUri('data')}`,
  ];
  const options = { cwd: sandbox.dir, env: CHILD_ENV, stdio: 'ignore' } as const;
  const fuse = spawn('nbdfuse', ['fuse/nbd', '--command', ...proxy], options);
  cleanups.push(() => {
    runSync(sandbox.dir, 'umount', '-l', 'fuse');
    fuse.kill();
  });
  await pollUntil(() => existsSync(sandbox.path('fuse/nbd')));
  const addLoop = (offsetMib: number, sizeMib: number): string => {
    const range = ['-o', `${offsetMib}M`, '--sizelimit', `${sizeMib}M`];
    const file = sandbox.path('fuse/nbd');
    const loop = runProgram('losetup', '-f', '--show', '--direct-io=on', ...range, file);
    cleanups.push(() => void runSync(sandbox.dir, 'losetup', '-d', loop));
    return loop;
  };
  const loops = [addLoop(0, EXT4_MIB), addLoop(EXT4_MIB, XFS_MIB)] as const;
  cleanups.push(() => {
    runSync(sandbox.dir, 'runuser', ...asPostgres('pg_ctl', '-D', 'ext4/pg', '-mi', 'stop'));
    runSync(sandbox.dir, 'umount', '-l', 'ext4', 'xfs');
  });
  return loops;
}

async function mount([ext4, xfs]: readonly [string, string]): Promise<void> {
  await run('mount', ext4, 'ext4');
  await run('mount', xfs, 'xfs');
}

async function startPostgres(): Promise<void> {
  const options = `-c listen_addresses= -k ${sandbox.path('ext4')}`;
  const args = ['-D', 'ext4/pg', '-l', 'ext4/log', '-t', '300', '-o', options, 'start'];
  await run('runuser', ...asPostgres('pg_ctl', ...args));
}

/** Stops PostgreSQL and unmounts both filesystems, so that later reads come from the mirror. */
async function unmount(): Promise<void> {
  await run('runuser', ...asPostgres('pg_ctl', '-D', 'ext4/pg', '-t', '300', 'stop'));
  expect(readFileSync(sandbox.path('ext4/log'), 'utf8')).not.toMatch(/WARNING|ERROR|FATAL|PANIC/);
  await run('umount', 'ext4', 'xfs');
}

/** Commits 20 transactions in PostgreSQL, and 20 rows in SQLite. */
async function commitBatch(): Promise<void> {
  const insert = 'INSERT INTO t (data) VALUES (randomblob(3000));';
  await Promise.all([pg('pgbench', '-n', '-t', '20'), sqlite(insert.repeat(20))]);
}

/** Overwrites 100 random blocks of the leg that hold data. */
function corruptWrittenBlocks(leg: string): void {
  const fd = openSync(sandbox.path(leg), 'r+');
  const [block, zeros] = [Buffer.alloc(BLOCK_BYTES), Buffer.alloc(BLOCK_BYTES)];
  const offsets: number[] = [];
  for (let offset = 0; offset < SIZE; offset += BLOCK_BYTES) {
    readSync(fd, block, 0, BLOCK_BYTES, offset);
    if (!block.equals(zeros)) offsets.push(offset);
  }
  expect(offsets.length).toBeGreaterThan(100);
  new Prng(SEED).shuffle(offsets);
  for (const offset of offsets.slice(0, 100))
    writeSync(fd, Buffer.alloc(BLOCK_BYTES, 'rot'), 0, BLOCK_BYTES, offset);
  closeSync(fd);
}

describe('PostgreSQL on ext4 and SQLite on XFS', () => {
  needs('mounts', 'loop devices', 'FUSE', 'chown', 'setuid');

  it(
    'see no error from a crash, a leg replacement and 100 corrupt blocks, which one scrub repairs',
    async () => {
      for (const dir of [dirname(sandbox.dir), sandbox.dir]) chmodSync(dir, 0o755);
      let daemon = await startDaemon(sandbox.dir);
      // Clients read from leg 0, which is the leg that will be corrupted.
      const options = ['--size', String(SIZE), '--verify-reads', '--read-policy', 'prefer=0'];
      sandbox.ok('create', 'data', '--mirror', 'a.img', 'b.img', ...options);
      const loops = await attach();
      await run('mkfs.ext4', '-q', loops[0]);
      await run('mkfs.xfs', '-q', loops[1]);
      await mount(loops);
      await run('chown', 'postgres', 'ext4');
      const initOptions = ['--data-checksums', '--wal-segsize=1', '--no-sync', '--locale=C'];
      await run('runuser', ...asPostgres('initdb', ...initOptions, 'ext4/pg'));
      await startPostgres();
      await pg('pgbench', '-i', '-q');
      await sqlite(`CREATE TABLE t (id INTEGER PRIMARY KEY, data BLOB);
        INSERT INTO t (data) SELECT randomblob(3000) FROM generate_series(1, 4000)`);

      let batches = 0;
      const load = { isWanted: true };
      const runLoad = async (): Promise<void> => {
        for (; load.isWanted; batches += 1) await commitBatch();
      };
      const disturb = async (): Promise<void> => {
        await pollUntil(() => batches > 0);
        await daemon.stop('SIGKILL');
        daemon = await startDaemon(sandbox.dir);
        sandbox.ok('leg', 'replace', 'data', 'b.img', 'c.img', '--create');
        await sandbox.waitForStatus('data', ({ legs }) => legs.every(({ index }) => index !== 1));
      };
      await Promise.all([runLoad(), disturb().finally(() => (load.isWanted = false))]);
      await unmount();
      await sandbox.waitForStatus('data', ({ checksumCoverage }) => checksumCoverage === 1);

      corruptWrittenBlocks('a.img');
      await mount(loops);
      await startPostgres();
      await commitBatch();
      const commits = (batches + 1) * 20;
      const totals = `SELECT count(*), sum(delta) = (SELECT sum(abalance) FROM pgbench_accounts)
        FROM pgbench_history`;
      expect(await pg('psql', '-XAtc', totals)).toBe(`${commits}|t`);
      expect(await sqlite('PRAGMA integrity_check; SELECT count(*) FROM t')).toBe(
        `ok\n${4000 + commits}`,
      );
      await unmount();
      expect(sandbox.getStatus('data').legs[0]?.errors.read).toBeGreaterThan(0);

      sandbox.ok('scrub', 'data', '--repair');
      await run('cmp', '-n', String(SIZE), 'a.img', 'c.img');
      await run('e2fsck', '-fn', loops[0]);
      await run('xfs_repair', '-n', loops[1]);
      for (const step of cleanups.splice(0).reverse()) step();
      expect(await daemon.stop()).toBe(0);
      for (const leg of ['a.img', 'c.img']) sandbox.ok('verify', leg);
    },
    TIMEOUT_MS,
  );
});
