// The long scenarios of `dmio move`, which `npm run soak -- move` runs.
import { randomInt } from 'node:crypto';
import { lstatSync, rmSync, writeFileSync } from 'node:fs';
import { join } from 'node:path';
import { setTimeout as sleep } from 'node:timers/promises';

import { call } from '../../../cli/client/connection.ts';
import { ask, CHANGE_TIMEOUT } from '../../../daemon/devices/peers/messages.ts';
import { WriteOracle } from '../../support/nbd/tagged-writer.ts';
import { runProgram } from '../../support/process/run.ts';
import { HOST_OPTIONS, useMoveFixture } from '../../support/process/move-fixture.ts';
import {
  MoveHost,
  SHARED_MIRROR,
  startPair,
  waitForProgress,
  waitForServer,
} from '../../support/process/move-hosts.ts';
import { joinPeers } from '../../support/process/peers.ts';
import { QemuIo } from '../../support/process/qemu-io.ts';
import { ROOT } from '../../support/root.ts';

const MIB = 2 ** 20;
const FAIL_STEP_SOURCE = join(ROOT, 'test/support/process/fail-step.c');
const SIMULTANEOUS_ROUNDS = 100;
const TIMED_KILLS = 12;
const fixture = useMoveFixture();

/** Returns the message with which a move to `host` fails, or null if it succeeds. */
const tryMove = (host: MoveHost): Promise<string | null> =>
  call(host.control, 'move', { name: 'data' }).then(() => null, String);

it.each(['source', 'destination'])('survives a kill of the %s at every step', async (side) => {
  const library = join(fixture.dir, 'fail-step.so');
  runProgram('gcc', '-shared', '-fPIC', '-o', library, FAIL_STEP_SOURCE, '-ldl', '-lpthread');
  // The path of the step file is relative to each daemon's directory.
  const wrapper = ['env', `LD_PRELOAD=${library}`, 'FAIL_STEP_FILE=step'];
  const [a, b] = await startPair(fixture.dir, { engine: 'node', wrapper });
  joinPeers(fixture.dir);
  const [victim, survivor] = side === 'source' ? [a, b] : [b, a];
  const guest = await QemuIo.open(survivor.socket, 'data');
  const [stepFile, hitFile] = [join(victim.dir, 'step'), join(victim.dir, 'step.hit')];
  const servers = new Set<MoveHost>();
  for (let step = 1; ; step++) {
    const pattern = step % 256;
    expect(await guest.run(`write -P ${pattern} 0 4k`)).toContain('wrote 4096');
    writeFileSync(stepFile, `${step} 0 ${step}`);
    // If the source dies after the destination has claimed its leg, this takes about 10 s, because a
    // remote leg has until its timeout to reconnect. These steps cover the loss of a leg during the start.
    const failure = await tryMove(b);
    rmSync(stepFile);
    if (lstatSync(hitFile, { throwIfNoEntry: false }) === undefined) {
      expect(failure).toBeNull();
      break;
    }
    rmSync(hitFile);
    await victim.kill();
    await victim.start();
    // The source may still be granting the killed destination's request. It answers a peer only afterward.
    if (victim === b)
      await ask({ host: 'a', name: 'data' }, { action: 'identify' }, CHANGE_TIMEOUT);
    servers.add(await waitForServer([a, b]));
    expect(await guest.run(`read -P ${pattern} 0 4k`)).not.toContain('failed');
    expect({ step, failure: await tryMove(a) }).toEqual({ step, failure: null });
  }
  // The kills have happened on both sides of the grant.
  expect(servers.size).toBe(2);
  expect(await b.ok('scrub data')).toContain('no mismatches');
  await guest.close();
});

it('loses no write when the other daemon is killed at a random time during a move', async () => {
  const [a, b] = await startPair(fixture.dir, HOST_OPTIONS);
  const oracle = new WriteOracle(MIB);
  const writer = await b.startWriter(oracle);
  for (let round = 0; round < TIMED_KILLS; round++) {
    const moved = tryMove((await waitForServer([a, b])) === a ? b : a);
    await sleep(randomInt(400));
    await a.kill();
    await a.start();
    await moved;
    await waitForProgress(writer);
  }
  await writer.stop();
  await waitForServer([a, b]);
  expect(oracle.findViolations(await a.read())).toEqual([]);
});

it('has exactly one server after simultaneous moves to all hosts', async () => {
  const [a, b] = await startPair(fixture.dir, HOST_OPTIONS, SHARED_MIRROR);
  const c = await new MoveHost(join(fixture.dir, 'c'), HOST_OPTIONS).start();
  await c.ok('create data --forward a');
  const oracle = new WriteOracle(MIB, 1536);
  const writers = [await a.startWriter(oracle, 1), await c.startWriter(oracle, 2)];
  const servers = new Set<MoveHost>();
  for (let round = 0; round < SIMULTANEOUS_ROUNDS; round++) {
    const failures = await Promise.all([a, b, c].map(tryMove));
    expect(failures.filter((text) => text !== null && !/try again/i.test(text))).toEqual([]);
    servers.add(await waitForServer([a, b, c]));
    for (const writer of writers) await waitForProgress(writer);
  }
  expect(servers.size).toBeGreaterThan(1);
  for (const writer of writers) await writer.stop();
  expect(oracle.findViolations(await b.read())).toEqual([]);
});

it('moves a degraded mirror, and a resyncing one', async () => {
  const [a, b] = await startPair(fixture.dir, HOST_OPTIONS, SHARED_MIRROR);
  const oracle = new WriteOracle(MIB);
  const writer = await a.startWriter(oracle);
  const guest = await QemuIo.open(a.socket, 'data');
  await a.ok('leg fail data 1');
  expect(await guest.run('write -P 5 8M 48M')).toContain('wrote');
  await b.ok('move data');
  expect((await b.status()).state).toBe('degraded');
  await b.ok('resync data --min-rate 64KiB --max-rate 64KiB');
  await b.ok('leg re-add data 1');
  await a.ok('move data');
  expect((await a.status()).resync).not.toBeNull();
  await waitForProgress(writer);
  await a.ok('resync data --max-rate 1GiB');
  await a.ok('wait data --in-sync');
  await writer.stop();
  await a.ok('leg fail data 0');
  expect(oracle.findViolations(await b.read())).toEqual([]);
  expect(await guest.run('read -P 5 8M 48M')).not.toContain('failed');
  await guest.close();
});
