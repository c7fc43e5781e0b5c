// SIGTERM in the middle of traffic; and SIGKILL when a leg has just gone bad and no record finds room. Clients here
// know for each place what they were told is written: that is there afterwards. Other kills are test/stress's.
import { readFileSync, renameSync, rmSync, writeFileSync } from 'node:fs';
import { join } from 'node:path';
import { setTimeout as sleep } from 'node:timers/promises';

import { Prng } from '../../core/base/prng.ts';
import type { DeviceStatus } from '../../core/control/status.ts';
import { NBD_ERROR } from '../../core/nbd/proto.ts';
import { breakableLeg, smallFileSystem } from '../support/process/faulty-leg.ts';
import { startDaemon } from '../support/process/programs.ts';
import { describeAsRoot } from '../support/process/root-only.ts';
import { run } from '../support/process/run.ts';
import { TagBook, TaggedWriter } from '../support/nbd/tagged-writer.ts';
import { Place } from '../support/process/sandbox.ts';

const MEGABYTES = 16;
const prng = new Prng(Date.now() % 2 ** 32);
const place = new Place();
let book: TagBook;

beforeEach(() => {
  book = new TagBook(MEGABYTES * 2 ** 20);
});

const path = (name: string): string => place.path(name);

const ok = (...args: readonly string[]): string => place.ok(...args);

function create(legs: readonly string[], ...more: readonly string[]): void {
  const sizes = ['--size', `${MEGABYTES}M`, '--region-size', '64K'];
  ok('create', 'data', '--mirror', ...legs, ...sizes, ...more);
}

const status = (): DeviceStatus => place.statusOf('data');

function startWriter(): Promise<TaggedWriter> {
  return TaggedWriter.start(path('nbd.sock'), 'data', book, new Prng(prng.u32()));
}

async function atWork(writer: TaggedWriter): Promise<void> {
  while (writer.acknowledged < 15) await sleep(5);
}

/** What is read is what was acknowledged, and stays so. */
function expectAcknowledged(): void {
  rmSync(path('image'), { force: true });
  const ran = run(place.folder, 'nbdcopy', place.uriOf('data'), 'image');
  expect([ran.stderr, ran.code]).toEqual(['', 0]);
  const image = readFileSync(path('image'));
  expect(book.wrongIn(image)).toEqual([]);
  book.seenIn(image);
}

/** Each leg alone is the device. */
function expectEqualLegs(...legs: readonly string[]): void {
  const [first, ...others] = legs.map((leg) => place.dataOf(leg, MEGABYTES * 2 ** 20));
  expect(book.wrongIn(first ?? Buffer.alloc(0))).toEqual([]);
  for (const other of others) expect(other.equals(first ?? other)).toBe(true);
}

describe('SIGTERM in the middle of traffic', () => {
  it('ends well, with everything acknowledged on each leg', async () => {
    const daemon = await startDaemon(place.folder);
    create(['a.img', 'b.img']);
    ok('wait', 'data', '--in-sync');
    const writers = await Promise.all([startWriter(), startWriter(), startWriter()]);
    await Promise.all(writers.map(atWork));
    const told = ok('events', 'data');
    expect(await daemon.stop('SIGTERM')).toBe(0);
    for (const writer of writers) {
      await writer.stop();
      expect([...writer.errors.keys()].filter((e) => e !== NBD_ERROR.ESHUTDOWN)).toEqual([]);
    }
    expectEqualLegs(path('a.img'), path('b.img'));
    await startDaemon(place.folder);
    expect(status()).toMatchObject({ state: 'in-sync', resync: null });
    // It was stopped cleanly: nothing is compared.
    expect(ok('events', 'data')).toBe(told);
    expectAcknowledged();
  });
});

describeAsRoot('a state directory on a full disk', () => {
  /** With `spare`, but for the room that is kept for the next record. */
  function fill(small: string, spare = false): void {
    if (!spare) rmSync(join(small, 'state/spare'), { recursive: true });
    expect(() => writeFileSync(join(small, 'filler'), Buffer.alloc(2 ** 21))).toThrow('ENOSPC');
  }

  it('has room for the record that a leg is out: it is not believed alone after a kill', async () => {
    const small = smallFileSystem(place.folder, 1);
    const state = ['--state-dir', join(small, 'state')];
    const leg = await breakableLeg(place.folder, 'bad', 'pwrite', MEGABYTES);
    const daemon = await startDaemon(place.folder, ...state);
    create([leg.path, 'good.img'], '--assume-clean', '--log', 'core');
    fill(small, true);
    leg.break();
    const during = await startWriter();
    await atWork(during);
    await daemon.stop('SIGKILL');
    await during.stop();
    expect([...during.errors.keys()].filter((e) => e !== NBD_ERROR.ESHUTDOWN)).toEqual([]);
    leg.heal();
    renameSync(path('good.img'), path('good.away'));
    await startDaemon(place.folder, ...state);
    expect(status().state).toBe('failed');
  });

  it('acknowledges nothing that a leg has missed and no record says so', async () => {
    const small = smallFileSystem(place.folder, 1);
    const state = ['--state-dir', join(small, 'state')];
    const leg = await breakableLeg(place.folder, 'bad', 'pwrite', MEGABYTES);
    const legs = [leg.path, path('good.img')];
    let daemon = await startDaemon(place.folder, ...state);
    create(legs, '--assume-clean');
    const before = await startWriter();
    await atWork(before);
    await before.stop();
    expect(before.errors).toEqual(new Map());

    fill(small);
    leg.break();
    const during = await startWriter();
    await daemon.until(() => daemon.stderr.includes('cannot write the device record'));
    await daemon.stop('SIGKILL');
    await during.stop();
    leg.heal();
    rmSync(join(small, 'filler'));

    daemon = await startDaemon(place.folder, ...state);
    expectAcknowledged();
    ok('wait', 'data', '--in-sync', '--timeout', '60');
    expectAcknowledged();
    expect(await daemon.stop()).toBe(0);
    expectEqualLegs(...legs);
  });
});
