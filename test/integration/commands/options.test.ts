// Tests the device options (core/control/options.ts). The table `CASES` has one row for each
// option. On both I/O engines, the test sets the option, observes its effect, and observes that
// effect again after a restart. A safety option must also survive `dmio remove` followed by `dmio
// assemble`, and a takeover by a host that knows nothing about the mirror.
//
// `runIo` returns the failed commands, each followed by its NBD error (5 is EIO).
import {
  constants,
  cpSync,
  readdirSync,
  readFileSync,
  readlinkSync,
  rmSync,
  statSync,
} from 'node:fs';

import {
  OPTION_LIST,
  VISIBLE_OPTIONS,
  type DeviceOptions,
  type OptionKey,
} from '../../../core/control/options.ts';
import type { ResyncReport, StatsReport } from '../../../core/control/status.ts';
import {
  serve,
  blockRecordWrites,
  create,
  createSparseFile,
  dmio,
  expectIo,
  expectPattern,
  expectRefused,
  kill,
  MIB,
  ok,
  overwrite,
  path,
  restart,
  runIo,
  start,
  startMirror,
  status,
  stop,
  waitForSync,
  waitUntil,
  write,
  createLinear,
} from '../../support/daemon/in-process.ts';
import { expectError } from '../../support/daemon/command-error.ts';
import { RawClient } from '../../support/nbd/raw-client.ts';
import { createNbdkit, type ServerProcess } from '../../support/process/nbd-servers.ts';
import { describeOnEachEngine } from '../../support/process/programs.ts';
import { runAsync, runProgram } from '../../support/process/run.ts';

/** The server of leg 1 for the rows of `CASES` that have a remote leg. */
let server: ServerProcess;
const getOptions = async (): Promise<DeviceOptions> => (await status()).options;
const getResync = async (): Promise<ResyncReport> =>
  JSON.parse(await ok('--json resync data')) as ResyncReport;

/**
 * Writes while the server of leg 1 is stopped, and returns why the mirror ejected that leg. After a
 * restart, the first operation that stalls is a read of the leg's checksums.
 */
async function writeToStalledLeg(): Promise<unknown> {
  server.signal('SIGSTOP');
  await expectIo('data', 'write -P 2 0 64k');
  const { legs } = await status();
  server.signal('SIGCONT');
  // The daemon may re-add the leg first, and then refuses the command.
  await waitUntil(async () => {
    await dmio('leg re-add data 1');
    return (await status()).legs[1]?.state !== 'failed';
  });
  await waitForSync();
  return legs[1]?.cause;
}

/**
 * Corrupts a block of a.img, and reads the correct data until `condition` holds. One read is not
 * always enough, because on a busy machine the mirror may avoid a.img as slow for a while.
 */
async function readCorruptBlockUntil(condition: () => Promise<boolean>): Promise<void> {
  await write(1, 0, 1);
  overwrite('a.img', 4096, 'corrupt');
  await waitUntil(async () => {
    await expectIo('data', 'read -P 1 4k 4k');
    return condition();
  });
}

/** Returns the flags with which this process has opened `file`. */
function listOpenFlags(file: string): readonly number[] {
  return readdirSync('/proc/self/fd').flatMap((fd) => {
    try {
      if (readlinkSync(`/proc/self/fd/${fd}`) !== path(file)) return [];
    } catch {
      return []; // The descriptor was closed after it was listed.
    }
    const [, octal = ''] =
      /flags:\s+(\d+)/.exec(readFileSync(`/proc/self/fdinfo/${fd}`, 'utf8')) ?? [];
    return [Number.parseInt(octal, 8)];
  });
}

interface OptionCase<K extends OptionKey> {
  readonly args: string;
  /** The value in the status. */
  readonly value: DeviceOptions[K];
  /** Makes leg 1 an export of `server`, with these URI parameters, instead of the file b.img. */
  readonly remote?: string;
  /** Further arguments of `dmio create`. */
  readonly createArgs?: string;
  /** Fails if the mirror behaves as it does by default. Leaves the mirror in sync. */
  readonly expectEffect: () => Promise<void> | void;
}

/** The type makes a new option a compile error until it has a row here. */
const CASES: { readonly [K in OptionKey]: OptionCase<K> } = {
  readPolicy: {
    args: '--read-policy prefer=1',
    value: 'prefer=1',
    expectEffect: async () => {
      const countReadsOfLeg1 = async (): Promise<number> => {
        const { devices } = JSON.parse(await ok('--json stats data')) as StatsReport;
        return devices[0]?.legs[1]?.io.read.requests ?? 0;
      };
      const before = await countReadsOfLeg1();
      await expectIo('data', ...Array.from({ length: 8 }, () => 'read -P 0 0 4k'));
      expect((await countReadsOfLeg1()) - before).toBeGreaterThan(0);
    },
  },
  cache: {
    args: '--cache none',
    value: ['none'],
    expectEffect: async () => {
      expect(listOpenFlags('a.img').some((flags) => flags & constants.O_DIRECT)).toBe(true);
      // That is not enough, because a cached leg also has such a descriptor.
      await write(1, 0, 2);
      expect(Number(runProgram('fincore', '-bno', 'RES', path('a.img')))).toBeLessThan(MIB);
    },
  },
  legTimeout: {
    args: '--leg-timeout 0.5 --leg-timeout a.img=60',
    value: ['0.5', expect.stringMatching(/^\/.*\/a.img=60$/) as string],
    remote: '',
    expectEffect: async () => {
      expect(await writeToStalledLeg()).toEqual({ code: 'timeout', timeoutMs: 500 });
    },
  },
  slowLeg: {
    args: '--slow-leg report',
    value: 'report',
    expectEffect: async () => {
      await expectRefused(2, 'use --leg-timeout', 'set data --slow-leg eject=4/1');
    },
  },
  maxReadErrors: {
    args: '--max-read-errors 0 --verify-reads',
    value: 0,
    expectEffect: async () => {
      const countEjections = async (): Promise<number> =>
        (await ok('events data')).split('too many read errors').length;
      const before = await countEjections();
      await readCorruptBlockUntil(async () => (await countEjections()) > before);
      await waitForSync();
    },
  },
  resyncMinRate: {
    args: '--resync-min-rate 9M',
    value: 9 * MIB,
    // The report shows the limits of the mirror's throttle, not the stored option.
    expectEffect: async () => expect((await getResync()).minBytesPerSecond).toBe(9 * MIB),
  },
  resyncMaxRate: {
    args: '--resync-max-rate 8M',
    value: 8 * MIB,
    expectEffect: async () => {
      expect((await getResync()).maxBytesPerSecond).toBe(8 * MIB);
      await write(1, 0, 4);
      // Without the limit, the scrub takes a few milliseconds.
      const startMs = performance.now();
      await ok('scrub data --dry-run');
      expect(performance.now() - startMs).toBeGreaterThan(200);
    },
  },
  maxDirty: {
    args: '--max-dirty 8K',
    value: 8192,
    createArgs: '--region-size 4K',
    expectEffect: async () => {
      // Without the limit, these misses would enlarge the areas to at least four regions.
      await expectIo('data', ...Array.from({ length: 64 }, (_, i) => `write -P 1 ${i * 64}k 4k`));
      const { bitmap } = await status();
      expect(bitmap?.areaBytes).toBe(4096);
      expect(bitmap?.dirtyBytes).toBeLessThanOrEqual(64 * 4096);
      expect(bitmap?.misses).toBeGreaterThan(0);
    },
  },
  preallocate: {
    args: '--preallocate',
    value: true,
    expectEffect: () => expect(statSync(path('a.img')).blocks * 512).toBeGreaterThan(4 * MIB),
  },
  checksums: {
    args: '--checksums off',
    value: 'off',
    expectEffect: async () => {
      await write(1, 0, 1);
      overwrite('a.img', 4096, 'corrupt');
      // Without checksums, a scrub cannot tell which of two legs is correct.
      expect((await dmio('scrub data --repair')).code).toBe(13);
      await write(1, 0, 1);
    },
  },
  verifyReads: {
    args: '--no-verify-reads',
    value: false,
    expectEffect: async () => {
      await write(1, 0, 1);
      for (const leg of ['a.img', 'b.img']) overwrite(leg, 4096, 'corrupt');
      expect(await runIo('data', 'read -P 1 0 4k', 'read -P 99 4096 1')).toEqual([]);
      await write(1, 0, 1);
    },
  },
  onPeerLoss: {
    args: '--on-peer-loss wait-for-fence',
    value: 'wait-for-fence',
    // The short timeout limits the wait for the server that is killed.
    remote: '&timeout=1',
    expectEffect: async () => {
      await server.kill();
      const written = write(1, 0, 1);
      await waitUntil(async () => (await status()).waitsFor.length > 0);
      await server.start();
      await written;
      await waitForSync();
    },
  },
  exclusive: {
    args: '--no-exclusive',
    value: false,
    expectEffect: async () => {
      const first = await RawClient.open({ kind: 'unix', path: path('nbd.sock') }, 'data');
      const uri = `nbd+unix:///data?socket=${path('nbd.sock')}`;
      expect((await runAsync('.', 'nbdinfo', '--can', 'write', uri)).code).toBe(0);
      first.socket.destroy();
      await waitUntil(async () => (await status()).connections === 0);
    },
  },
};

describeOnEachEngine((engine) => {
  beforeEach(() => {
    server = createNbdkit(path('.'), 'far', 'file', path('b.img'));
  });
  afterEach(async () => {
    // Stop the daemon first, or its final flush would wait for the timeout of the remote leg.
    server.signal('SIGCONT');
    await stop();
    await server.kill();
  });

  it.each(OPTION_LIST)('$name takes effect and persists', async (option) => {
    const { args, value, remote, createArgs = '', expectEffect } = CASES[option.key];
    const expectOption = async (): Promise<void> => {
      await waitForSync();
      expect((await getOptions())[option.key]).toEqual(value);
      await expectEffect();
    };
    createSparseFile('b.img', 5 * MIB);
    if (remote !== undefined) await server.start();
    await start(`engine = "${engine}"\nre-add-delay = 0.1\n`);
    const secondLeg =
      remote === undefined ? 'b.img' : `nbd+unix:///?socket=${path('far.sock')}${remote}`;
    const isFixed = option.change === 'never';
    await ok(
      `create data --size 4M ${createArgs} ${isFixed ? args : ''} --mirror a.img`,
      secondLeg,
    );
    if (isFixed)
      await expectRefused(1, 'cannot be changed while data is running', `set data ${args}`);
    else await ok(`set data ${args}`);
    await expectOption();
    await restart();
    await expectOption();

    if (option.superblockByte === undefined) {
      // The command that `remove` prints repeats the other options.
      const [, line = ''] = /run: dmio (.*)/.exec(await ok('remove data')) ?? [];
      await ok(line);
      expect((await getOptions())[option.key]).toEqual(value);
      return;
    }
    await ok('remove data');
    await ok('assemble a.img', secondLeg);
    await expectOption();
    await kill();
    rmSync('state', { recursive: true });
    await start();
    await ok('assemble a.img', secondLeg);
    await expectOption();
  });
});

describe('the precedence of options', () => {
  it('puts the superblock above the record, and the command line above both', async () => {
    await startMirror('--verify-reads', '--read-policy', 'prefer=1');
    await stop();
    cpSync('state', 'first-host', { recursive: true });
    rmSync('state', { recursive: true });
    await start();
    await ok('assemble a.img b.img --no-verify-reads --on-peer-loss wait-for-fence');
    await stop();
    rmSync('state', { recursive: true });
    cpSync('first-host', 'state', { recursive: true });
    await start();
    expect(await getOptions()).toMatchObject({
      verifyReads: false,
      onPeerLoss: 'wait-for-fence',
      checksums: 'on',
      readPolicy: 'prefer=1',
    });
  });
});

describe('dmio set', () => {
  it('keeps the other timeouts in the hint of dmio remove if one names a failed leg', async () => {
    await startMirror();
    await ok('set data --leg-timeout 5 --leg-timeout b.img=7');
    await ok('leg fail data b.img');
    expect(await ok('remove data')).toContain(`dmio assemble ${path('a.img')} --leg-timeout 5\n`);
  });

  it('changes nothing if an option is invalid or cannot be recorded', async () => {
    await startMirror();
    const before = await getOptions();
    await expectRefused(2, 'specify at least one option', 'set data');
    await expectRefused(2, 'leg-timeout "x": expected SECONDS', 'set data --leg-timeout x');
    await expectRefused(2, 'must not be below the minimum', 'set data --resync-max-rate 1M');
    await expectRefused(1, 'must be one of 0, 1', 'set data --verify-reads --read-policy prefer=2');
    await expectRefused(1, 'requires checksums', 'set data --verify-reads --checksums off');
    await expectRefused(4, 'nope', 'set nope --verify-reads');
    const blocker = await blockRecordWrites('data');
    await expectRefused(1, 'cannot write the device record', 'set data --no-verify-reads');
    rmSync(blocker, { recursive: true });
    await ok('suspend data');
    await expectRefused(5, 'it is suspended', 'set data --no-verify-reads --leg-timeout 5');
    expect(await getOptions()).toEqual(before);
    await restart();
    expect(await getOptions()).toEqual(before);
  });

  it('changes a mirror, and refuses what the device cannot do', async () => {
    await startMirror();
    await ok('set data --read-policy prefer=1 --checksums off');
    await createLinear('plain');
    await expectRefused(1, 'only valid for a mirror', 'set plain --leg-timeout 5');
    await restart();
    expect(await getOptions()).toMatchObject({ readPolicy: 'prefer=1', checksums: 'off' });
  });

  it('keeps the options when the device is resized', async () => {
    await start();
    await create();
    await ok('resync data --max-rate 64M');
    await ok('set data --no-verify-reads');
    await ok('resize data');
    expect((await getResync()).maxBytesPerSecond).toBe(64 * MIB);
    expect(await getOptions()).toMatchObject({ verifyReads: false });
  });
});

describe('dmio assemble', () => {
  beforeEach(async () => {
    await startMirror('--verify-reads');
    await write(7, 0, 1);
  });

  it('replaces the write-mostly legs', async () => {
    await ok('leg fail data b.img');
    await ok('remove data');
    const assemble = 'assemble a.img b.img';
    await expectRefused(2, 'not a leg of the mirror', `${assemble} --write-mostly c.img`);
    await ok(`${assemble} --write-mostly a.img`);
    await restart();
    expect((await status()).legs.map(({ writeMostly }) => writeMostly)).toEqual([true, false]);
  });

  it('does not write to the legs with --read-only, also after a restart', async () => {
    await ok('remove data');
    const before = readFileSync('a.img');
    await ok('assemble a.img --read-only --degraded');
    await restart();
    await expectPattern(7, 0, 1);
    expect(await runIo('data', 'write -P 1 0 4k')).toEqual(['write -P 1 0 4k: 1']);
    expect(await getOptions()).toMatchObject({ verifyReads: true });
    await ok('remove data');
    expect(readFileSync('a.img').equals(before)).toBe(true);
  });
});

it('lists in the help of dmio set exactly the options that can change at run time', async () => {
  const { stdout } = await dmio('set --help');
  const listed = OPTION_LIST.filter(({ name }) =>
    new RegExp(`^  --(no-)?${name} `, 'm').test(stdout),
  );
  expect(listed).toEqual(VISIBLE_OPTIONS.filter(({ change }) => change !== 'never'));
});

it.each(['', '--force', '--assume-clean'])(
  'does not revive replaced legs with dmio serve --create %s',
  async (options) => {
    const command = `--mirror a.img b.img --create --size 4M ${options}`.trim();
    await serve(command);
    for (const leg of ['a.img', 'b.img']) {
      await waitForSync();
      await ok(`leg replace data ${leg} new-${leg} --create`);
      await waitUntil(async () => (await status()).legs.length === 2);
    }
    await write(7, 0, 1);
    await stop();
    await expectError(
      { code: 'would-lose-data', refusal: { code: 'removed-leg', leg: path('a.img') } },
      `serve --socket nbd.sock ${command}`,
    );
    await serve('--mirror new-a.img new-b.img');
    await expectPattern(7, 0, 1);
    await ok('create reused --mirror a.img b.img --force');
  },
);
