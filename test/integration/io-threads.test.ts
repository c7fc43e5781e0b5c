// Tests a daemon whose I/O threads crash or hang. Only the uring engine has such threads.
import { spawn } from 'node:child_process';
import { once } from 'node:events';
import { existsSync, readdirSync, readFileSync } from 'node:fs';
import { join } from 'node:path';

import { call } from '../../cli/client/connection.ts';
import type { DeviceStatus } from '../../core/control/status.ts';
import { COMMAND } from '../../core/nbd/proto.ts';
import { needs } from '../support/capabilities.ts';
import { encodeRequest } from '../support/nbd/messages.ts';
import { RawClient } from '../support/nbd/raw-client.ts';
import { DAEMON_ARGS, isReady, startWithWrapper } from '../support/process/programs.ts';
import { Sandbox } from '../support/process/sandbox.ts';
import { pauseProcess, type TestProcess } from '../support/process/test-process.ts';
import { ROOT } from '../support/root.ts';
import { pollUntil } from '../support/util/poll.ts';

needs('io_uring');

const SIZE_BYTES = 4 * 2 ** 20;
const sandbox = new Sandbox();
const control = (): string => sandbox.path('control.sock');
const helpers: { kill(): unknown }[] = [];

afterEach(() => {
  for (const helper of helpers.splice(0)) helper.kill();
});

/** Starts a daemon with the variables `env`, whose I/O threads `crashThreads` can crash. */
async function start(...env: readonly string[]): Promise<TestProcess> {
  const hook = ['--import', join(ROOT, 'dist/test/support/process/break-threads.js')];
  const args = [...hook, ...DAEMON_ARGS, '--engine', 'uring'];
  const daemon = startWithWrapper(['env', ...env], sandbox.dir, ...args);
  return daemon.waitUntil(() => isReady(daemon));
}

async function createMirror(name: string, secondLeg = sandbox.path(`${name}.b`)): Promise<void> {
  const mirror = [sandbox.path(`${name}.a`), secondLeg];
  await call(control(), 'create', { name, mirror, sizeBytes: SIZE_BYTES });
  await call(control(), 'wait', { name });
}

const listDevices = async (): Promise<readonly DeviceStatus[]> =>
  (await call(control(), 'status', {})).devices;

/** Crashes all I/O threads, and returns the status of the devices directly afterward. */
async function crashThreads(daemon: TestProcess): Promise<readonly DeviceStatus[]> {
  const from = daemon.stderr.length;
  daemon.signal('SIGUSR2');
  await daemon.waitUntil(() => daemon.stderr.includes('broke the I/O threads', from));
  return listDevices();
}

/** Opens a connection, and writes `data` if it is given. Returns the first block of the device. */
async function accessFirstBlock(name: string, data?: Buffer): Promise<Buffer> {
  const client = await RawClient.open({ kind: 'unix', path: sandbox.path('nbd.sock') }, name);
  if (data !== undefined) {
    client.send(encodeRequest({ type: COMMAND.WRITE, length: 4096 }, data));
    expect((await client.readReply()).error).toBe(0);
  }
  client.send(encodeRequest({ type: COMMAND.READ, length: 4096 }));
  expect((await client.readReply()).error).toBe(0);
  return client.read(4096).finally(() => client.socket.destroy());
}

it('restarts plain, stacked and remote mirrors after a crash, with their data', async () => {
  const socket = sandbox.path('remote.sock');
  helpers.push(spawn('nbdkit', ['-f', '-U', socket, 'memory', '8M']));
  await pollUntil(() => existsSync(socket));
  const daemon = await start();
  await createMirror('plain');
  await createMirror('remote', `nbd+unix:///?socket=${socket}`);
  const mirror = [sandbox.path('lower.a'), sandbox.path('lower.b')];
  await call(control(), 'create', { name: 'lower', mirror, sizeBytes: 2 * SIZE_BYTES });
  await createMirror('upper', sandbox.exportUri('lower'));
  const names = ['plain', 'remote', 'upper'];
  for (const name of names) await accessFirstBlock(name, Buffer.alloc(4096, name));

  expect(await crashThreads(daemon)).toHaveLength(4);
  for (const name of names) expect(await accessFirstBlock(name)).toEqual(Buffer.alloc(4096, name));
  await pollUntil(async () => (await listDevices()).every(({ state }) => state === 'in-sync'));
  const { events } = await call(control(), 'events', { name: 'plain' });
  expect(events).toMatchObject(
    expect.arrayContaining([
      expect.objectContaining({ kind: 'device-failed' }),
      expect.objectContaining({ kind: 'device-created', details: { how: 'restarted' } }),
    ]) as object,
  );
  expect(await daemon.stop()).toBe(0);
});

it('leaves a device failed after its fourth crash, until it is resumed', async () => {
  const daemon = await start();
  await createMirror('data');
  const data = Buffer.alloc(4096, 7);
  for (let crash = 1; crash <= 4; crash += 1) {
    expect(await accessFirstBlock('data', data)).toEqual(data);
    await crashThreads(daemon);
  }
  expect(await listDevices()).toMatchObject([
    { state: 'failed', cause: { code: 'data-plane-died' } },
  ]);
  // The legs are closed in the background.
  await pollUntil(() =>
    call(control(), 'resume', { name: 'data' }).then(
      () => true,
      () => false,
    ),
  );
  expect(await accessFirstBlock('data')).toEqual(data);
});

it('fails a call to a daemon that does not answer', async () => {
  pauseProcess((await start()).pid);
  await expect(call(control(), 'status', {}, 50)).rejects.toMatchObject({ code: 'unreachable' });
});

/** Stops one thread with ptrace(2) until the program is killed. */
const STOP_THREAD = `
import ctypes, os, sys, signal
tid, ptrace = int(sys.argv[1]), ctypes.CDLL(None).ptrace
assert ptrace(0x4206, tid, None, None) == 0 and ptrace(0x4207, tid, None, None) == 0
os.waitpid(tid, 0x40000000)
print('stopped', flush=True)
signal.pause()`;
/** Prints each datagram that arrives at a Unix socket. */
const RECEIVE = `
import socket, sys
s = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM); s.bind(sys.argv[1])
while True: print(s.recv(4096).decode(), flush=True)`;

/**
 * Returns the ID of a thread that sleeps in io_uring_enter(2), or undefined. The kernel's own io_uring
 * workers show that system call too, but their stack pointer and program counter are zero.
 */
function findIoThread(pid: number): string | undefined {
  const isInRing = (tid: string): boolean => {
    const line = existsSync(`/proc/${tid}`) ? readFileSync(`/proc/${tid}/syscall`, 'ascii') : '';
    return line.startsWith('426 ') && !line.endsWith(' 0x0 0x0\n');
  };
  return readdirSync(`/proc/${pid}/task`).find(isInRing);
}

describe('an I/O thread that hangs', () => {
  needs('ptrace');

  it('stops the watchdog pings, while the status and the statistics still answer', async () => {
    const socket = sandbox.path('notify.sock');
    const receiver = spawn('python3', ['-c', RECEIVE, socket]);
    helpers.push(receiver);
    let received = '';
    receiver.stdout.on('data', (data: Buffer) => (received += data.toString()));
    await pollUntil(() => existsSync(socket));
    const daemon = await start(`NOTIFY_SOCKET=${socket}`, 'WATCHDOG_USEC=400000');
    await createMirror('one');
    await createMirror('two');
    let tid: string | undefined;
    await pollUntil(() => (tid = findIoThread(daemon.pid)) !== undefined);
    const tracer = spawn('python3', ['-c', STOP_THREAD, tid ?? '']);
    helpers.push(tracer);
    await once(tracer.stdout, 'data');
    received = '';

    const causes = (await listDevices()).map(({ cause }) => cause?.code ?? 'none');
    expect(causes.sort()).toEqual(['none', 'not-responding']);
    expect((await call(control(), 'stats', {})).devices).toHaveLength(1);
    // The status has taken as long as 50 intervals between pings. Only pings that were already on
    // their way may have arrived.
    expect(received.split('WATCHDOG=1').length).toBeLessThan(10);
    received = '';

    tracer.kill();
    await pollUntil(() => received.includes('WATCHDOG=1'));
    await pollUntil(async () => (await listDevices()).every(({ cause }) => cause === null));
  });
});
