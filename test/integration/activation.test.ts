// Tests systemd-style socket activation (sd_listen_fds(3)) of the dmiod daemon, with Unix and TCP
// sockets, both named and unnamed. A Python launcher takes the place of systemd: it binds the
// sockets, sets the LISTEN_* variables and executes the daemon.
import { writeFileSync } from 'node:fs';

import { isReady, startWithWrapper, TEST_ENGINE } from '../support/process/programs.ts';
import { Sandbox } from '../support/process/sandbox.ts';
import { createSparseFile } from '../support/process/nbd-servers.ts';
import { runAsync } from '../support/process/run.ts';
import { DMIOD, type TestProcess } from '../support/process/test-process.ts';

const sandbox = new Sandbox();
/**
 * The Python launcher. Its arguments are the `names` and `kinds` of `activate`, followed by the
 * daemon's command line. The Unix socket at position N is named "by N.sock".
 */
const LAUNCHER = `
import os, socket, sys
names, kinds, command = sys.argv[1], sys.argv[2].split(','), sys.argv[3:]
fds = []
for i, kind in enumerate(kinds):
    if kind == 'file':
        fds.append(os.open('plain', os.O_CREAT | os.O_RDWR))
        continue
    s = socket.socket(socket.AF_UNIX if kind == 'unix' else socket.AF_INET, socket.SOCK_STREAM)
    s.bind(os.path.abspath('by %d.sock' % i) if kind == 'unix' else ('0.0.0.0' if kind == 'public' else '127.0.0.1', 0))
    s.listen(16)
    fds.append(s.detach())
# Move the descriptors to high numbers first, so that placing them from 3 upward overwrites none.
high = [os.dup2(fd, 50 + i) for i, fd in enumerate(fds)]
for i, fd in enumerate(high): os.dup2(fd, 3 + i, inheritable=True)
os.closerange(3 + len(high), 256)
os.environ['LISTEN_FDS'] = str(len(high))
os.environ['LISTEN_PID'] = str(os.getpid())
if names != '-': os.environ['LISTEN_FDNAMES'] = names
os.execvp(command[0], command)
`;

/**
 * Starts the daemon through the launcher, with one 1 MiB device named "disk". Returns the process
 * without waiting until it is ready.
 *
 * `names` is the value of LISTEN_FDNAMES, or "-" to leave it unset. `kinds` is a comma-separated
 * list of descriptors: "unix", "tcp" (loopback), "public" (TCP on all addresses) or "file" (not a
 * socket). `settings` is added to the config file.
 */
function activate(names: string, kinds: string, settings = ''): TestProcess {
  writeFileSync(sandbox.path('launch.py'), LAUNCHER);
  writeFileSync(sandbox.path('dmiod.toml'), settings);
  const args = ['--control', 'control.sock', '--state-dir', 'state', '--config', 'dmiod.toml'];
  const engine = ['--engine', TEST_ENGINE];
  const wrapper = ['python3', 'launch.py', names, kinds];
  return startWithWrapper(wrapper, sandbox.dir, DMIOD, ...args, ...engine);
}

/**
 * The line that the daemon logs for each listening socket. `socket` is the name from
 * LISTEN_FDNAMES.
 */
interface ListenerLogLine {
  readonly address: string;
  readonly socket?: string;
}

/** Returns the listeners that the daemon has logged so far. */
const parseListeners = (daemon: TestProcess): readonly ListenerLogLine[] =>
  daemon.stderr
    .split('\n')
    .filter((line) => line.includes('"msg":"listening"'))
    .map((line) => JSON.parse(line) as ListenerLogLine);

/** Returns the size of an export as nbdinfo prints it, or nbdinfo's error message. */
async function queryExportSize(uri: string): Promise<string> {
  const result = await runAsync(sandbox.dir, 'nbdinfo', '--size', uri);
  return result.code === 0 ? result.stdout.trim() : result.stderr;
}

describe('inherited sockets', () => {
  const OPEN = 'allow = ["anyone"]\n';

  beforeEach(() => createSparseFile(sandbox.path('disk.img'), 2 ** 20));

  it('are all served, both Unix and TCP, and logged with their names', async () => {
    const daemon = activate('local:far:second:more', 'unix,tcp,tcp,unix', OPEN);
    await daemon.waitUntil(() => isReady(daemon));
    sandbox.ok('create', 'disk', '--linear', 'disk.img');
    const listeners = parseListeners(daemon);
    expect(listeners.map(({ socket }) => socket)).toEqual(['local', 'far', 'second', 'more']);
    expect(listeners[0]?.address).toBe(sandbox.path('by 0.sock'));
    expect(listeners[3]?.address).toBe(sandbox.path('by 3.sock'));
    const uris = listeners.map(({ address }) =>
      address.startsWith('/')
        ? `nbd+unix:///disk?socket=${encodeURI(address)}`
        : `nbd://${address}/disk`,
    );
    for (const uri of uris) expect(await queryExportSize(uri)).toBe('1048576');
    // The URI in the status must point to a socket that is listening.
    expect(await queryExportSize(sandbox.getStatus('disk').uri ?? '')).toBe('1048576');
    expect(await daemon.stop()).toBe(0);
  });

  it('are used together with the `listen` addresses, which are not opened twice', async () => {
    const settings = `${OPEN}listen = ["unix:by 0.sock", "unix:own.sock", "tcp:127.0.0.1:0"]`;
    const daemon = activate('-', 'unix', settings);
    await daemon.waitUntil(() => isReady(daemon));
    sandbox.ok('create', 'disk', '--linear', 'disk.img');
    const addresses = parseListeners(daemon).map(({ address }) => address);
    expect(addresses).toEqual([
      sandbox.path('by 0.sock'),
      sandbox.path('own.sock'),
      expect.stringMatching(/^127\.0\.0\.1:\d+$/),
    ]);
    expect(await queryExportSize(`nbd://${addresses[2] ?? ''}/disk`)).toBe('1048576');
    expect(await daemon.stop()).toBe(0);
  });

  it('refuse TCP clients without a rule, and the log reports the settings that have no effect', async () => {
    const daemon = activate('-', 'tcp', '[device.dsik]\nallow = ["uid:0"]');
    await daemon.waitUntil(() => daemon.stderr.includes('refuses all clients'));
    sandbox.ok('create', 'disk', '--linear', 'disk.img');
    const uri = sandbox.getStatus('disk').uri ?? '';
    expect(await queryExportSize(uri)).toMatch(/policy/);
    expect(daemon.stderr).toContain('[device.dsik] has no effect');
    writeFileSync(sandbox.path('dmiod.toml'), `${OPEN}[device.disk]\n[device.later]`);
    daemon.signal('SIGHUP');
    await daemon.waitUntil(() => daemon.stderr.includes('[device.later] has no effect'));
    expect(daemon.stderr).not.toContain('[device.disk]');
    expect(await queryExportSize(uri)).toBe('1048576');
    expect(await daemon.stop()).toBe(0);
  });

  it.each([
    ['a regular file', 'unix,file', 'socket odd, file descriptor 4'],
    ['unencrypted TCP on a public address', 'unix,public', 'reachable from other hosts'],
  ])(
    'make the daemon exit with an explanation if one is unsuitable: %s',
    async (_, kinds, message) => {
      const daemon = activate('good:odd', kinds);
      expect(await daemon.exited).not.toBe(0);
      expect(daemon.stderr).toContain(message);
    },
  );
});
