/**
 * Implements `npm start`, a demo that serves a mirror of two files in ./var until Ctrl-C. The data
 * persists between runs.
 */
import { relative, resolve } from 'node:path';
import { ControlError, EXIT, escapeControlChars } from '../core/control/error.ts';
import { Daemon } from './service/daemon.ts';
import { DEFAULT_RE_ADD_POLICY } from './devices/manage/auto-re-add.ts';
import type { DeviceRequest } from './devices/create/spec.ts';
import { makeDirectory } from './os/mkdir.ts';
import { openLog } from './log/log.ts';
import { runUntilStopped, SignalHandlers, exitOnUncaughtException } from './service/process.ts';

const DEVICE_NAME = 'demo';
const SIZE_BYTES = 1024 ** 3;
const DEMO_DIR = resolve('var');
const NBD_SOCKET = resolve(DEMO_DIR, 'nbd.sock');
const CONTROL_SOCKET = resolve(DEMO_DIR, 'control.sock');

/**
 * The device that the first run creates: a mirror whose two legs (copies of the data) are the files
 * a.img and b.img. Later runs restore the device from the daemon's state directory, var/state.
 */
const DEMO_DEVICE: DeviceRequest = {
  name: DEVICE_NAME,
  source: 'create',
  mirror: ['a.img', 'b.img'].map((leg) => resolve(DEMO_DIR, leg)),
  sizeBytes: SIZE_BYTES,
  assumeClean: false,
  readOnly: false,
  options: {},
  mayCreate: true,
  createHint: '',
  // If the legs already have mirror superblocks, start that mirror, so that the data survives even
  // if the state directory is deleted.
  metadata: 'start-or-new',
  content: { kind: 'refuse', hint: 'move the file away, or use it with dmio create' },
};

/**
 * Creates ./var, starts the daemon, prints usage hints, and runs until SIGTERM, SIGINT or SIGHUP
 * stops the daemon. Returns the exit code.
 */
async function runDemo(): Promise<number> {
  makeDirectory(DEMO_DIR);
  const log = openLog('warn');
  const signals = new SignalHandlers();
  exitOnUncaughtException(log);
  const daemon = await Daemon.start(
    {
      control: CONTROL_SOCKET,
      stateDir: resolve(DEMO_DIR, 'state'),
      metrics: null,
      listen: [{ kind: 'unix', path: NBD_SOCKET }],
      devices: {},
      engine: 'auto',
      autoReAdd: DEFAULT_RE_ADD_POLICY,
      initialDevice: DEMO_DEVICE,
    },
    log,
  );
  await daemon.started;
  process.stdout.write(formatBanner(daemon.findClientUri(DEVICE_NAME) ?? NBD_SOCKET));
  return runUntilStopped(daemon, { log, signals });
}

/**
 * Returns the startup text, which shows the NBD URI of the demo device and some commands to try.
 */
function formatBanner(uri: string): string {
  const control = relative(process.cwd(), CONTROL_SOCKET);
  return `
Serving a RAID 1 mirror of var/a.img and var/b.img at

  ${uri}

Try these commands in another terminal:

  nbdinfo '${uri}'
  qemu-img bench -f raw -c 20000 -d 16 '${uri}'
  ./dmio --control ${control} status

Press Ctrl-C to stop. The data is kept for the next \`npm start\`.
`;
}

let code: number;
try {
  code = await runDemo();
} catch (error) {
  const message = error instanceof Error ? error.message : String(error);
  process.stderr.write(`npm start: ${escapeControlChars(message)}\n`);
  code = error instanceof ControlError ? error.exit : EXIT.FAILED;
}
process.exit(code);
