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

import { runCommandLine } from '../../../cli/program.ts';
import { parseSize } from '../../../core/base/units.ts';
import type { DeviceStatus, LegReport, StatusReport } from '../../../core/control/status.ts';
import type { LegDescription } from '../../../core/mirror/format/describe.ts';
import { COMMAND } from '../../../core/nbd/proto.ts';
import { loadConfig } from '../../../daemon/config/load.ts';
import { Daemon } from '../../../daemon/service/daemon.ts';
import { resolveSettings } from '../../../daemon/service/command-line.ts';
import type { DaemonLog } from '../../../daemon/log/log.ts';
import { encodeRequest, type RequestFields } from '../nbd/messages.ts';
import { readLegData as startOf } from '../process/sandbox.ts';
import { RawClient } from '../nbd/raw-client.ts';
import type { RunResult } from '../process/run.ts';
import { pollUntil } from '../util/poll.ts';
import { createTempDir } from '../util/temp-dir.ts';

export { createSparseFile } from '../process/nbd-servers.ts';

export const MIB = 2 ** 20;
/** Of the device `data`, as `create` makes it. */
export const DEVICE_BYTES = 16 * MIB;
/** One request's, of a client of ours. */
const MAX_REQUEST_BYTES = 4 * MIB;

/** What a daemon adds to them goes with it. */
const originalListeners = (['SIGTERM', 'SIGINT', 'SIGHUP', 'uncaughtException'] as const).map(
  (name) => [name, process.listeners(name as 'SIGTERM')] as const,
);
const root = createTempDir();
const originalCwd = process.cwd();
let testCount = 0;
let testDir = '';
let daemon: Daemon | null = null;
let serving: Promise<RunResult> | null = null;

beforeEach(() => {
  testCount += 1;
  testDir = join(root, String(testCount));
  mkdirSync(testDir);
  process.chdir(testDir);
  log.lines = '';
});

afterEach(async () => {
  await stop();
  process.chdir(originalCwd);
});

/** The daemon's log since the test began. */
class CapturingLog implements DaemonLog {
  lines = '';
  private onLine: () => void = () => undefined;

  readonly info = (fields: object, message: string): void => this.add(fields, message);
  readonly warn = this.info;
  readonly error = this.info;
  readonly setLevel = (): void => undefined;

  async waitFor(text: string, from = 0): Promise<void> {
    while (!this.lines.includes(text, from)) {
      await new Promise<void>((onLine) => (this.onLine = onLine));
    }
  }

  private add(fields: object, message: string): void {
    this.lines += `${JSON.stringify(fields)} ${message}\n`;
    this.onLine();
  }
}

export const log = new CapturingLog();

/** The whole path of a file of this test. */
export const path = (name: string): string => join(testDir, name);

/** A daemon as `dmiod --config dmiod.toml` is one, with that text in the file from now on. */
export async function start(config?: string): Promise<void> {
  if (config !== undefined || !existsSync('dmiod.toml')) writeFileSync('dmiod.toml', config ?? '');
  const loaded = loadConfig(path('dmiod.toml'), false);
  const options = {
    control: path('control.sock'),
    stateDir: path('state'),
    listen: [{ kind: 'unix', path: path('nbd.sock') } as const],
    // It begins in no time; who wants to see the threads of the other one says so in the config file.
    engine: loaded.engine ?? ('node' as const),
  };
  daemon = await Daemon.start(resolveSettings(options, loaded), log);
}

/** `dmio serve`, which has no state directory, until `stop`: `serve('--mirror a b --create --size 4M')`. */
export async function serve(...[line = '', ...extraArgs]: readonly string[]): Promise<void> {
  const command = `serve --socket nbd.sock --engine node ${line}`;
  let failure: RunResult | undefined;
  serving = dmio(command, ...extraArgs).then((result) => (failure = result));
  // It is there when all else is.
  await pollUntil(() => existsSync('control.sock') || failure !== undefined, { intervalMs: 1 });
  expect(failure).toBeUndefined();
}

/** As SIGTERM: everything is flushed and on record. */
export async function stop(): Promise<void> {
  await daemon?.stop();
  daemon = null;
  if (serving !== null) process.emit('SIGTERM');
  await serving;
  serving = null;
  for (const [name, original] of originalListeners) {
    for (const listener of process.listeners(name as 'SIGTERM'))
      if (!original.includes(listener)) process.off(name, listener);
  }
}

export async function restart(config?: string): Promise<void> {
  await stop();
  await start(config);
}

/** As SIGKILL: the next daemon finds all files as they were at this moment. */
export async function kill(): Promise<void> {
  const files = readdirSync('.', { recursive: true, encoding: 'utf8' });
  const regularFiles = files.filter((name) => statSync(name).isFile());
  const contents = regularFiles.map((name) => [name, readFileSync(name)] as const);
  await stop();
  for (const [name, bytes] of contents) {
    if (!existsSync(name) || !readFileSync(name).equals(bytes)) writeFileSync(name, bytes);
  }
}

/** As SIGHUP, with this text in the file. */
export async function reload(config: string): Promise<void> {
  writeFileSync('dmiod.toml', config);
  await daemon?.reload(loadConfig(path('dmiod.toml'), false));
}

/** What `dmio` has said, each command for itself: several may be under way. */
const currentCommand = new AsyncLocalStorage<{ code: number; stdout: string; stderr: string }>();

for (const name of ['stdout', 'stderr'] as const) {
  const write = (text: string): boolean => {
    const result = currentCommand.getStore();
    if (result !== undefined) result[name] += text;
    return true;
  };
  const stream = Object.assign(new EventEmitter(), { write, isTTY: false, fd: 2 });
  // Commander asks Node for the process. (Jest's own output goes another way; environment.ts puts them back.)
  Object.defineProperty(Object.getPrototypeOf(process), name, {
    value: stream,
    configurable: true,
  });
}
const setExitCode = (code: number): void => {
  const result = currentCommand.getStore();
  if (result !== undefined) result.code = code;
};
Object.defineProperty(process, 'exitCode', { set: setExitCode, configurable: true });
process.exit = setExitCode as never;
process.setMaxListeners(0);

/** `dmio WORDS...`: the first of them may be a line as a shell takes it, `create t --table '0 8 zero'`. */
export async function dmio(...[line = '', ...extraArgs]: readonly string[]): Promise<RunResult> {
  const result = { code: 0, stdout: '', stderr: '' };
  const parsed = [...line.matchAll(/'([^']*)'|\S+/g)].map(([word, quoted = word]) => quoted);
  const args = ['--control', path('control.sock'), ...parsed, ...extraArgs];
  await currentCommand.run(result, async () => {
    await runCommandLine(args);
  });
  return result;
}

/** What it prints; it must succeed without a word on stderr. */
export async function ok(...args: readonly string[]): Promise<string> {
  const { code, stdout, stderr } = await dmio(...args);
  expect([stderr, code]).toEqual(['', 0]);
  return stdout;
}

/** It must fail with this exit code, and say why in one line. */
export async function expectRefused(
  code: number,
  expectedError: string | RegExp,
  ...args: readonly string[]
): Promise<void> {
  const result = await dmio(...args);
  expect(result.stderr).toMatch(expectedError);
  expect(result.stderr.split('\n')).toHaveLength(2);
  expect([result.code, result.stdout]).toEqual([code, '']);
}

/** Two legs that it makes, `a.img` and `b.img`, and waits until they are equal. */
export async function create(...extraArgs: readonly string[]): Promise<void> {
  await ok('create data --mirror a.img b.img --size 16M --region-size 64K', ...extraArgs);
  await waitForSync();
}

/** The same, of a new daemon. */
export async function startMirror(...extraArgs: readonly string[]): Promise<void> {
  await start();
  await create(...extraArgs);
}

export async function waitForSync(name = 'data'): Promise<void> {
  await ok(`wait ${name} --in-sync --timeout 60`);
}

export async function status(name = 'data'): Promise<DeviceStatus> {
  const { devices } = JSON.parse(await ok('status', name, '--json')) as StatusReport;
  expect(devices).toHaveLength(1);
  return devices[0] as DeviceStatus;
}

/** `a.img in-sync`, and so on. */
export async function legStates(name = 'data'): Promise<readonly string[]> {
  const { legs } = await status(name);
  return legs.map(({ leg, state }) => `${leg.replace(`${testDir}/`, '')} ${state}`);
}

export async function reAddLeg(leg: string, ...extraArgs: readonly string[]): Promise<LegReport> {
  return JSON.parse(await ok('leg re-add data', leg, ...extraArgs, '--json')) as LegReport;
}

export async function examine(
  leg: string,
  ...extraArgs: readonly string[]
): Promise<LegDescription> {
  return JSON.parse(await ok('examine', leg, ...extraArgs, '--json')) as LegDescription;
}

/** Until it is so: asked again after each event of the device. */
export function waitUntil(
  condition: () => boolean | Promise<boolean>,
  name = 'data',
): Promise<void> {
  const check = async (): Promise<boolean> => {
    if (await condition()) return true;
    await dmio(`wait ${name} --event 1000000 --timeout 0.02`);
    return false;
  };
  return pollUntil(check, { description: String(condition), intervalMs: 1 });
}

/** What a client does, in the words of qemu-io: `write -P 7 1M 64k`, `read -P 7 0 512`, `flush`. */
export async function expectIo(name: string, ...commands: readonly string[]): Promise<void> {
  expect(await runIo(name, ...commands)).toEqual([]);
}

/** The same, where some go wrong: which, and with what errno of NBD; `other bytes` were read. */
export async function runIo(
  name: string,
  ...commands: readonly string[]
): Promise<readonly string[]> {
  const otherConnections = await countConnections(name);
  const client = await RawClient.open({ kind: 'unix', path: path('nbd.sock') }, name);
  const errors: string[] = [];
  for (const command of commands) {
    const error = await runIoCommand(client, command);
    if (error !== 0) errors.push(`${command}: ${error}`);
  }
  client.send(encodeRequest({ type: COMMAND.DISC }));
  await client.closed;
  // A device is in use until the daemon has seen that its client has gone.
  await pollUntil(async () => (await countConnections(name)) <= otherConnections, {
    intervalMs: 1,
  });
  return errors;
}

/** 0: the device has gone, too. */
async function countConnections(name: string): Promise<number> {
  const { code, stdout } = await dmio('status', name, '--json');
  return code === 0 ? ((JSON.parse(stdout) as StatusReport).devices[0]?.connections ?? 0) : 0;
}

async function runIoCommand(client: RawClient, command: string): Promise<number | string> {
  if (command === 'flush') return sendRequest(client, { type: COMMAND.FLUSH });
  const [, verb, byte, offsetText = '', size = ''] =
    /^(read|write) -P (\d+) (\w+) (\w+)$/.exec(command) ?? [];
  if (verb === undefined) throw new Error(`no client knows ${command}`);
  const [start = 0, bytes = 0] = [parseSize(offsetText), parseSize(size)];
  for (let done = 0; done < bytes; done += MAX_REQUEST_BYTES) {
    const length = Math.min(MAX_REQUEST_BYTES, bytes - done);
    const expected = Buffer.alloc(length, Number(byte));
    const fields = { offset: start + done, length };
    const error =
      verb === 'write'
        ? await sendRequest(client, { ...fields, type: COMMAND.WRITE }, expected)
        : await sendRequest(client, { ...fields, type: COMMAND.READ });
    if (error !== 0) return error;
    if (verb === 'read' && !(await client.read(length)).equals(expected)) return 'other bytes';
  }
  return 0;
}

async function sendRequest(
  client: RawClient,
  fields: RequestFields,
  payload?: Buffer,
): Promise<number> {
  client.send(encodeRequest(fields, payload));
  return (await client.readReply()).error;
}

/** A client fills a part of the device `data` with a byte, durably. */
export function write(byte: number, offsetMib: number, lengthMib: number): Promise<void> {
  return expectIo('data', `write -P ${byte} ${offsetMib}M ${lengthMib}M`, 'flush');
}

export function expectPattern(byte: number, offsetMib: number, lengthMib: number): Promise<void> {
  return expectIo('data', `read -P ${byte} ${offsetMib}M ${lengthMib}M`);
}

/** Writes into a file as no daemon would. */
export function overwrite(file: string, offset: number, text: string): void {
  const fd = openSync(file, 'r+');
  writeSync(fd, text, offset);
  closeSync(fd);
}

export const readLegData = (leg: string, bytes = DEVICE_BYTES): Buffer => startOf(leg, bytes);

export function expectEqualData(...legs: readonly string[]): void {
  const [first, ...otherConnections] = legs.map((leg) => readLegData(leg));
  for (const other of otherConnections) expect(first?.equals(other)).toBe(true);
}

/** No record of the device can be written until the folder that this returns is removed. */
export async function blockRecordWrites(name: string): Promise<string> {
  const blockerPath = `state/devices/${name}.json.tmp`;
  // The daemon may be writing one just now.
  await pollUntil(() => {
    if (existsSync(blockerPath)) return false;
    mkdirSync(blockerPath);
    return true;
  });
  return blockerPath;
}
