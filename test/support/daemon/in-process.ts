// Runs the daemon and the `dmio` command inside the test process. The commands, configuration file,
// sockets and leg files are real, but no process has to start, which makes these tests fast.
// Behavior that needs a real process is tested in test/integration.
//
// Importing this module registers Jest hooks. Each test runs with a new working directory, so a
// relative path such as `a.img` means the same file to `dmio` and to the test. The daemon is
// stopped after each test. Most helpers default to the mirror `data` that `create` builds.
// `write` and `expectPattern` take a fill byte, an offset and a length, the last two in MiB. The first
// argument of `expectRefused` is the exit code: 1 (failed), 2 (invalid usage), 3 (daemon unreachable),
// 4 (not found) or 5 (busy, or data would be lost).
//
// The module also replaces stdout, stderr, `process.exitCode` and `process.exit`, in order to
// capture the result of each command.
import { AsyncLocalStorage } from 'node:async_hooks';
import { closeSync, existsSync, mkdirSync, openSync, writeFileSync, writeSync } from 'node:fs';
import { EventEmitter } from 'node:events';
import { join } from 'node:path';

import { call } from '../../../cli/client/connection.ts';
import { runCommandLine } from '../../../cli/program.ts';
import { fallBackOn } from '../../../core/base/expected-errors.ts';
import { parseSize } from '../../../core/base/units.ts';
import { isControlError } from '../../../core/control/error.ts';
import type { DeviceStatus, LegReport, StatusReport } from '../../../core/control/status.ts';
import type { LegDescription } from '../../../core/mirror/format/describe.ts';
import { COMMAND } from '../../../core/nbd/proto.ts';
import { setThreadLimits } from '../../../daemon/engine/worker/threads.ts';
import { DEFAULT_SERVER_LIMITS } from '../../../daemon/nbd/server/limits.ts';
import { loadConfig } from '../../../daemon/service/config/load.ts';
import { Daemon } from '../../../daemon/service/daemon.ts';
import { resolveSettings } from '../../../daemon/service/command-line.ts';
import type { DaemonLog } from '../../../daemon/host/log/log.ts';
import { encodeRequest } from '../nbd/messages.ts';
import { readLegData as readFileStart } from '../process/sandbox.ts';
import { RawClient } from '../nbd/raw-client.ts';
import type { RunResult } from '../process/run.ts';
import { pollUntil } from '../util/poll.ts';
import { createTempDir } from '../util/temp-dir.ts';
import { captureDirectory, FileImage } from './file-image.ts';

export { createSparseFile } from '../process/nbd-servers.ts';

// Where `dmio` wraps a sentence would otherwise depend on the length of the test's directory.
process.env['COLUMNS'] = '1000';

export const MIB = 2 ** 20;
/** The size of the mirror `data` that `create` builds. */
export const DEVICE_BYTES = 16 * MIB;
/** The largest NBD request that `runIo` sends. Larger commands are split. */
const MAX_REQUEST_BYTES = 4 * MIB;
/** Payloads are sent and checked in pieces of this size, because large buffers are costly to allocate. */
const PATTERN_BYTES = 64 * 1024;
/**
 * A daemon maps 64 MiB, and 128 KiB for each possible connection. With the default of 2048 connections,
 * V8 would answer nearly every start with a full garbage collection.
 */
const MAX_CONNECTIONS = 64;

/**
 * The signal and exception listeners that the process had before any daemon started. `stop` removes
 * all others.
 */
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

// An idle I/O thread ends only when its limits are outdated. Otherwise it would keep its ring, and all
// modules of this test file, in memory while the worker runs further files.
afterAll(() => void setThreadLimits({ ...DEFAULT_SERVER_LIMITS, maxConnections: 0 }));

/** Collects the daemon's log lines since the start of the current test. */
class CapturingLog implements DaemonLog {
  lines = '';
  private onLine: () => void = () => undefined;

  readonly info = (fields: object, message: string): void => this.add(fields, message);
  readonly warn = this.info;
  readonly error = this.info;
  readonly setLevel = (): void => undefined;

  /**
   * Waits until the log contains `text` at or after the character index `from`. There is no
   * timeout, and only one caller may wait at a time.
   */
  async waitFor(text: string, from = 0): Promise<void> {
    while (!this.lines.includes(text, from)) {
      await new Promise<void>((onLine) => (this.onLine = onLine));
    }
  }

  /**
   * Appends a line with the fields as JSON and the message, and wakes `waitFor`. The log level is
   * not recorded.
   */
  private add(fields: object, message: string): void {
    this.lines += `${JSON.stringify(fields)} ${message}\n`;
    this.onLine();
  }
}

export const log = new CapturingLog();

/** Returns the absolute path of a file in the current test's directory. */
export const path = (name: string): string => join(testDir, name);

/** Loads dmiod.toml, and lowers the connection limit unless the file sets one. */
function loadTestConfig(): ReturnType<typeof loadConfig> {
  const config = loadConfig(path('dmiod.toml'), false);
  return { ...config, limits: { connections: MAX_CONNECTIONS, ...config.limits } };
}

/**
 * Starts a daemon like `dmiod --config dmiod.toml`, with control.sock, nbd.sock and state/ in the
 * test's directory. If given, `config` replaces the file's content. Otherwise an existing file is
 * kept, or an empty one is created. Unless the file selects an engine, the daemon uses io_uring where
 * the machine has it. `runtimeDir` stands for systemd's /run/dmiod.
 */
export async function start(config?: string, runtimeDir?: string): Promise<void> {
  if (config !== undefined || !existsSync('dmiod.toml')) writeFileSync('dmiod.toml', config ?? '');
  const loaded = loadTestConfig();
  const options = {
    control: path('control.sock'),
    stateDir: path('state'),
    listen: [{ kind: 'unix', path: path('nbd.sock') } as const],
  };
  const dirs = { runtimeDir, enabledUnitsDir: path('enabled-units') };
  daemon = await Daemon.start({ ...resolveSettings(options, loaded), ...dirs }, log);
  await daemon.started;
}

/** Returns the daemon that `start` has started. */
export function getDaemon(): Daemon {
  if (daemon === null) throw new Error('no daemon is running');
  return daemon;
}

/**
 * Starts `dmio serve`, and resolves once it is ready. Fails the
 * test if the command exits instead. The server runs until `stop` is called. For example:
 * `serve('--mirror a b --create --size 4M')`.
 */
export async function serve(...[line = '', ...extraArgs]: readonly string[]): Promise<void> {
  // The server logs to the real file descriptor 2, which would end up in Jest's report.
  writeFileSync('serve.toml', `log-level = "silent"\n[limits]\nconnections = ${MAX_CONNECTIONS}`);
  const command = `serve --socket nbd.sock --config serve.toml ${line}`;
  let failure: RunResult | undefined;
  serving = dmio(command, ...extraArgs).then((result) => (failure = result));
  // Wait for the control socket or a startup failure. The socket is created last, so its existence
  // means that the server is ready.
  await pollUntil(() => existsSync('control.sock') || failure !== undefined, { intervalMs: 1 });
  expect(failure).toBeUndefined();
}

/**
 * Stops the daemon or `dmio serve` cleanly, as SIGTERM does: all data is flushed and all metadata
 * is written. Also removes the signal and exception listeners that the daemon added to the process.
 * Harmless if nothing is running.
 */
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

/**
 * Stops the daemon cleanly and starts a new one. If given, `config` replaces the configuration
 * file's content.
 */
export async function restart(config?: string): Promise<void> {
  await stop();
  await start(config);
}

/**
 * Simulates SIGKILL. Saves the content of every file in the test's directory, stops the daemon, and
 * then restores those files, so that the next daemon sees nothing of the clean shutdown. A file
 * that the shutdown creates is not removed.
 *
 * An I/O thread keeps running while the files are saved. To crash during a resync, pause that resync
 * or use the node engine.
 */
export async function kill(): Promise<void> {
  // Let the daemon save its client list, so that the next one does not expect a client that has left.
  await daemon?.server.clients.waitForSave();
  const images = captureDirectory('.');
  await stop();
  for (const image of images) image.restore();
}

/** Writes `config` to the configuration file and reloads it, as SIGHUP does. */
export async function reload(config: string): Promise<void> {
  writeFileSync('dmiod.toml', config);
  await daemon?.reload(loadTestConfig());
}

/**
 * The exit code and output of the `dmio` command on whose behalf the calling code runs. They are
 * stored per asynchronous context, so that several commands can run concurrently.
 */
const currentCommand = new AsyncLocalStorage<{ code: number; stdout: string; stderr: string }>();

for (const name of ['stdout', 'stderr'] as const) {
  const write = (text: string): boolean => {
    const result = currentCommand.getStore();
    if (result !== undefined) result[name] += text;
    return true;
  };
  const stream = Object.assign(new EventEmitter(), { write, isTTY: false, fd: 2 });
  // Commander, the argument parser of `dmio`, imports the real process object. The streams are
  // therefore replaced on that object, which is the prototype of the test's `process`. Jest's own
  // output is unaffected, and ../environment.ts restores the streams after the test file.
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

/**
 * Runs a `dmio` command and returns its exit code and output. The first argument is split at spaces
 * and may use single quotes, as in `create t --linear 'my disk.img'`. Further arguments are passed
 * unchanged.
 */
export async function dmio(...[line = '', ...extraArgs]: readonly string[]): Promise<RunResult> {
  const result = { code: 0, stdout: '', stderr: '' };
  const parsed = [...line.matchAll(/'([^']*)'|\S+/g)].map(([word, quoted = word]) => quoted);
  const args = ['--control', path('control.sock'), ...parsed, ...extraArgs];
  await currentCommand.run(result, async () => {
    await runCommandLine(args);
  });
  return { ...result, stderr: joinMessageLines(result.stderr) };
}

/** Reverses the layout of cli/format/commands.ts, so that a test can match each message as one line. */
function joinMessageLines(stderr: string): string {
  return stderr.replaceAll('\n    ', ' ').replaceAll('\n  ', '. ');
}

/** Runs a `dmio` command, expects exit code 0 and an empty stderr, and returns stdout. */
export async function ok(...args: readonly string[]): Promise<string> {
  const { code, stdout, stderr } = await dmio(...args);
  expect({ stderr, code }).toEqual({ stderr: '', code: 0 });
  return stdout;
}

/** Runs a `dmio` command and expects this exit code, a matching one-line error and no stdout. */
export async function expectRefused(
  code: number,
  expectedError: string | RegExp,
  ...args: readonly string[]
): Promise<void> {
  const result = await dmio(...args);
  expect(result.stderr).toMatch(expectedError);
  expect(result.stderr.split('\n')).toHaveLength(2);
  expect(result).toMatchObject({ code, stdout: '' });
}

/** Runs the commands that the refusal of `command` prints, and returns the refusal. */
export async function followRefusal(command: string): Promise<string> {
  const { code, stderr } = await dmio(command);
  expect(code).toBe(1);
  const advice = /run:\s+dmio (.*)/.exec(stderr)?.[1] ?? stderr;
  for (const step of advice.split(' && dmio ')) await ok(step.replaceAll("'", ''));
  await waitForSync();
  return stderr;
}

/** Removes a device by force, and expects the report that its final flush has not succeeded. */
export async function removeUnflushed(name: string): Promise<void> {
  const { code, stderr } = await dmio(`remove ${name} --force`);
  expect(stderr).toContain(`${name} was removed, but the final flush`);
  expect(code).toBe(1);
}

/**
 * Creates the 16 MiB mirror `data`, with 64 KiB regions, on the new files `a.img` and `b.img`, and
 * waits until it is in sync. `extraArgs` are further options of `dmio create`.
 */
export async function create(...extraArgs: readonly string[]): Promise<void> {
  await ok('create data --mirror a.img b.img --size 16M --region-size 64K', ...extraArgs);
  await waitForSync();
}

/** Returns the URI of a device on the daemon's own socket. */
export const exportUri = (name: string): string => `nbd+unix:///${name}?socket=${path('nbd.sock')}`;

/**
 * Creates the linear device `name` on the file of the same name, which is created if it is missing.
 * Returns the device's URI. As a leg, the URI behaves like a disk, because it cannot be enlarged.
 */
export async function createLinear(name: string, sizeBytes = MIB): Promise<string> {
  await ok('create', name, '--linear', name, '--size', String(sizeBytes));
  return exportUri(name);
}

/** Starts a daemon and creates the mirror `data`. */
export async function startMirror(...extraArgs: readonly string[]): Promise<void> {
  await start();
  await create(...extraArgs);
}

/** Waits until the device is in sync, and fails the test after 60 s. */
export async function waitForSync(name = 'data'): Promise<void> {
  await ok(`wait ${name} --in-sync --timeout 60`);
}

export async function status(name = 'data'): Promise<DeviceStatus> {
  const { devices } = JSON.parse(await ok('status', name, '--json')) as StatusReport;
  expect(devices).toHaveLength(1);
  return devices[0] as DeviceStatus;
}

/** Returns the path and state of each leg, for example `a.img in-sync`. */
export async function legStates(name = 'data'): Promise<readonly string[]> {
  const { legs } = await status(name);
  return legs.map(({ leg, state }) => `${leg.replace(`${testDir}/`, '')} ${state}`);
}

/**
 * Runs `dmio leg re-add` on the mirror `data`, expects success, and returns the command's JSON
 * report.
 */
export async function reAddLeg(leg: string, ...extraArgs: readonly string[]): Promise<LegReport> {
  return JSON.parse(await ok('leg re-add data', leg, ...extraArgs, '--json')) as LegReport;
}

/**
 * Runs `dmio examine`, expects success, and returns the description of the leg's on-disk metadata.
 */
export async function examine(
  leg: string,
  ...extraArgs: readonly string[]
): Promise<LegDescription> {
  return JSON.parse(await ok('examine', leg, ...extraArgs, '--json')) as LegDescription;
}

/** Polls until `condition` is true. */
export function waitUntil(condition: () => boolean | Promise<boolean>): Promise<void> {
  return pollUntil(condition, { intervalMs: 20 });
}

/**
 * Runs I/O commands on the export `name` and expects all of them to succeed. The syntax is that of
 * qemu-io: `write -P 7 1M 64k`, `read -P 7 0 512`, `flush`.
 */
export async function expectIo(name: string, ...commands: readonly string[]): Promise<void> {
  expect(await runIo(name, ...commands)).toEqual([]);
}

/**
 * Runs I/O commands in the syntax of `expectIo` one after another on a new connection, and then
 * waits until the daemon has noticed the disconnect. Returns one line for each command that failed.
 * The line ends with the NBD error number, or with `other bytes` if a read returned the wrong data.
 */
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
  // Wait until the daemon has noticed the disconnect, because the device counts as in use until
  // then.
  await pollUntil(async () => (await countConnections(name)) <= otherConnections, {
    intervalMs: 1,
  });
  return errors;
}

/**
 * Returns the number of client connections of the device that has the export `name`, or 0 if there is
 * no such device.
 */
async function countConnections(name: string): Promise<number> {
  const { devices } = await call(path('control.sock'), 'status', {
    name: name.replace(/@.*/, ''),
  }).catch(fallBackOn(isControlError, { devices: [] }));
  return devices[0]?.connections ?? 0;
}

/**
 * Runs one I/O command. Returns 0, an NBD error number, or `other bytes` if a read returned wrong
 * data.
 * @throws Error if the command's syntax is not supported.
 */
async function runIoCommand(client: RawClient, command: string): Promise<number | string> {
  if (command === 'flush') {
    client.send(encodeRequest({ type: COMMAND.FLUSH }));
    return (await client.readReply()).error;
  }
  const [, verb, byte, offsetText = '', size = ''] =
    /^(read|write) -P (\d+) (\w+) (\w+)$/.exec(command) ?? [];
  if (verb === undefined) throw new Error(`unsupported I/O command: ${command}`);
  const [start = 0, bytes = 0] = [parseSize(offsetText), parseSize(size)];
  const pattern = Buffer.alloc(Math.min(bytes, PATTERN_BYTES), Number(byte));
  for (let done = 0; done < bytes; done += MAX_REQUEST_BYTES) {
    const length = Math.min(MAX_REQUEST_BYTES, bytes - done);
    const type = verb === 'write' ? COMMAND.WRITE : COMMAND.READ;
    client.socket.cork();
    client.send(encodeRequest({ type, offset: start + done, length }));
    if (verb === 'write') {
      for (let left = length; left > 0; left -= pattern.length)
        client.send(pattern.subarray(0, left));
    }
    client.socket.uncork();
    const { error } = await client.readReply();
    if (error !== 0) return error;
    if (verb === 'read' && !(await receivePattern(client, pattern, length))) return 'other bytes';
  }
  return 0;
}

/** Receives `length` bytes, and returns whether all of them equal the fill byte of `pattern`. */
async function receivePattern(
  client: RawClient,
  pattern: Buffer,
  length: number,
): Promise<boolean> {
  let isEqual = true;
  let left = length;
  while (left > 0) {
    const piece = await client.readUpTo(Math.min(left, pattern.length));
    isEqual &&= piece.equals(pattern.subarray(0, piece.length));
    left -= piece.length;
  }
  return isEqual;
}

/** Fills a range of the device `data` with `byte`, and flushes. */
export function write(byte: number, offsetMib: number, lengthMib: number): Promise<void> {
  return expectIo('data', `write -P ${byte} ${offsetMib}M ${lengthMib}M`, 'flush');
}

/** Expects a range of the device `data` to be filled with `byte`. */
export function expectPattern(byte: number, offsetMib: number, lengthMib: number): Promise<void> {
  return expectIo('data', `read -P ${byte} ${offsetMib}M ${lengthMib}M`);
}

/** Writes `text` directly into a file, bypassing the daemon, in order to simulate corruption. */
export function overwrite(file: string, offset: number, text: string): void {
  const fd = openSync(file, 'r+');
  writeSync(fd, text, offset);
  closeSync(fd);
}

/** Returns the data area of a leg file, without the metadata that follows it. */
export const readLegData = (leg: string, bytes = DEVICE_BYTES): Buffer => readFileStart(leg, bytes);

/** Expects the first DEVICE_BYTES of the leg files to be identical. */
export function expectEqualData(...[first = '', ...others]: readonly string[]): void {
  const image = new FileImage(first, DEVICE_BYTES);
  expect(image.sizeBytes).toBe(DEVICE_BYTES);
  expect(others.filter((other) => !image.matches(other))).toEqual([]);
}

/**
 * Makes the daemon unable to save the device's record, the JSON file in the state directory from
 * which it restarts the device. The daemon writes a temporary file first, so this function creates
 * a directory at the temporary file's path. Returns the path of that directory. Removing the
 * directory ends the fault.
 */
export async function blockRecordWrites(name: string): Promise<string> {
  const blockerPath = `state/devices/${name}.json.tmp`;
  // Wait if the path exists, because the daemon may be writing the temporary file at this moment.
  await pollUntil(() => {
    if (existsSync(blockerPath)) return false;
    mkdirSync(blockerPath);
    return true;
  });
  return blockerPath;
}
