// A daemon in the test's own process, and who uses it: the same commands, config file, sockets and files as a real one
// has, without the start of a program. What only a process can show is test/integration's.
// Each test stands in a folder of its own, so that `a.img` is a file there for `dmio` and for the test.
import { AsyncLocalStorage } from 'node:async_hooks';
import {
  closeSync,
  existsSync,
  mkdirSync,
  openSync,
  readdirSync,
  readFileSync,
  statSync,
  writeFileSync,
  writeSync,
} from 'node:fs';
import { EventEmitter } from 'node:events';
import { join } from 'node:path';
import { setTimeout as turn } from 'node:timers/promises';

import { runLine } from '../../../cli/program.ts';
import { parseSize } from '../../../core/base/units.ts';
import type { DeviceStatus, LegReport, StatusReport } from '../../../core/control/status.ts';
import type { LegDescription } from '../../../core/mirror/format/describe.ts';
import { COMMAND } from '../../../core/nbd/proto.ts';
import { loadConfig } from '../../../daemon/config/load.ts';
import { Daemon } from '../../../daemon/service/daemon.ts';
import { settingsOf } from '../../../daemon/service/command-line.ts';
import type { DaemonLog } from '../../../daemon/log/log.ts';
import { request, type RequestFields } from '../nbd/messages.ts';
import { dataOf as startOf } from '../process/sandbox.ts';
import { RawClient } from '../nbd/raw-client.ts';
import type { Ran } from '../process/run.ts';
import { tempDirectory } from '../util/temp-dir.ts';

export { blank } from '../process/nbd-servers.ts';

export const MIB = 2 ** 20;
/** Of the device `data`, as `create` makes it. */
export const SIZE = 16 * MIB;
/** One request's, of a client of ours. */
const PIECE = 4 * MIB;

/** What a daemon adds to them goes with it. */
const listeners = (['SIGTERM', 'SIGINT', 'SIGHUP', 'uncaughtException'] as const).map(
  (name) => [name, process.listeners(name as 'SIGTERM')] as const,
);
const root = tempDirectory();
const home = process.cwd();
let tests = 0;
let folder = '';
let daemon: Daemon | null = null;
let serving: Promise<Ran> | null = null;

beforeEach(() => {
  tests += 1;
  folder = join(root, String(tests));
  mkdirSync(folder);
  process.chdir(folder);
  log.lines = '';
});

afterEach(async () => {
  await stop();
  process.chdir(home);
});

/** The daemon's log since the test began. */
class Log implements DaemonLog {
  lines = '';
  private heard: () => void = () => undefined;

  readonly info = (fields: object, message: string): void => this.add(fields, message);
  readonly warn = this.info;
  readonly error = this.info;
  readonly setLevel = (): void => undefined;

  async until(words: string, from = 0): Promise<void> {
    while (!this.lines.includes(words, from)) {
      await new Promise<void>((heard) => (this.heard = heard));
    }
  }

  private add(fields: object, message: string): void {
    this.lines += `${JSON.stringify(fields)} ${message}\n`;
    this.heard();
  }
}

export const log = new Log();

/** The whole path of a file of this test. */
export const path = (name: string): string => join(folder, name);

/** A daemon as `dmiod --config dmiod.toml` is one, with that text in the file from now on. */
export async function start(config?: string): Promise<void> {
  if (config !== undefined || !existsSync('dmiod.toml')) writeFileSync('dmiod.toml', config ?? '');
  const read = loadConfig(path('dmiod.toml'), false);
  const options = {
    control: path('control.sock'),
    stateDir: path('state'),
    listen: [{ kind: 'unix', path: path('nbd.sock') } as const],
    // It begins in no time; who wants to see the threads of the other one says so in the config file.
    engine: read.engine ?? ('node' as const),
  };
  daemon = await Daemon.start(settingsOf(options, read), log);
}

/** `dmio serve`, which has no state directory, until `stop`: `serve('--mirror a b --create --size 4M')`. */
export async function serve(...[line = '', ...more]: readonly string[]): Promise<void> {
  const words = `serve --socket nbd.sock --engine node ${line}`;
  let failure: Ran | undefined;
  serving = dmio(words, ...more).then((ran) => (failure = ran));
  // It is there when all else is.
  while (!existsSync('control.sock') && failure === undefined) await turn(1);
  expect(failure).toBeUndefined();
}

/** As SIGTERM: everything is flushed and on record. */
export async function stop(): Promise<void> {
  await daemon?.stop();
  daemon = null;
  if (serving !== null) process.emit('SIGTERM');
  await serving;
  serving = null;
  for (const [name, before] of listeners) {
    for (const one of process.listeners(name as 'SIGTERM'))
      if (!before.includes(one)) process.off(name, one);
  }
}

export async function restart(config?: string): Promise<void> {
  await stop();
  await start(config);
}

/** As SIGKILL: the next daemon finds all files as they were at this moment. */
export async function kill(): Promise<void> {
  const files = readdirSync('.', { recursive: true, encoding: 'utf8' });
  const found = files.filter((name) => statSync(name).isFile());
  const before = found.map((name) => [name, readFileSync(name)] as const);
  await stop();
  for (const [name, bytes] of before) {
    if (!existsSync(name) || !readFileSync(name).equals(bytes)) writeFileSync(name, bytes);
  }
}

/** As SIGHUP, with this text in the file. */
export async function reload(config: string): Promise<void> {
  writeFileSync('dmiod.toml', config);
  await daemon?.reload(loadConfig(path('dmiod.toml'), false));
}

/** What `dmio` has said, each command for itself: several may be under way. */
const running = new AsyncLocalStorage<{ code: number; stdout: string; stderr: string }>();

for (const name of ['stdout', 'stderr'] as const) {
  const write = (text: string): boolean => {
    const ran = running.getStore();
    if (ran !== undefined) ran[name] += text;
    return true;
  };
  const stream = Object.assign(new EventEmitter(), { write, isTTY: false, fd: 2 });
  // Commander asks Node for the process. (Jest's own output goes another way; environment.ts puts them back.)
  Object.defineProperty(Object.getPrototypeOf(process), name, {
    value: stream,
    configurable: true,
  });
}
const end = (code: number): void => {
  const ran = running.getStore();
  if (ran !== undefined) ran.code = code;
};
Object.defineProperty(process, 'exitCode', { set: end, configurable: true });
process.exit = end as never;
process.setMaxListeners(0);

/** `dmio WORDS...`: the first of them may be a line as a shell takes it, `create t --table '0 8 zero'`. */
export async function dmio(...[line = '', ...more]: readonly string[]): Promise<Ran> {
  const ran = { code: 0, stdout: '', stderr: '' };
  const words = [...line.matchAll(/'([^']*)'|\S+/g)].map(([word, quoted = word]) => quoted);
  const args = ['--control', path('control.sock'), ...words, ...more];
  await running.run(ran, async () => {
    await runLine(args);
  });
  return ran;
}

/** What it prints; it must succeed without a word on stderr. */
export async function ok(...words: readonly string[]): Promise<string> {
  const { code, stdout, stderr } = await dmio(...words);
  expect([stderr, code]).toEqual(['', 0]);
  return stdout;
}

/** It must fail with this exit code, and say why in one line. */
export async function refused(
  code: number,
  why: string | RegExp,
  ...words: readonly string[]
): Promise<void> {
  const ran = await dmio(...words);
  expect(ran.stderr).toMatch(why);
  expect(ran.stderr.split('\n')).toHaveLength(2);
  expect([ran.code, ran.stdout]).toEqual([code, '']);
}

/** Two legs that it makes, `a.img` and `b.img`, and waits until they are equal. */
export async function create(...more: readonly string[]): Promise<void> {
  await ok('create data --mirror a.img b.img --size 16M --region-size 64K', ...more);
  await inSync();
}

/** The same, of a new daemon. */
export async function startMirror(...more: readonly string[]): Promise<void> {
  await start();
  await create(...more);
}

export async function inSync(name = 'data'): Promise<void> {
  await ok(`wait ${name} --in-sync --timeout 60`);
}

export async function status(name = 'data'): Promise<DeviceStatus> {
  const { devices } = JSON.parse(await ok('status', name, '--json')) as StatusReport;
  expect(devices).toHaveLength(1);
  return devices[0] as DeviceStatus;
}

/** `a.img in-sync`, and so on. */
export async function states(name = 'data'): Promise<readonly string[]> {
  const { legs } = await status(name);
  return legs.map(({ leg, state }) => `${leg.replace(`${folder}/`, '')} ${state}`);
}

export async function readd(leg: string, ...more: readonly string[]): Promise<LegReport> {
  return JSON.parse(await ok('leg re-add data', leg, ...more, '--json')) as LegReport;
}

export async function examine(leg: string, ...more: readonly string[]): Promise<LegDescription> {
  return JSON.parse(await ok('examine', leg, ...more, '--json')) as LegDescription;
}

/** Until it is so: asked again after each event of the device. */
export async function until(isSo: () => boolean | Promise<boolean>, name = 'data'): Promise<void> {
  while (!(await isSo())) await dmio(`wait ${name} --event 1000000 --timeout 0.02`);
}

/** What a client does, in the words of qemu-io: `write -P 7 1M 64k`, `read -P 7 0 512`, `flush`. */
export async function io(name: string, ...commands: readonly string[]): Promise<void> {
  expect(await ioErrors(name, ...commands)).toEqual([]);
}

/** The same, where some go wrong: which, and with what errno of NBD; `other bytes` were read. */
export async function ioErrors(
  name: string,
  ...commands: readonly string[]
): Promise<readonly string[]> {
  const others = await connectionsOf(name);
  const client = await RawClient.open({ kind: 'unix', path: path('nbd.sock') }, name);
  const errors: string[] = [];
  for (const command of commands) {
    const error = await play(client, command);
    if (error !== 0) errors.push(`${command}: ${error}`);
  }
  client.send(request({ type: COMMAND.DISC }));
  await client.closed;
  // A device is in use until the daemon has seen that its client has gone.
  while ((await connectionsOf(name)) > others) await turn(1);
  return errors;
}

/** 0: the device has gone, too. */
async function connectionsOf(name: string): Promise<number> {
  const { code, stdout } = await dmio('status', name, '--json');
  return code === 0 ? ((JSON.parse(stdout) as StatusReport).devices[0]?.connections ?? 0) : 0;
}

async function play(client: RawClient, command: string): Promise<number | string> {
  if (command === 'flush') return ask(client, { type: COMMAND.FLUSH });
  const [, verb, byte, at = '', size = ''] =
    /^(read|write) -P (\d+) (\w+) (\w+)$/.exec(command) ?? [];
  if (verb === undefined) throw new Error(`no client knows ${command}`);
  const [start = 0, bytes = 0] = [parseSize(at), parseSize(size)];
  for (let done = 0; done < bytes; done += PIECE) {
    const length = Math.min(PIECE, bytes - done);
    const wanted = Buffer.alloc(length, Number(byte));
    const fields = { offset: start + done, length };
    const error =
      verb === 'write'
        ? await ask(client, { ...fields, type: COMMAND.WRITE }, wanted)
        : await ask(client, { ...fields, type: COMMAND.READ });
    if (error !== 0) return error;
    if (verb === 'read' && !(await client.read(length)).equals(wanted)) return 'other bytes';
  }
  return 0;
}

async function ask(client: RawClient, fields: RequestFields, payload?: Buffer): Promise<number> {
  client.send(request(fields, payload));
  return (await client.readReply()).error;
}

/** A client fills a part of the device `data` with a byte, durably. */
export function write(byte: number, atMib: number, mib: number): Promise<void> {
  return io('data', `write -P ${byte} ${atMib}M ${mib}M`, 'flush');
}

export function expectByte(byte: number, atMib: number, mib: number): Promise<void> {
  return io('data', `read -P ${byte} ${atMib}M ${mib}M`);
}

/** Writes into a file as no daemon would. */
export function overwrite(file: string, atByte: number, text: string): void {
  const fd = openSync(file, 'r+');
  writeSync(fd, text, atByte);
  closeSync(fd);
}

export const dataOf = (leg: string, bytes = SIZE): Buffer => startOf(leg, bytes);

export function expectEqualData(...legs: readonly string[]): void {
  const [first, ...others] = legs.map((leg) => dataOf(leg));
  for (const other of others) expect(first?.equals(other)).toBe(true);
}

/** No record of the device can be written until the folder that this returns is removed. */
export async function blockRecord(name: string): Promise<string> {
  const inTheWay = `state/devices/${name}.json.tmp`;
  // The daemon may be writing one just now.
  while (existsSync(inTheWay)) await turn(1);
  mkdirSync(inTheWay);
  return inTheWay;
}
