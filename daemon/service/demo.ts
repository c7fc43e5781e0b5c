/**
 * Implements `npm start`, a demo that serves a mirror of two files in ./var until Ctrl-C. The data
 * persists between runs.
 */
import { mkdtempSync, rmSync, symlinkSync } from 'node:fs';
import { join, resolve } from 'node:path';
import { shellQuote } from '../../core/control/shell-quote.ts';
import { Daemon } from './daemon.ts';
import { DEFAULT_RE_ADD_POLICY } from '../devices/membership/auto-re-add.ts';
import { chooseCommand, type ServedDevice } from './create-or-assemble.ts';
import { validateSocketPath } from '../nbd/server/listen.ts';
import { makeDirectory } from '../host/os/filesystem.ts';
import { openLog } from '../host/log/log.ts';
import { runUntilStopped, SignalHandlers, exitOnUncaughtException } from './process.ts';

const DEVICE_NAME = 'demo';
const SIZE_BYTES = 1024 ** 3;
const DEMO_DIR = resolve('var');
const CONTROL_SOCKET = 'control.sock';

/**
 * The device that the first run creates: a mirror whose two legs (copies of the data) are the files
 * a.img and b.img. Later runs restore the device from the daemon's state directory, var/state, or
 * assemble it from the legs if that directory has been deleted.
 */
const DEMO_DEVICE: ServedDevice = {
  name: DEVICE_NAME,
  mirror: ['a.img', 'b.img'].map((leg) => resolve(DEMO_DIR, leg)),
  sizeBytes: SIZE_BYTES,
  mayCreate: true,
};

/**
 * Creates ./var, starts the daemon, prints usage hints, and runs until SIGTERM, SIGINT or SIGHUP
 * stops the daemon. Returns the exit code.
 */
export async function runDemo(): Promise<number> {
  makeDirectory(DEMO_DIR);
  const socketDir = makeSocketDir();
  const nbdSocket = join(socketDir, 'nbd.sock');
  const log = openLog('warn');
  const signals = new SignalHandlers();
  exitOnUncaughtException(log);
  const daemon = await Daemon.start(
    {
      control: join(socketDir, CONTROL_SOCKET),
      stateDir: resolve(DEMO_DIR, 'state'),
      metrics: null,
      listen: [{ kind: 'unix', path: nbdSocket }],
      engine: 'auto',
      autoReAdd: DEFAULT_RE_ADD_POLICY,
    },
    log,
  );
  await daemon.started;
  if (!daemon.manager.has(DEVICE_NAME))
    await daemon.runCommand(await chooseCommand(DEMO_DEVICE), new AbortController().signal);
  process.stdout.write(formatBanner(daemon.findClientUri(DEVICE_NAME) ?? nbdSocket));
  return runUntilStopped(daemon, { log, signals });
}

/**
 * Returns an absolute path of ./var that suits Unix sockets and their URIs. The real path may be too
 * long, or contain `%` or `&`, which QEMU 10 cannot parse because it decodes the query of a URI twice.
 * The result is then a symbolic link that lasts until the process exits. The link is in /tmp, because
 * TMPDIR may have the same problems.
 */
function makeSocketDir(): string {
  const isShort = validateSocketPath(join(DEMO_DIR, CONTROL_SOCKET)) === undefined;
  if (isShort && !/[%&]/.test(DEMO_DIR)) return DEMO_DIR;
  const parent = mkdtempSync('/tmp/dmiod-demo-');
  // This listener must come first, because the one in worker/threads.ts ends the process.
  process.prependOnceListener('exit', () => rmSync(parent, { recursive: true, force: true }));
  const link = join(parent, 'var');
  symlinkSync(DEMO_DIR, link);
  return link;
}

/**
 * Returns the startup text, which shows the NBD URI of the demo device and the commands to try.
 *
 * The tour damages a mirror of its own, because the user may have stored data in the demo device. Its
 * comments contain no shell syntax, because an interactive zsh does not treat them as comments.
 */
function formatBanner(uri: string): string {
  return `
Serving a RAID 1 mirror of var/a.img and var/b.img at

  ${uri}

Try these commands in another terminal, in this directory:

  export DMIO_CONTROL=var/${CONTROL_SOCKET}
  ./dmio status

  # 1. Write some data, and make it a second mirror to experiment with. Each copy is a leg.
  mkdir var/tour && yes 'precious data' | head -c 12M > var/tour/a.img
  ./dmio create tour --mirror var/tour/a.img var/tour/b.img --from var/tour/a.img
  ./dmio wait tour --in-sync

  # 2. Corrupt one leg. The checksums show which leg is right, so a scrub can repair the other.
  printf CORRUPT_ | dd of=var/tour/a.img conv=notrunc status=none
  head -n 1 var/tour/*.img
  ./dmio scrub tour
  head -n 1 var/tour/*.img

  # 3. Fail that leg, and delete it. Then watch a slowed-down resync bring the data back.
  ./dmio leg fail tour var/tour/a.img && rm var/tour/a.img
  ./dmio resync tour --max-rate 4M
  ./dmio leg re-add tour var/tour/a.img --create && ./dmio wait tour --in-sync
  head -n 1 var/tour/*.img

  # 4. Delete the second mirror and its data.
  ./dmio remove tour > /dev/null && rm -r var/tour

Any NBD client can use the first mirror. If you have libnbd or QEMU installed, try:

  nbdinfo ${shellQuote(uri)}
  qemu-img bench -f raw -c 20000 -d 16 ${shellQuote(uri)}

Press Ctrl-C to stop. The data is kept for the next \`npm start\`.
`;
}
