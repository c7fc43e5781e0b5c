/** `npm start`: a mirror of two files under ./var, served until Ctrl-C; kept from start to start. */
import { relative, resolve } from 'node:path';
import { ControlError, EXIT, oneLine } from '../core/control/error.ts';
import { Daemon } from './service/daemon.ts';
import { DEFAULT_RETURN } from './devices/manage/auto-re-add.ts';
import type { DeviceRequest } from './devices/create/spec.ts';
import { makeFolder } from './os/mkdir.ts';
import { openLog } from './log/log.ts';
import { runUntilStopped, Signals, stopOnDefect } from './service/process.ts';

const NAME = 'demo';
const SIZE_BYTES = 1024 ** 3;
const FOLDER = resolve('var');
const SOCKET = resolve(FOLDER, 'nbd.sock');
const CONTROL = resolve(FOLDER, 'control.sock');

/** Made by the first start. The next one finds it in the state directory, and its data on the legs. */
const DEMO: DeviceRequest = {
  name: NAME,
  source: 'create',
  mirror: ['a.img', 'b.img'].map((leg) => resolve(FOLDER, leg)),
  sizeBytes: SIZE_BYTES,
  assumeClean: false,
  readOnly: false,
  mayCreate: true,
  createHint: '',
  // The legs are enough: the data is found without the state directory, too.
  metadata: 'start-or-new',
  content: { kind: 'refuse', remedy: 'move the file away, or use it with dmio create' },
};

async function demo(): Promise<number> {
  makeFolder(FOLDER);
  const log = openLog('warn');
  const signals = new Signals();
  stopOnDefect(log);
  const daemon = await Daemon.start(
    {
      control: CONTROL,
      stateDir: resolve(FOLDER, 'state'),
      metrics: null,
      listen: [{ kind: 'unix', path: SOCKET }],
      devices: {},
      engine: 'auto',
      legReturn: DEFAULT_RETURN,
      first: DEMO,
    },
    log,
  );
  process.stdout.write(greeting(daemon.uriOf(NAME) ?? SOCKET));
  return runUntilStopped(daemon, { log, signals });
}

function greeting(uri: string): string {
  const control = relative(process.cwd(), CONTROL);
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
  code = await demo();
} catch (error) {
  const message = error instanceof Error ? error.message : String(error);
  process.stderr.write(`npm start: ${oneLine(message)}\n`);
  code = error instanceof ControlError ? error.exit : EXIT.FAILED;
}
process.exit(code);
