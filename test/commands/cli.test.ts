// Tests the output of `dmio` over the life cycle of a device, and the auxiliary commands: version,
// targets, wait, help, doctor, completion and manual. A mirror is a RAID 1 device, and its legs are
// the copies of its data.
import { chmodSync, mkdirSync, readFileSync, statSync, writeFileSync } from 'node:fs';

import { makeProgram } from '../../cli/program.ts';
import { VERSION } from '../../core/control/version.ts';
import { RawClient } from '../support/nbd/raw-client.ts';
import { effectiveEngine } from '../support/process/programs.ts';
import { runSync } from '../support/process/run.ts';
import {
  MIB,
  path,
  start,
  stop,
  dmio,
  ok,
  expectRefused,
  status,
  expectIo,
  createLinear,
} from '../support/daemon/in-process.ts';
import { withDefaults } from '../../core/control/options.ts';

const SIZE = 16 * MIB;
/** Returns the NBD URI under which the test's daemon exports the device `name`. */
const formatUri = (name: string): string => `nbd+unix:///${name}?socket=${path('nbd.sock')}`;

describe('a mirror', () => {
  it('can be created, inspected, written, degraded and removed', async () => {
    await start();
    expect(await ok('ls')).toBe('no devices\n');
    expect(await ok('status --check')).toBe('');

    const [a, b] = [path('a.img'), path('b.img')];
    expect(await ok('create data --mirror a.img b.img --size 16MiB')).toBe(
      `created ${a}\ncreated ${b}\ndata  16 MiB  ${formatUri('data')}\n`,
    );
    expect(await ok('wait data --in-sync --timeout 20')).toBe('data: in-sync\n');
    const healthyLeg = {
      state: 'in-sync',
      errors: { read: 0, write: 0, flush: 0, resync: 0 },
      outOfSyncBytes: 0,
      reason: null,
      cause: null,
      writeMostly: false,
      failedByHand: false,
      replaces: null,
      note: null,
      recovery: null,
      slow: false,
      healedBlocks: 0,
      readLatencyUs: null,
    };
    expect(await status()).toEqual({
      uuid: expect.stringMatching(/^[\da-f-]{36}$/) as string,
      readOnly: false,
      metadata: 'internal',
      badBlocks: [],
      name: 'data',
      safe: true,
      checksumCoverage: 1,
      sizeBytes: SIZE,
      target: 'mirror',
      role: 'serve',
      state: 'in-sync',
      onPeerLoss: 'continue',
      options: withDefaults({ checksums: 'on', verifyReads: true, exclusive: true }),
      waitsFor: [],
      legStatesToken: expect.any(String) as string,
      epoch: expect.any(Number) as number,
      uri: formatUri('data'),
      conditions: [],
      connections: 0,
      attached: [],
      mounts: [],
      eventNr: expect.any(Number) as number,
      regions: { sizeBytes: 524288, total: 32, dirty: 0, outOfSync: 0 },
      bitmap: { dirtyBytes: 0, areaBytes: 524288, misses: 0 },
      resync: null,
      scrub: null,
      snapshots: null,
      transfers: [],
      regionMap: null,
      health: 'HEALTHY',
      legs: [
        { index: 0, leg: a, ...healthyLeg },
        { index: 1, leg: b, ...healthyLeg },
      ],
      reason: null,
      cause: null,
    });
    expect(await ok('status --check')).toBe('data: HEALTHY\n');

    await expectIo('data', 'write -P 7 0 1M', 'flush');
    const advice = `data is DEGRADED: 1 of 2 legs in sync.\n  Leg ${b} was failed manually.\n  To re-add it, run:\n    dmio leg re-add data ${b}\n`;
    expect(await ok('leg fail data b.img')).toBe(`data: leg 1 (${b}) is failed\n${advice}`);
    const degraded = { code: 10, stderr: '' };
    expect(await dmio('status --check')).toEqual({
      ...degraded,
      stdout: 'data: DEGRADED, leg-down\n',
    });
    const lastLegError =
      `leg ${a} has the only up-to-date copy of some data in mirror data, ` +
      `so the mirror cannot continue without this leg. ${advice.replace(/\n +/g, ' ')}`;
    await expectRefused(5, lastLegError, 'leg fail data 0');
    await expectIo('data', 'write -P 9 0 1M', 'read -P 9 0 1M');
    expect({ a: readFileSync(a)[0], b: readFileSync(b)[0] }).toEqual({ a: 9, b: 7 });

    expect(await ok('remove data')).toBe(
      `removed data\nthese legs are not in sync, so do not use them as the source (--from) of a new mirror: ${b} (failed)\nTo start it again, run: dmio assemble ${a}\n`,
    );
    expect(await ok('ls')).toBe('no devices\n');
    await expectRefused(
      4,
      'dmio: device data does not exist. There are no devices\n',
      'status data',
    );
    // A leg file holds the data, 20 KiB for checksums, 36 KiB of bitmaps, and 16 KiB for two
    // superblocks (core/mirror/format.md).
    expect(statSync(a).size).toBe(SIZE + (20 + 36 + 16) * 1024);
  });

  it('can be removed only with --force while clients are connected', async () => {
    await start();
    await ok('create x --mirror a b --size 1M');
    const client = await RawClient.open({ kind: 'unix', path: path('nbd.sock') }, 'x');
    const message =
      'cannot remove device x: it has 1 client connection. To remove it anyway, use --force';
    await expectRefused(5, message, 'remove x');
    expect(await ok('remove x --force')).toMatch(
      /^removed x\n.* had x open, and may reconnect .*\nTo start it again, run: dmio assemble /,
    );
    await client.closed;
  });
});

describe('a linear device', () => {
  it('exports a file that has data, given by a relative path, without --force', async () => {
    await start();
    writeFileSync('a b.img', Buffer.alloc(MIB, 7));
    await ok('create t --linear', 'a b.img');
    expect(await status('t')).toMatchObject({
      target: 'linear',
      leg: path('a b.img'),
      state: 'in-sync',
      sizeBytes: MIB,
      uuid: null,
      metadata: null,
      epoch: null,
      regions: null,
      resync: null,
      scrub: null,
      regionMap: null,
      legs: [],
    });
    expect(await ok('status t')).toContain(path('a b.img'));
    await expectIo('t', 'read -P 7 0 1M');
  });

  it('creates a missing file of the given size, and exports only that much of a larger file', async () => {
    await start();
    await ok('create t --linear a.img --size 2M');
    expect(statSync('a.img').size).toBe(2 * MIB);
    await ok('remove t');
    await ok('create t --linear a.img --size 1M');
    expect((await status('t')).sizeBytes).toBe(MIB);
    expect(statSync('a.img').size).toBe(2 * MIB);
  });
});

it('prints versions, and reports usage errors without a daemon', async () => {
  await start();
  const versionInfo = `protocol 1, engine ${effectiveEngine()}, Node ${process.version}, pid ${process.pid}`;
  expect(await ok('version')).toBe(`dmio     ${VERSION}\ndmiod    ${VERSION} (${versionInfo})\n`);
  await stop();
  expect(await dmio('version')).toMatchObject({ code: 3, stdout: `dmio     ${VERSION}\n` });
  expect((await dmio(`create x --mirror ${'a.img '.repeat(65)}`)).code).toBe(2);
  expect((await dmio('create x --mirror a.img b.img')).code).toBe(3);
});

it('waits for the next event, or until the timeout expires', async () => {
  await start();
  await ok('create x --mirror a b --size 1M');
  const { eventNr } = await status('x');
  const timeoutMessage = `timed out: device x is in-sync, event number ${eventNr}`;
  await expectRefused(1, timeoutMessage, `wait x --event ${eventNr} --timeout 0.1`);
  const waiting = ok(`wait x --event ${eventNr}`);
  await ok('leg fail x 1');
  expect(await waiting).toBe(`x: degraded, event ${eventNr + 1}\n`);
});

it('fits create --help on one screen, and has the other options in the full help', async () => {
  const lines = (await ok('create --help')).split('\n');
  expect(lines.length).toBeLessThanOrEqual(24);
  expect(lines).toContainEqual(expect.stringMatching(/^ {2}--from <LEG> +keep/));
  expect(await ok('help create')).toContain('--region-size');
});

/** The commands whose help is checked, separated by commas. The test adds "" for `dmio --help`. */
const COMMANDS = 'serve,create,remove,ls,status,wait,leg,version,leg fail,backup,backup create';
it.each(['', ...COMMANDS.split(',')])('%s --help has an example', async (command) => {
  expect(await ok(`${command} --help`.trim())).toMatch(/\nExamples?:\n  dmio /);
});

it('gives every visible command a summary and a description', () => {
  const commands = makeProgram().commands.flatMap((command) => [command, ...command.commands]);
  const incomplete = commands.filter((one) => one.summary() === '' || one.description() === '');
  // These commands are exempt because they are hidden from the help.
  expect(incomplete.map((command) => command.name())).toEqual([
    'leave-peers',
    'without-verb',
    'complete',
    'manual',
    'report-failure',
  ]);
});

it.each(['--help', 'help create', 'help assemble', 'manual', 'complete --', 'complete -- create'])(
  'leaves the interface for cluster managers out of dmio %s',
  async (command) => {
    expect(await ok(command)).not.toMatch(/confirm\\?-fenced|-\\?-epoch|if\\?-token/);
  },
);

describe('without the nbd kernel driver', () => {
  it('attach and detach fail with the right exit codes, and no device is listed as attached', async () => {
    await start();
    await createLinear('data');
    await expectRefused(4, /./, 'attach nothing');
    await expectRefused(2, '/dev/sda: expected /dev/nbdN', 'attach data /dev/sda');
    await expectRefused(2, /./, 'attach data --connections 0');
    await expectRefused(2, /./, 'attach data --timeout 0');
    await expectRefused(4, 'device data is not attached', 'detach data');
    await expectRefused(4, 'device nothing does not exist or is not running', 'detach nothing');
    await expectRefused(4, /./, 'detach /dev/nbd0');
    expect(await ok('attached')).toBe('no devices are attached\n');
    expect(JSON.parse(await ok('attached --json'))).toEqual({ attached: [] });
    expect(await status('data')).toMatchObject({ attached: [], mounts: [] });
  });

  it('doctor checks the machine without a daemon, and gives a remedy for each problem', async () => {
    const { checks } = JSON.parse(await ok('doctor --json')) as {
      checks: { name: string; verdict: string; finding: string; remedy: string | null }[];
    };
    const names =
      'node,native calls,kernel,nbd module,nbd-client,jq,blkid,privileges,I/O flusher,io_uring,open files,locked memory,systemd,memory protection,error recovery,daemon';
    // These checks depend on the kernel and on what is installed. The guests in test/system cover them.
    const optional = ['watermark boost', 'monitor', 'udev rules', 'LVM'];
    const common = checks.filter(({ name }) => !optional.includes(name));
    expect(common.map(({ name }) => name).join()).toBe(names);
    for (const { verdict, finding, remedy } of checks) {
      expect(['ok', 'warn', 'bad']).toContain(verdict);
      expect(finding).not.toBe('');
      expect(remedy === null).toBe(verdict === 'ok');
    }
    expect(checks.at(-1)).toMatchObject({ verdict: 'warn' });
  });
});

async function getCompletions(line: string): Promise<readonly string[]> {
  const output = await ok('complete --', ...line.split(' '));
  return output.split('\n').map((candidate) => candidate.replace(/\t.*/, ''));
}

it('completes commands and options without a daemon', async () => {
  expect(await getCompletions('')).toEqual(
    expect.arrayContaining(['attach', 'doctor', 'leg', '--json']),
  );
  expect(await getCompletions('leg')).toEqual(expect.arrayContaining(['fail', 're-add', '--json']));
  expect(await getCompletions('attach data')).toContain('--connections');
  expect(await getCompletions('status --json --help')).toContain('--check');
  expect(await getCompletions('detach')).not.toContain('data');
});

it('completes the devices, legs or snapshots that the next word can name', async () => {
  await start();
  await ok('create data --mirror a.img b.img --size 16MiB --snapshot-space 16MiB');
  await ok('snapshot create data@mon');
  const legs = [path('a.img'), path('b.img')];
  const expected = {
    detach: ['data'],
    create: [],
    'leg fail': ['data'],
    'leg fail data': legs,
    'leg fail --control elsewhere data': legs,
    'leg fail missing': [],
    'leg add data': [],
    'leg replace data': legs,
    'leg replace data a.img': [],
    'scrub data --repair --from': legs,
    examine: [],
    attach: ['data', 'data@mon'],
    'snapshot create': ['data'],
    'snapshot rollback': ['data@mon'],
    'snapshot remove data@tue': ['data@mon'],
    'backup create': ['data', 'data@mon'],
  };
  const offered: Record<string, readonly string[]> = {};
  for (const line of Object.keys(expected))
    offered[line] = (await getCompletions(line)).filter((word) => /^[^-]/.test(word));
  expect(offered).toEqual(expected);
});

it('generates a working bash script', async () => {
  for (const shell of ['zsh', 'fish']) {
    expect(await ok('completion', shell)).toContain('dmio complete -- ');
  }
  await expectRefused(2, /./, 'completion csh');
  const script = await ok('completion bash');
  expect(JSON.parse(await ok('completion bash --json'))).toMatchObject({ script });
  writeFileSync('dmio.bash', script);
  mkdirSync('bin');
  // This stand-in for `dmio` offers its own arguments, "data" and "bulk@mon" as completions, so the
  // results show what the bash script has passed to it.
  writeFileSync('bin/dmio', '#!/bin/sh\nprintf "%s\\ta b\\n" "$@" data bulk@mon\n');
  chmodSync('bin/dmio', 0o755);
  const complete = (compWords: string, cursor: number, replaced?: string): string => {
    const shell = `PATH=$PWD/bin:$PATH; . ./dmio.bash; COMP_WORDS=(${compWords}); COMP_CWORD=${cursor}; _dmio dmio ${replaced ?? ''}; echo "\${COMPREPLY[*]}"`;
    return runSync(path('.'), 'bash', '-c', shell).stdout.trim();
  };
  expect(complete('dmio detach da', 2)).toBe('data');
  expect(complete('dmio leg fail ""', 3)).toBe('complete -- leg fail data bulk@mon');
  expect(complete('dmio ""', 1)).toBe('complete -- data bulk@mon');
  expect(complete('dmio attach bulk @ m', 4, '@m')).toBe('@mon');
  expect(complete('dmio attach bulk @ mon ""', 5)).toBe(
    'complete -- attach bulk@mon data bulk@mon',
  );
});

it('generates a roff manual with the commands and the standard sections', async () => {
  const manual = await ok('manual');
  expect(manual).toMatch(/^\.TH DMIO 1 /);
  expect(manual).toContain('.SS "dmio leg fail <NAME> <LEG>"');
  const sections = [...manual.matchAll(/^\.SH (.*)$/gm)].map(([, title]) => title);
  expect(sections.join(', ')).toBe(
    'NAME, SYNOPSIS, DESCRIPTION, EXAMPLES, OPTIONS, COMMANDS, EXIT STATUS, ENVIRONMENT, FILES, SEE ALSO',
  );
});
