// Tests `dmio suspend`, `resume`, `reload`, `clear` and `message`, which work like the dmsetup
// commands of the same names, including with client I/O in flight. `reload` loads an inactive
// table, `resume` activates it, and `clear` discards it. A leg is a file or device that a table
// maps to, such as one copy of a mirror.
//
// The core log tracks dirty regions in memory only, and stores no metadata on the legs. The device
// record is the JSON file in the daemon's state directory that lists a device's legs and options. A
// leg written as `dm:NAME` is another device of the same daemon. A `TaggedWriter` is a client that
// keeps writing, and its `WriteOracle` knows which contents each block may have. The dust target,
// like the kernel's dm-dust, fails reads of the blocks that a message has marked as bad.
//
// The fixture (test/support/daemon/in-process.ts) runs the daemon and the `dmio` CLI inside the
// test process, in a new directory for each test. I/O commands use the syntax of qemu-io. The first
// argument of `expectRefused` is the expected exit code: 1 (failed), 2 (invalid usage), 5 (busy or
// data would be lost).
import { readFileSync, renameSync, rmdirSync, writeFileSync } from 'node:fs';

import type { InfoReport } from '../../core/control/status.ts';
import { Prng } from '../../core/base/prng.ts';
import { WriteOracle, TaggedWriter } from '../support/nbd/tagged-writer.ts';
import {
  MIB,
  path,
  start,
  stop,
  kill,
  ok,
  expectRefused,
  waitForSync,
  status,
  waitUntil,
  expectIo,
  runIo,
  createSparseFile,
  blockRecordWrites,
  restart,
} from '../support/daemon/in-process.ts';
import { expectError } from '../support/daemon/command-error.ts';

const SECTORS = (8 * MIB) / 512;

/** Creates an 8 MiB sparse file for each character of `legs`. */
function createSparseLegs(legs: string): void {
  for (const leg of legs) createSparseFile(leg, 8 * MIB);
}

/** Returns the report of `dmio info` for a device: its state, its tables and its open count. */
async function getInfo(name: string) {
  const { devices } = JSON.parse(await ok('info', name, '--json')) as InfoReport;
  return devices[0];
}

/** Returns the table of an 8 MiB mirror of `legs`, with the core log and 64 KiB regions. */
const mirrorTable = (...legs: readonly string[]): string => {
  const legArgs = legs.map((leg) => `${path(leg)} 0`).join(' ');
  return `0 ${SECTORS} mirror core 1 128 ${legs.length} ${legArgs} 1 handle_errors`;
};
/** Returns the table of an 8 MiB linear device that maps the start of `leg`. */
const linearTable = (leg: string): string => `0 ${SECTORS} linear ${path(leg)} 0`;

/** Loads `table` and activates it. `extraArgs` are passed to `dmio reload` only. */
async function reloadAndResume(
  name: string,
  table: string,
  ...extraArgs: readonly string[]
): Promise<void> {
  await ok('reload', name, '--table', table, ...extraArgs);
  await ok('resume', name);
}

describe('suspend and resume', () => {
  it('block client I/O without errors, and show the state', async () => {
    createSparseLegs('ab');
    await start('engine = "auto"\n');
    await ok('create d --table', mirrorTable('a', 'b'), '--force');
    await expectIo('d', 'write -P 7 0 1M');
    await ok('suspend d');
    await ok('suspend d');
    expect((await status('d')).state).toBe('suspended');
    expect(await getInfo('d')).toMatchObject({ state: 'SUSPENDED', tables: ['live'] });
    let isDone = false;
    const before = readFileSync('a');
    const client = expectIo('d', 'write -P 8 1M 1M', 'read -P 7 0 1M').then(() => (isDone = true));
    await waitUntil(async () => (await getInfo('d'))?.openCount === 1, 'd');
    expect(readFileSync('a').equals(before)).toBe(true);
    expect(isDone).toBe(false);
    await ok('resume d');
    await client;
    expect(readFileSync('b')[MIB]).toBe(8);
    expect(await getInfo('d')).toMatchObject({ state: 'ACTIVE' });
  });

  it('complete waiting requests when the device is removed or the daemon stops', async () => {
    createSparseLegs('ab');
    await start();
    for (const name of ['d', 'e']) {
      await ok('create', name, '--table', linearTable(name === 'd' ? 'a' : 'b'));
      await ok('suspend', name, '--noflush');
    }
    const clients = [expectIo('d', 'write -P 9 0 1M'), expectIo('e', 'write -P 9 0 1M')];
    await waitUntil(
      async () => (await getInfo('d'))?.openCount === 1 && (await getInfo('e'))?.openCount === 1,
      'd',
    );
    await ok('remove d --force');
    await clients[0];
    await stop();
    await clients[1];
    expect({ a: readFileSync('a')[0], b: readFileSync('b')[0] }).toEqual({ a: 9, b: 9 });
  });
});

describe('reload', () => {
  it('converts between linear and mirror tables, and tracks which legs are in sync', async () => {
    createSparseLegs('abc');
    await start('engine = "auto"\n');
    await ok('create d --table', linearTable('a'));
    await expectIo('d', 'write -P 1 0 8M');

    // The file "a" has the data. It is the second leg of the new table, but must still be the
    // resync source.
    await ok('reload d --table', mirrorTable('b', 'a'));
    expect(await getInfo('d')).toMatchObject({ tables: ['live', 'inactive'] });
    expect(await ok('table d')).toBe(`${linearTable('a')}\n`);
    await ok('resume d');
    await waitForSync('d');
    expect(readFileSync('b').equals(readFileSync('a'))).toBe(true);

    // Leg b misses a write after it is failed, so no new table may serve its data, even as the
    // first leg.
    await ok('leg fail d b');
    await expectIo('d', 'write -P 2 0 4M');
    const staleError = /leg .*\/b of d is failed, .* clients would read stale data/;
    await expectRefused(5, staleError, 'reload d --table', linearTable('b'));
    await reloadAndResume('d', mirrorTable('b', 'c', 'a'));
    await expectIo('d', 'read -P 2 0 4M', 'read -P 1 4M 4M');
    await waitForSync('d');
    expect(readFileSync('b').equals(readFileSync('a'))).toBe(true);
    expect(readFileSync('c').equals(readFileSync('a'))).toBe(true);

    await reloadAndResume('d', linearTable('c'));
    await expectIo('d', 'write -P 3 0 1M');
    expect(await ok('deps d')).toBe(`1 dependencies  : (${path('c')})\n`);
    // The legs of the previous table have been released.
    await ok('create e --table', linearTable('a'));

    // The device record holds the table that was activated last.
    await kill();
    await start();
    expect(await ok('table d')).toBe(`${linearTable('c')}\n`);
    await expectIo('d', 'read -P 3 0 1M', 'read -P 2 1M 3M', 'read -P 1 4M 4M');
  });

  it('is discarded by clear and by a restart, refuses invalid tables, and can grow a device', async () => {
    createSparseLegs('ab');
    createSparseFile('small', MIB);
    await start();
    await ok('create d --table', `0 ${SECTORS / 2} linear ${path('a')} 0`);
    await ok('reload d --table', linearTable('b'));
    await ok('clear d');
    await ok('resume d');
    expect(await ok('deps d')).toContain(path('a'));
    await expectError({ code: 'no-leg' }, 'reload d --table', linearTable('none'));
    await expectRefused(
      1,
      'the target needs 16384 sectors',
      'reload d --table',
      linearTable('small'),
    );
    await expectError({ code: 'no-device' }, 'reload nope --table', '0 8 zero');
    await expectError({ code: 'no-device' }, 'resume nope');
    expect(await getInfo('d')).toMatchObject({ tables: ['live'] });

    await reloadAndResume('d', linearTable('a'));
    expect((await status('d')).sizeBytes).toBe(8 * MIB);
    await expectIo('d', 'write -P 5 7M 1M');
    await ok('reload d --table', linearTable('b'));
    await restart();
    expect(await ok('deps d')).toContain(path('a'));
  });

  it('shrinks a device only while no client or other device uses it', async () => {
    createSparseLegs('ab');
    await start();
    const halveSize = (line: string): string => line.replace(`${SECTORS}`, `${SECTORS / 2}`);
    const withDiskLog = (line: string): string =>
      line.replace('core 1 128', `disk 2 ${path('log')} 128`);
    writeFileSync('log', Buffer.alloc(4096));
    await ok('create d --table', withDiskLog(mirrorTable('a', 'b')));
    await expectIo('d', 'write -P 1 0 8M');
    await waitForSync('d');

    // A client connects between the reload and the resume. The resume is refused, and the old table
    // serves the client.
    await ok('reload d --table', halveSize(withDiskLog(mirrorTable('a', 'b'))));
    await ok('suspend d');
    const client = expectIo('d', 'read -P 1 7M 1M');
    await waitUntil(async () => (await getInfo('d'))?.openCount === 1, 'd');
    const message = `dmio: cannot shrink device d from ${8 * MIB} to ${4 * MIB} bytes while`;
    await expectRefused(5, `${message} clients are connected`, 'resume d');
    await expectRefused(5, /./, 'reload d --table', '0 8 zero');
    await ok('resume d');
    await client;

    await reloadAndResume('d', halveSize(withDiskLog(mirrorTable('a', 'b'))));
    expect((await status('d')).sizeBytes).toBe(4 * MIB);
    await waitForSync('d');
    await expectIo('d', 'write -P 2 3M 1M');
    await kill();
    await start();
    expect((await status('d')).sizeBytes).toBe(4 * MIB);
    await expectIo('d', 'read -P 1 0 3M', 'read -P 2 3M 1M');

    await reloadAndResume('d', withDiskLog(mirrorTable('a', 'b')));
    await expectIo('d', 'read -P 1 0 3M', 'read -P 2 3M 1M', 'read -P 1 4M 4M');
    await ok('create top --table', `0 ${SECTORS} linear dm:d 0`);
    await expectRefused(
      5,
      `${message} top uses it as a leg`,
      'reload d --table',
      halveSize(linearTable('a')),
    );
    await stop();
  });

  it('is refused at resume if one of its legs has since been removed, and leaves that leg untouched', async () => {
    createSparseLegs('abc');
    await start();
    await ok('create d --table', mirrorTable('a', 'b'));
    await waitForSync('d');
    await expectIo('d', 'write -P 1 0 8M');
    const backup = readFileSync('b');
    const message = `dmio: leg ${path('b')} of d was closed after the inactive table was loaded. Load the table again`;

    await ok('reload d --table', mirrorTable('a', 'b'));
    await ok('leg remove d b');
    await expectIo('d', 'write -P 2 0 8M');
    await expectRefused(5, message, 'resume d');
    await expectIo('d', 'read -P 2 0 8M', 'write -P 3 0 1M');
    await ok('suspend d');
    await expectRefused(5, message, 'resume d');
    expect((await status('d')).state).toBe('suspended');
    await ok('clear d');
    await ok('resume d');
    expect(await ok('deps d')).toBe(`1 dependencies  : (${path('a')})\n`);
    expect(readFileSync('b').equals(backup)).toBe(true);

    // Repeat with a table whose only leg is replaced after the reload.
    await ok('leg add d c');
    await waitForSync('d');
    await ok('reload d --table', linearTable('c'));
    await ok('leg replace d c b');
    await waitForSync('d');
    await waitUntil(async () => (await status('d')).legs.length === 2);
    await expectRefused(5, message.replace(path('b'), path('c')), 'resume d');
    await expectIo('d', 'read -P 3 0 1M', 'read -P 2 1M 7M');
    expect((await status('d')).state).toBe('in-sync');
  });

  it.each(['clear', 'resume'])(
    'reserves the legs of the inactive table until %s',
    async (command) => {
      createSparseLegs('ab');
      await start();
      await ok('create d --table', mirrorTable('a', 'b'));
      await waitForSync('d');
      await ok('leg fail d b');
      // Attempt `dmio leg re-add` while the file is absent. The failed attempt makes the running
      // device close the leg, so that only the table loaded next will reserve it.
      renameSync('b', 'away');
      await expectError({ code: 'no-leg' }, 'leg re-add d b');
      renameSync('away', 'b');
      await ok('reload d --table', mirrorTable('a', 'b'));
      const message = `dmio: leg ${path('b')} is in use by the inactive table of d. `;
      for (const force of [[], ['--force']])
        await expectRefused(5, message, 'leg re-add d b', ...force);
      await ok(command, 'd');
      if (command === 'clear') await ok('leg re-add d b');
      await waitForSync('d');
    },
  );

  it('can be retried without data loss after the device record could not be written', async () => {
    createSparseLegs('ab');
    await start();
    await ok('create d --table', linearTable('a'));
    await expectIo('d', 'write -P 1 0 8M');
    await ok('reload d --table', mirrorTable('b', 'a'));
    // Block the write of the device record with a directory, because file permissions would not
    // stop root.
    const blockingDir = await blockRecordWrites('d');
    const writeError = 'dmio: cannot write the device record of d: EISDIR';
    await expectRefused(1, writeError, 'resume d');
    await expectRefused(1, writeError, 'resume d');
    expect((await status('d')).state).toBe('suspended');
    rmdirSync(blockingDir);
    await ok('resume d');
    await expectIo('d', 'read -P 1 0 8M', 'write -P 2 0 1M');
    await kill();
    await start();
    await waitForSync('d');
    await expectIo('d', 'read -P 2 0 1M', 'read -P 1 1M 7M');
    await stop();
    expect(readFileSync('b').equals(readFileSync('a'))).toBe(true);
  });

  it('does not resync from an empty leg if the leg with the data failed after the reload', async () => {
    createSparseLegs('abc');
    await start();
    await ok('create d --table', mirrorTable('a', 'b'));
    await waitForSync('d');
    await expectIo('d', 'write -P 1 0 8M');
    await ok('reload d --table', mirrorTable('c', 'a'));
    await ok('leg fail d a');
    const [a, c] = [path('a'), path('c')];
    const message =
      `dmio: leg ${a} of d is failed, so with the new table clients would read ` +
      `the contents of ${c}. To load the table anyway, use --force`;
    await expectRefused(5, message, 'resume d');
    await expectIo('d', 'read -P 1 0 8M', 'write -P 2 0 1M');
    await expectRefused(5, message, 'reload d --table', mirrorTable('c', 'a'));
    expect(readFileSync(a)[0]).toBe(1);
  });

  it('does not drop the only leg that can read a block, even if all legs are recorded as in sync', async () => {
    createSparseLegs('ab');
    await start();
    await ok('create bad --table', `0 ${SECTORS} dust ${path('a')} 0 512`);
    const legs = `dm:bad 0 ${path('b')} 0`;
    await ok('create d --table', `0 ${SECTORS} mirror core 1 128 2 ${legs} 1 handle_errors`);
    await waitForSync('d');
    await expectIo('d', 'write -P 1 0 8M');
    await ok('resync d --pause');
    await ok('message bad addbadblock 9');
    await ok('message bad enable');
    // Read until the read policy picks the leg with the bad block.
    while ((await status('d')).legs[0]?.errors.read === 0) await expectIo('d', 'read -P 1 0 64k');
    await expectError({ code: 'would-lose-data' }, 'leg remove d b');

    const table = `0 ${SECTORS} linear dm:bad 0`;
    await ok('reload d --table', table);
    await expectRefused(
      5,
      `dmio: leg ${path('b')} has the only up-to-date copy of some data in mirror d, and the new table drops ` +
        'this leg. Wait until the other legs are in sync, or load the table with --force',
      'resume d',
    );
    await expectIo('d', 'read -P 1 0 8M');
    await ok('resync d');
    await waitForSync('d');
    await ok('resume d');
    expect(await ok('table d')).toBe(`${table}\n`);
    await expectIo('d', 'read -P 1 0 8M');
  });

  it('never causes client errors or wrong data under traffic', async () => {
    createSparseLegs('abc');
    await start('engine = "auto"\n');
    await ok('create d --table', linearTable('a'));
    const oracle = new WriteOracle(8 * MIB);
    const client = await TaggedWriter.start(path('nbd.sock'), 'd', oracle, new Prng(1));
    const tables = [
      mirrorTable('a', 'b'),
      linearTable('b'),
      mirrorTable('c', 'b', 'a'),
      linearTable('a'),
    ];
    for (let round = 0; round < 12; round += 1) {
      const table = tables[round % tables.length] ?? '';
      if (table.includes('linear')) await waitForSync('d');
      if (round % 3 === 0) await ok('suspend d', ...(round % 2 === 0 ? [] : ['--noflush']));
      await reloadAndResume('d', table, '--force');
    }
    await client.stop();
    expect(client.errors).toEqual(new Map());
    await stop();
    expect(oracle.findViolations(readFileSync('a'))).toEqual([]);
  });
});

describe('message', () => {
  it('reaches the target that maps the given sector', async () => {
    createSparseLegs('a');
    await start();
    const dust = `dust ${path('a')}`;
    await ok('create d --table', `0 8 zero\n8 64 ${dust} 0 512\n72 64 ${dust} 64 4096`);
    expect(await ok('message d 8 addbadblock 3')).toBe('');
    expect(await ok('message d 8 queryblock 3')).toBe(
      'dust_query_block: block 3 found in badblocklist\n',
    );
    expect(await ok('message d 80 countbadblocks')).toBe('countbadblocks: 0 badblock(s) found\n');
    expect(await ok('message d 8 enable')).toBe('');
    const badRead = 'read -P 0 5632 512';
    expect(await runIo('d', badRead)).toEqual([`${badRead}: 5`]);
    await expectIo('d', 'read -P 0 5120 512', 'write -P 1 5632 512', 'read -P 1 5632 512');
    expect(await ok('status d --dm')).toBe(
      `0 8 zero\n8 64 ${dust} fail_read_on_bad_block verbose\n72 64 ${dust} bypass verbose\n`,
    );
    await expectRefused(
      1,
      'dmio: device d: the zero target does not support messages',
      'message d hello',
    );
    await expectRefused(2, /./, 'message d 8 hello');
    await expectRefused(2, /./, 'message d 136 hello');
    await expectRefused(2, /./, 'message d 8');
  });
});
