// Tests that logging never blocks the daemon when the destination accepts no data, and that
// buffered lines are delivered once the destination recovers.
import { mkdirSync } from 'node:fs';
import { join } from 'node:path';

import { needs } from '../../support/capabilities.ts';
import { runSync } from '../../support/process/run.ts';
import { createTempDir } from '../../support/util/temp-dir.ts';

const dir = createTempDir();

/**
 * Runs a Python program, asserts that it succeeds with nothing on stderr, and returns its output.
 * Python is used because it can create pipes, terminals and datagram sockets. In the program,
 * `node(TEXT)` starts Node.js on the module TEXT, with `DAEMON/` replaced by the daemon's
 * directory. A program that hangs is killed after 90 seconds. The output is unbuffered, because
 * os._exit discards buffered output.
 */
function runPython(text: string): string {
  const modules = new URL('../../../daemon/', import.meta.url).href;
  const program = `
import os, pty, socket, subprocess, termios
def node(text, **how):
    words = [${JSON.stringify(process.execPath)}, '--input-type=module', '--eval', text.replace('DAEMON/', '${modules}')]
    return subprocess.Popen(words, stdout=subprocess.PIPE, **how)
${text}`;
  const { code, stdout, stderr } = runSync(dir, 'timeout', '90', 'python3', '-u', '-c', program);
  expect({ code, stderr }).toEqual({ code: 0, stderr: '' });
  return stdout;
}

/**
 * Returns the source of a module that logs `lines` lines to stderr, and then prints "running" to
 * stdout to show that logging did not block.
 */
const loggingScript = (lines: number): string => `
import { openLog } from 'DAEMON/host/log/log.js';
const log = openLog('info');
for (let line = 0; line < ${lines}; line += 1) log.info({ line }, 'a line');
process.stdout.write('running');`;

it.each([
  ['a pipe', 'reader, writer = os.pipe()'],
  ['a socket', 'a, b = socket.socketpair(); reader, writer = a.fileno(), b.fileno()'],
])(
  'does not block on %s that is full, delivers buffered lines later, and reports dropped ones',
  (_, setup) => {
    const output = runPython(`
${setup}
child = node('''${loggingScript(20_000)}
process.stdin.resume().on('end', () => log.info({}, 'last'));''', stdin=subprocess.PIPE, stderr=writer)
os.close(writer)
print(child.stdout.read(7).decode())
text = b''
while part := os.read(reader, 65536):
    text += part
    if b'log messages were dropped' in text: child.stdin.close()
lines = text.decode().splitlines()
print('"line":0,' in lines[0], [line[-30:] for line in lines if 'a line' not in line])
os._exit(0)`);
    expect(output).toMatch(/^running\nTrue /);
    expect(output).toContain('written fast enough"}');
    expect(output).toContain('"msg":"last"}');
  },
);

describe('a file on a full disk', () => {
  needs('mounts');

  const disk = join(dir, 'disk');
  afterEach(() => {
    runSync(dir, 'umount', disk);
  });

  it('receives every line once there is free space again', () => {
    mkdirSync(disk);
    expect(runSync(dir, 'mount', '-t', 'tmpfs', '-o', 'size=64k', 'none', disk).code).toBe(0);
    const output = runPython(`
disk = '${disk}'
log = open(disk + '/log', 'w')
child = node('''
import { openLog } from 'DAEMON/host/log/log.js';
import { rmSync, writeFileSync } from 'node:fs';
const log = openLog('info');
writeFileSync('DISK/other', new Uint8Array(60000));
for (let line = 0; line < 300; line += 1) log.info({ line }, 'a line');
setTimeout(() => {
  rmSync('DISK/other');
  log.info({}, 'last');
}, 200);'''.replace('DISK', disk), stderr=log)
child.wait()
lines = open(disk + '/log').read().splitlines()
print(len(lines), all(line.startswith('{"level":') and line.endswith('"}') for line in lines), lines[-1][-13:])`);
    expect(output).toBe('301 True "msg":"last"}\n');
  });
});

it('does not block on a stopped terminal', () => {
  const output = runPython(`
reader, writer = pty.openpty()
termios.tcflow(writer, termios.TCOOFF)
child = node('''${loggingScript(2000)} process.exit();''', stderr=writer)
print(child.stdout.read(7).decode(), child.wait())`);
  expect(output).toBe('running 0\n');
});

it('rejects a journal entry instead of blocking when the socket is full', () => {
  const output = runPython(`
path = '${dir}/journal'
journal = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
journal.bind(path)
child = node('''
import { openJournal } from 'DAEMON/host/log/journal.js';
const send = openJournal('PATH');
let taken = 0;
while (taken < 1e6 && send('MESSAGE=x')) taken += 1;
process.stdout.write(taken > 0 && taken < 1e6 ? 'full' : 'endless');'''.replace('PATH', path))
print(child.stdout.read().decode())`);
  expect(output).toBe('full\n');
});
