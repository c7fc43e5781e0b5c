// Tests the commands that draw on a terminal: `dmio top`, `status --watch` and `wait`. A Python
// script runs each command on a real pseudoterminal and waits for the expected output.
import { Sandbox } from '../support/process/sandbox.ts';
import { startDaemon } from '../support/process/programs.ts';
import { runSync } from '../support/process/run.ts';
import { DMIO } from '../support/process/test-process.ts';

const sandbox = new Sandbox();

/**
 * Runs `dmio COMMAND` on a terminal of 24 rows and 80 columns, driven by the Python code in
 * `script`. The script can call `until(text)` to wait for output, `press(keys)` to type, and
 * `size(rows, columns)` to resize the terminal. Fails the test if the script fails or the run takes
 * more than 90 seconds.
 *
 * Returns one line with the command's exit code (negative for a signal), followed by "True" if the
 * terminal settings were restored and "False" otherwise.
 */
function runOnPty(command: string, script: string): string {
  const program = `
import fcntl, os, pty, signal, struct, termios
words = ${JSON.stringify([process.execPath, DMIO, '--control', 'control.sock', ...command.split(' ')])}
master, slave = pty.openpty()
seen = ''
def size(rows, columns):
    fcntl.ioctl(master, termios.TIOCSWINSZ, struct.pack('HHHH', rows, columns, 0, 0))
def until(text):
    global seen
    while text not in seen: seen += os.read(master, 65536).decode(errors='replace')
    before, _, seen = seen.partition(text)
    return before
def press(keys): os.write(master, keys.encode())
size(24, 80)
before = termios.tcgetattr(slave)
child = os.fork()
if child == 0:
    os.setsid()
    fcntl.ioctl(slave, termios.TIOCSCTTY, 0)
    for fd in range(3): os.dup2(slave, fd)
    os.execve(words[0], words, {'TERM': 'xterm', 'LANG': 'C.UTF-8'})
${script}
_, status = os.waitpid(child, 0)
print(os.waitstatus_to_exitcode(status), termios.tcgetattr(slave) == before)
`;
  const { code, stdout, stderr } = runSync(sandbox.dir, 'timeout', '90', 'python3', '-c', program);
  expect({ code, stderr }).toEqual({ code: 0, stderr: '' });
  return stdout;
}

/**
 * The end of the escape sequence that leaves the alternate screen. The scripts also wait for
 * "?1049h" (enter the alternate screen), "?25h" (show the cursor) and "[K" (erase the rest of the
 * line).
 */
const LEAVE_ALT_SCREEN = '?1049l';

it('top redraws in place, reacts to keys and resizing, and restores the terminal', async () => {
  await startDaemon(sandbox.dir);
  sandbox.ok('create', 'data', '--mirror', 'a.img', 'b.img', '--size', '1M');
  const output = runOnPty(
    'top --interval 0.1',
    `
until('?1049h'); until('>1 data')
head = until('last ').split(chr(10))[-1] + 'last ' + until(chr(27) + '[K')
assert len(head) == 79, head
press('s'); until('s sort: throughput')
press('1'); until('Esc back')
press(chr(27)); until('1-9: details')
size(24, 130); until('leg 0 ${sandbox.path('a.img')}')
press('q'); until('?25h'); until('${LEAVE_ALT_SCREEN}')`,
  );
  expect(output).toBe('0 True\n');
});

it.each([
  ['top', 'SIGTERM', -15],
  ['status --watch', 'Ctrl-C', -2],
])('%s restores the terminal on %s', async (command, stopMethod, code) => {
  await startDaemon(sandbox.dir);
  const end = stopMethod === 'Ctrl-C' ? 'press(chr(3))' : 'os.kill(child, signal.SIGTERM)';
  const output = runOnPty(command, `until('no devices'); ${end}; until('${LEAVE_ALT_SCREEN}')`);
  expect(output).toBe(`${code} True\n`);
});

it('wait shows its progress in one line, and erases that line on exit', async () => {
  await startDaemon(sandbox.dir);
  sandbox.ok('create', 'data', '--mirror', 'a.img', 'b.img', '--size', '1M');
  const output = runOnPty(
    'wait data --event 1000000',
    `until('data: in-sync'); press(chr(3)); until(chr(13) + chr(27) + '[K')`,
  );
  expect(output).toBe('-2 True\n');
});

it('backup shows the rate and the remaining time, and restores the terminal after Ctrl-C', async () => {
  await startDaemon(sandbox.dir);
  sandbox.ok('create', 'data', '--mirror', 'a.img', 'b.img', '--size', '16M');
  runSync(sandbox.dir, 'qemu-io', '-f', 'raw', '-c', 'write 0 8M', sandbox.exportUri('data'));
  const script = `until('data  ['); until('/s  about '); until(' left'); press(chr(3))`;
  expect(runOnPty('backup data backups --bandwidth-limit 64K', script)).toBe('-2 True\n');
});

it('says how a suggested command reaches the daemon that --control has selected', async () => {
  await startDaemon(sandbox.dir);
  sandbox.ok('create', 'data', '--mirror', 'a.img', '--size', '1M');
  const note = `until('export DMIO_CONTROL=${sandbox.path('control.sock')}')`;
  expect(runOnPty('status', `until('dmio leg add'); ${note}`)).toBe('0 True\n');
  expect(runOnPty('show data', `until('dmio status data'); ${note}`)).toBe('2 True\n');
});
