/*
 * Runs hostile TLS connections and moves of a volume under the allocator of AddressSanitizer, with
 * `npm run soak -- sanitizer`. Node.js is not instrumented, so the sanitizer sees invalid calls of free(3)
 * and of the string functions. It also overwrites freed memory, so that following a pointer in it crashes.
 */
import { existsSync, readFileSync, writeFileSync, appendFileSync } from 'node:fs';
import { join } from 'node:path';
import { setTimeout as sleep } from 'node:timers/promises';

import { call } from '../../../cli/client/connection.ts';
import { COMMAND } from '../../../core/nbd/proto.ts';
import { needs } from '../../support/capabilities.ts';
import { SEED } from '../../support/long-run.ts';
import { createSlowHandshake } from '../../support/nbd/hostile-tls.ts';
import { encodeRequest } from '../../support/nbd/messages.ts';
import {
  connectForger,
  CONTENT,
  FORGER_KEY,
  FORGER_KEY_FILE,
  HELLO_REQUEST,
  listenAsForger,
  repeat,
  requestTls,
  TICKET,
  type ForgedConnection,
  type RecordForger,
} from '../../support/nbd/record-forger.ts';
import { WriteOracle } from '../../support/nbd/tagged-writer.ts';
import { useMoveFixture } from '../../support/process/move-fixture.ts';
import { MoveHost, waitForProgress, waitForServer } from '../../support/process/move-hosts.ts';
import { getPeerAddress } from '../../support/process/peers.ts';
import { runProgram } from '../../support/process/run.ts';
import { TestProcess } from '../../support/process/test-process.ts';
import { ROOT } from '../../support/root.ts';
import { Prng } from '../../support/util/prng.ts';

needs('io_uring');

/** The duration for each engine. */
const DURATION_MS = Number(process.env['DMIOD_TEST_MINUTES'] ?? 2) * 60_000;
const CLIENT_PORT = 10809;
const PEER_PORT = 10810;
const fixture = useMoveFixture();

/** Returns the command that runs Node.js under the sanitizer. */
function getWrapper(): string[] {
  const library = runProgram('gcc', '-print-file-name=libasan.so').trim();
  if (!existsSync(library)) throw new Error("libasan.so is missing. Install gcc's libasan package");
  // Node.js does not free its memory at exit, and would replace the sanitizer's handler for SIGSEGV.
  const options = 'detect_leaks=0:max_free_fill_size=65536:free_fill_byte=170:handle_segv=2';
  return ['env', `LD_PRELOAD=${library}`, `ASAN_OPTIONS=${options}`];
}

it.each([
  ['a session that is freed twice', 'c.SSL_free(ssl); c.SSL_free(ssl)'],
  ['a BIO that is used after it was freed', 'c.BIO_free(bio); c.BIO_write(bio, Buffer.of(1), 1)'],
  ['a length beyond the end of a buffer', 'c.BIO_write(bio, Buffer.allocUnsafeSlow(999), 1000)'],
])('detects %s', async (_, fault) => {
  const script = `
    const c = (await import('${ROOT}/dist/daemon/host/data-path/openssl.js')).openssl();
    const ssl = c.SSL_new(c.SSL_CTX_new(c.TLS_method()));
    const bio = c.BIO_new(c.BIO_s_mem());
    console.error('before the fault');
    ${fault}`;
  const node = new TestProcess(fixture.dir, ['--input-type=module', '-e', script], getWrapper());
  await node.exited;
  expect(node.stderr).toMatch(/before the fault.*ERROR: AddressSanitizer/s);
});

const pick = <T>(prng: Prng, choices: readonly T[]): T => choices[prng.below(choices.length)] as T;
const makeNoise = (prng: Prng, maxBytes: number): Buffer =>
  Buffer.from(Array.from({ length: prng.below(maxBytes) }, () => prng.below(256)));

/** Returns records that the other side tolerates, or that end the connection. */
function forgeRecords(prng: Prng, forger: RecordForger): Buffer {
  const { ALERT, HANDSHAKE, DATA } = CONTENT;
  const count = 1 + prng.below(200);
  return pick(prng, [
    () => repeat(count, () => forger.updateKey(count % 2 === 0)),
    () =>
      forger.seal(
        HANDSHAKE,
        repeat(count, () => (count % 2 === 0 ? TICKET : HELLO_REQUEST)),
      ),
    () => forger.seal(HANDSHAKE, makeNoise(prng, 300)),
    () => repeat(count % 40, () => forger.seal(DATA, Buffer.alloc(0), count * 50)),
    () => forger.seal(ALERT, Buffer.of(1 + (count % 2), pick(prng, [0, 10, 90]))),
    () => forger.seal(DATA, Buffer.alloc(16300 + count)),
    () => forger.sealData(makeNoise(prng, 3000)).subarray(0, count),
    () => makeNoise(prng, 3000),
  ])();
}

/** Returns a request for the device "scratch", in records of a random size. */
function forgeRequest(prng: Prng, forger: RecordForger): Buffer {
  const length = 512 << prng.below(12);
  const request =
    prng.below(2) === 0
      ? encodeRequest({ type: COMMAND.READ, length })
      : encodeRequest({ type: COMMAND.WRITE, length }, Buffer.alloc(length));
  return forger.sealData(request, Math.max(length >> 9, 1 << prng.below(15)));
}

/** Breaks off a handshake on the port for clients or for peers. */
async function attackHandshake(prng: Prng, host: string): Promise<void> {
  const port = pick(prng, [CLIENT_PORT, PEER_PORT]);
  const bytes = await createSlowHandshake(prng.below(20_000));
  if (prng.below(2) === 0) bytes[prng.below(200)] = prng.below(256);
  const { socket } = await requestTls({ kind: 'tcp', host, port });
  socket.write(bytes.subarray(0, pick(prng, [bytes.length, prng.below(bytes.length)])));
  await sleep(prng.below(10));
  socket.resetAndDestroy();
}

/** Sends requests and hostile records with a valid key, and leaves at a random moment. */
async function attackSession(prng: Prng, host: string): Promise<void> {
  const version = pick(prng, ['TLSv1.3', 'TLSv1.3', 'TLSv1.2'] as const);
  const client = await connectForger({ kind: 'tcp', host, port: CLIENT_PORT }, version);
  const { socket, forger } = client;
  const forge = (): Buffer => (prng.below(4) === 0 ? forgeRecords : forgeRequest)(prng, forger);
  // The records can reach the control thread, the handoff of the socket, or the I/O thread.
  if (prng.below(8) === 0) socket.write(forgeRecords(prng, forger));
  const opened = client.open('scratch', prng.below(2) === 0 ? forge : undefined).catch(() => null);
  await Promise.race([opened, sleep(pick(prng, [0, 1, 200, 200]))]);
  for (let left = prng.below(8); left > 0; left -= 1) socket.write(forge());
  await sleep(prng.below(30));
  if (prng.below(2) === 0) socket.resetAndDestroy();
  else socket.destroy();
}

it.each(['uring', 'node'])(
  'has no memory fault under hostile connections and moves with the %s engine',
  async (engine) => {
    const prng = new Prng(SEED);
    const keys = join(fixture.dir, 'psk');
    writeFileSync(keys, FORGER_KEY_FILE, { mode: 0o600 });
    const options = { engine, wrapper: getWrapper(), clientPort: CLIENT_PORT };
    const [a, b] = [
      new MoveHost(join(fixture.dir, 'a'), options),
      new MoveHost(join(fixture.dir, 'b'), options),
    ];
    const hosts = [a, b];
    for (const host of hosts) {
      const { dir, control } = host;
      appendFileSync(join(dir, 'dmiod.toml'), `[tls]\nmode = "selective"\npsk-file = "${keys}"\n`);
      await host.start();
      expect(readFileSync(`/proc/${host.daemon?.pid}/maps`, 'utf8')).toContain('libasan');
      for (const name of ['scratch', 'far']) {
        writeFileSync(join(dir, name), Buffer.alloc(2 ** 21));
        await call(control, 'create', {
          name,
          linear: join(dir, name),
          options: { exclusive: false },
        });
      }
    }
    await a.ok(
      `create data --mirror ${a.leg} ${b.leg} --size 64M --on-peer-loss wait-for-fence --no-exclusive`,
    );
    await b.ok('create data --forward a');

    // Host a also has a remote leg with a hostile server.
    const links = new Set<ForgedConnection>();
    const path = join(fixture.dir, 'forger.sock');
    const server = await listenAsForger(path, b.socket, 'TLSv1.3', (link) => {
      links.add(link);
      link.socket.on('close', () => links.delete(link));
    });
    server.unref();
    const uri = `nbds+unix://${FORGER_KEY.identity}@/far?socket=${path}&tls-psk-file=${keys}`;
    await call(a.control, 'create', { name: 'near', linear: uri, options: { exclusive: false } });

    const oracle = new WriteOracle(2 ** 20, 1536);
    const writers = [await a.startWriter(oracle, 1), await b.startWriter(oracle, 2)];
    const counts = { handshakes: 0, sessions: 0, links: 0, moves: 0, reloads: 0 };
    const endMs = performance.now() + DURATION_MS;
    const keepRunning = async (kind: keyof typeof counts, step: () => Promise<unknown>) => {
      do await step().then(() => (counts[kind] += 1));
      while (performance.now() < endMs);
    };
    const pickAddress = (): string => getPeerAddress(pick(prng, hosts).name);
    const load = Promise.all([
      keepRunning('handshakes', () => attackHandshake(prng, pickAddress())),
      keepRunning('sessions', () => attackSession(prng, pickAddress())),
      keepRunning('sessions', () => attackSession(prng, pickAddress())),
      keepRunning('links', () => {
        for (const { socket, forger } of links) socket.write(forgeRecords(prng, forger));
        return sleep(200);
      }),
      keepRunning('reloads', () => {
        pick(prng, hosts).daemon?.signal('SIGHUP');
        return sleep(1000);
      }),
      keepRunning('moves', async () => {
        const destination = (await waitForServer(hosts)) === a ? b : a;
        await call(destination.control, 'move', { name: 'data' });
        for (const writer of writers) await waitForProgress(writer);
      }),
    ]);
    const died = hosts.map(async ({ daemon }) => `a daemon has ended: ${await daemon?.exited}`);
    const outcome = await Promise.race([load.then(() => 'finished', String), ...died]);
    const findReports = (): string[] =>
      hosts.flatMap(
        ({ daemon }) => daemon?.stderr.match(/ERROR: AddressSanitizer[^]{0,4000}/) ?? [],
      );
    expect({ outcome, reports: findReports() }).toEqual({ outcome: 'finished', reports: [] });
    console.log(`${engine} engine: ${JSON.stringify(counts)}`);

    for (const writer of writers) await writer.stop();
    expect(oracle.findViolations(await a.read())).toEqual([]);
    // A clean stop frees the remaining sessions. The final flush of the hostile leg may fail.
    await a.dmio('remove near --force');
    server.close();
    const codes = [await a.daemon?.stop(), await b.daemon?.stop()];
    const logs = hosts.flatMap(({ daemon }, i) =>
      codes[i] === 0 ? [] : [daemon?.stderr.slice(-4000)],
    );
    expect({ codes, logs, reports: findReports() }).toEqual({
      codes: [0, 0],
      logs: [],
      reports: [],
    });
  },
);
