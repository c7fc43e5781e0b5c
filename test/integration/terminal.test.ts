// What is drawn on a terminal: a real one, of python3's pty, that waits for what appears.
import { Place } from '../support/process/sandbox.ts';
import { startDaemon } from '../support/process/programs.ts';
import { run } from '../support/process/run.ts';
import { DMIO } from '../support/process/test-process.ts';

const place = new Place();

/** `dmio COMMAND` on a terminal of 80 columns; `talk` waits for words, presses keys, and gives it another size. */
function onTerminal(command: string, talk: string): string {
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
${talk}
_, status = os.waitpid(child, 0)
print(os.waitstatus_to_exitcode(status), termios.tcgetattr(slave) == before)
`;
  const { code, stdout, stderr } = run(place.folder, 'timeout', '90', 'python3', '-c', program);
  expect({ code, stderr }).toEqual({ code: 0, stderr: '' });
  return stdout;
}

const CLOSED = '?1049l';

it('top is drawn in place, follows keys and the size, and gives the terminal back', async () => {
  await startDaemon(place.folder);
  place.ok('create', 'data', '--mirror', 'a.img', 'b.img', '--size', '1M');
  const said = onTerminal(
    'top --interval 0.1',
    `
until('?1049h'); until('>1 data')
head = until('last ').split(chr(10))[-1] + 'last ' + until(chr(27) + '[K')
assert len(head) == 79, head
press('s'); until('s sort: throughput')
press('1'); until('Esc back')
press(chr(27)); until('1-9: details')
size(24, 130); until('leg 0 ${place.path('a.img')}')
press('q'); until('?25h'); until('${CLOSED}')`,
  );
  expect(said).toBe('0 True\n');
});

it.each([
  ['top', 'SIGTERM', -15],
  ['status --watch', 'Ctrl-C', -2],
])('%s gives it back at %s, too', async (command, how, code) => {
  await startDaemon(place.folder);
  const end = how === 'Ctrl-C' ? 'press(chr(3))' : 'os.kill(child, signal.SIGTERM)';
  const said = onTerminal(command, `until('no devices'); ${end}; until('${CLOSED}')`);
  expect(said).toBe(`${code} True\n`);
});

it('wait says how it is in one line, which is gone at the end', async () => {
  await startDaemon(place.folder);
  place.ok('create', 'data', '--mirror', 'a.img', 'b.img', '--size', '1M');
  const said = onTerminal(
    'wait data --event 1000000',
    `until('data: in-sync'); press(chr(3)); until(chr(13) + chr(27) + '[K')`,
  );
  expect(said).toBe('-2 True\n');
});
