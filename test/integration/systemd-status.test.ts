// Tests the sd_notify(3) messages and the log format of a real daemon in the environment that
// systemd provides: NOTIFY_SOCKET, and the journal as stderr.
import { spawn } from 'node:child_process';
import { join } from 'node:path';

import { DAEMON_ARGS, dmio, startWithWrapper } from '../support/process/programs.ts';
import { TestProcess } from '../support/process/test-process.ts';
import { createTempDir } from '../support/util/temp-dir.ts';

const dir = createTempDir();

/**
 * A script that binds the socket "notify", prints "listening", and then prints each notification.
 * It is written in Python because Node has no Unix datagram sockets.
 */
const LISTENER = `
import socket
s = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
s.bind('notify')
print('listening', flush=True)
while True: print(s.recv(4096).decode(), flush=True)`;

/**
 * A shell wrapper that sets the variables that systemd would set, and then executes its arguments.
 * JOURNAL_STREAM holds the device and inode of stderr, which tells the daemon that stderr is the
 * journal.
 */
const UNDER_SYSTEMD = `export NOTIFY_SOCKET="$PWD/notify" JOURNAL_STREAM=$(stat -L -c %d:%i /proc/$$/fd/2); exec "$@"`;

/** The process that runs `LISTENER` in place of systemd. Its stdout collects the notifications. */
const systemd = new TestProcess(dir, [], [], spawn('python3', ['-c', LISTENER], { cwd: dir }));
afterAll(() => systemd.stop());

/** Returns the text of the most recent STATUS= notification. */
function lastStatus(): string | undefined {
  return [...systemd.stdout.matchAll(/^STATUS=(.*)\n/gm)].at(-1)?.[1];
}

/**
 * Runs a `dmio` command, checks that it succeeds, and waits until the most recent STATUS=
 * notification equals `status`.
 */
async function expectStatusAfter(command: string, status: string): Promise<void> {
  expect(dmio(dir, ...command.split(' ')).code).toBe(0);
  await systemd.waitUntil(() => lastStatus() === status);
}

it('updates the service status when the health changes, and logs readable lines', async () => {
  await systemd.waitUntil(() => systemd.stdout !== '');
  const daemon = startWithWrapper(['sh', '-c', UNDER_SYSTEMD, 'sh'], dir, ...DAEMON_ARGS);
  await systemd.waitUntil(
    () => systemd.stdout.includes('READY=1') && lastStatus() === 'No devices',
  );
  const healthy = 'HEALTHY: 1 mirror in sync';
  const details = 'For details, run: dmio status';
  await expectStatusAfter('create data --mirror a.img b.img --size 1M', healthy);
  await expectStatusAfter(
    'leg fail data b.img',
    `data is DEGRADED: 1 of 2 legs in sync. ${details}`,
  );
  await expectStatusAfter('leg re-add data b.img', healthy);
  await expectStatusAfter('suspend data', `data is SUSPENDED. ${details}`);
  await expectStatusAfter('resume data', healthy);
  expect(await daemon.stop()).toBe(0);
  await systemd.waitUntil(() => systemd.stdout.includes('STOPPING=1'));
  expect(lastStatus()).toMatch(/^Stopping/);

  const lines = daemon.stderr.trimEnd().split('\n');
  // For the journal, each line is plain text instead of JSON, with a syslog priority such as <6>
  // (info).
  expect(lines).toContain(`<6>accepting commands (control: ${join(dir, 'control.sock')})`);
  expect(lines.filter((line) => !/^<[2-7]>[^{]/.test(line))).toEqual([]);
});
