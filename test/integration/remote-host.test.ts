// A leg on another host, whose cable is pulled or whose power is cut: no end of a connection reaches us.
import { spawn } from 'node:child_process';
import { writeFileSync } from 'node:fs';

import { Prng } from '../../core/base/prng.ts';
import type { StatsReport } from '../../core/control/status.ts';
import { farHost, type FarHost } from '../support/process/network-namespaces.ts';
import { Place } from '../support/process/sandbox.ts';
import { DAEMON_ARGS, isReady } from '../support/process/programs.ts';
import { blank } from '../support/process/nbd-servers.ts';
import { describeAsRoot } from '../support/process/root-only.ts';
import { ENVIRONMENT, run } from '../support/process/run.ts';
import { Running } from '../support/process/test-process.ts';
import { TagBook, TaggedWriter } from '../support/nbd/tagged-writer.ts';

const MIB = 2 ** 20;
/** The writer has the first. */
const SIZE_MIB = 32;
const PORT = 10809;
const place = new Place();
let host: FarHost;
let daemon: Running;
let server: Running | null = null;

/** On the far host; ready when it can be used from ours. */
async function serve(image: string): Promise<void> {
  const { address, inHome, inFar } = host;
  const nbdkit = ['nbdkit', '-f', '-p', String(PORT), '-i', address, 'file', image];
  const [command = '', ...args] = [...inFar, ...nbdkit];
  server = new Running(place.folder, [], [], spawn(command, args, { env: ENVIRONMENT }));
  const [ip, ...asked] = [...inHome, 'nbdinfo', '--size', `nbd://${address}:${PORT}`];
  await server.until(() => run(place.folder, ip, ...asked).code === 0);
}

/** Bytes, by clients and by copies. */
function readOfSource(): number {
  const { devices } = JSON.parse(place.ok('stats', 'data', '--json')) as StatsReport;
  return devices[0]?.legs[0]?.io.read.bytes ?? NaN;
}

describeAsRoot('a mirror across hosts', () => {
  beforeEach(async () => {
    host = farHost();
    writeFileSync(place.path('dmiod.toml'), 're-add-delay = 0.1\n');
    daemon = new Running(place.folder, [...DAEMON_ARGS, '--config', 'dmiod.toml'], host.inHome);
    await daemon.until(() => isReady(daemon));
  });

  afterEach(async () => {
    await daemon.stop('SIGKILL');
    await server?.stop('SIGKILL');
    host.close();
  });

  it.each([
    ['whose cable is pulled', false],
    ['whose power is cut', true],
  ])('goes on without one %s, and gives it what it has missed', async (_, isPower) => {
    const image = place.path('far.img');
    blank(image, (SIZE_MIB + 1) * MIB);
    await serve(image);
    // The time-out must not pass while the machine stalls.
    const leg = `nbd://${host.address}:${PORT}/?timeout=3`;
    place.ok('create', 'data', '--mirror', 'here.img', leg, '--size', `${SIZE_MIB}M`);
    const fill = ['-f', 'raw', '-c', `write -P 1 1M ${SIZE_MIB - 1}M`, place.uriOf('data')];
    expect(run(place.folder, 'qemu-io', ...fill).code).toBe(0);
    place.ok('wait', 'data', '--in-sync', '--timeout', '60');
    const readAtFirst = readOfSource();
    const book = new TagBook(MIB);
    const writer = await TaggedWriter.start(place.path('nbd.sock'), 'data', book, new Prng(1));

    host.pullCable();
    if (isPower) await server?.stop('SIGKILL');
    await daemon.until(() => place.statusOf('data').state === 'degraded');
    const { acknowledged } = writer;
    await daemon.until(() => writer.acknowledged > acknowledged + 100);
    host.plugIn();
    if (isPower) await serve(image);
    place.ok('wait', 'data', '--in-sync', '--timeout', '200');
    await writer.stop();
    expect(writer.errors).toEqual(new Map());
    // What is being written is copied more than once.
    expect(readOfSource() - readAtFirst).toBeLessThan((SIZE_MIB / 2) * MIB);

    expect(await daemon.stop()).toBe(0);
    expect(book.wrongIn(place.dataOf('far.img', MIB))).toEqual([]);
    expect(run(place.folder, 'cmp', '-n', String(SIZE_MIB * MIB), 'here.img', 'far.img').code).toBe(
      0,
    );
  });
});
