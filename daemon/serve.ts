/**
 * Implements `dmio serve`: the ordinary daemon in the foreground, with one device and a temporary state
 * directory. A run inherits nothing from the previous one but the metadata on the legs, so a start after
 * a crash is like `dmio assemble` on another host.
 */
import { lstatSync, mkdtempSync, readdirSync, rmSync } from 'node:fs';
import { tmpdir } from 'node:os';
import { dirname, join, resolve } from 'node:path';
import { isSystemError, isOperationalError } from '../core/base/expected-errors.ts';
import { ControlError } from '../core/control/error.ts';
import { listAccessWarnings } from './service/config/access-warnings.ts';
import { loadConfig, NO_CONFIG } from './service/config/load.ts';
import { openLog, type DaemonLog } from './host/log/log.ts';
import type { ListenAddress } from './nbd/server/address.ts';
import { validateSocketPath, takeListenFds } from './nbd/server/listen.ts';
import { describeError } from './host/os/system-error.ts';
import { resolveSettings } from './service/command-line.ts';
import { chooseCommand, type ServedDevice } from './service/create-or-assemble.ts';
import { Daemon, toNetworkSettings, type DaemonSettings } from './service/daemon.ts';
import { runUntilStopped, SignalHandlers, exitOnUncaughtException } from './service/process.ts';
import { StateStore } from './state/store.ts';

const STATE_DIR_PREFIX = 'dmio-serve-';

/** The command-line options of `dmio serve` that do not describe the device. */
export interface ServeOptions {
  readonly socket?: string;
  readonly port?: number;
  /** The address for `port`. The default is 127.0.0.1. */
  readonly bind?: string;
  /** The path of a config file. By default, no file is read. */
  readonly config?: string;
  /** Print the startup line, which contains the name and URI of the device, as JSON. */
  readonly json?: boolean;
  /** The path of an optional control socket for other `dmio` commands. */
  readonly control?: string;
}

/**
 * Serves the device until SIGTERM, SIGINT or SIGHUP arrives, and returns the exit code. Prints the
 * device's name and URI on stdout once clients can connect.
 * @throws ControlError if the options are invalid or the daemon cannot start
 */
export async function serve(device: ServedDevice, options: ServeOptions): Promise<number> {
  const listen = toListenAddresses(options);
  const config =
    options.config === undefined ? NO_CONFIG : loadConfig(options.config, false, 'usable');
  const command = await chooseCommand(device);
  const log = openLog(config['log-level'] ?? 'warn');
  for (const warning of listAccessWarnings(config, [], (name) => name === device.name))
    log.warn({}, warning);
  const signals = new SignalHandlers();
  exitOnUncaughtException(log);
  // Zeroing the legs of a new mirror can take hours, so a signal must interrupt the command.
  const interrupt = new AbortController();
  void signals.stopRequested.then(() => interrupt.abort());
  const stateDir = createStateDir();
  try {
    removeAbandonedStateDirs(dirname(stateDir));
    // The config file may be that of a running dmiod, whose addresses and identity must not be used.
    const ownConfig = { ...config, peers: undefined, metrics: undefined };
    const settings: DaemonSettings = {
      ...resolveSettings({ listen, stateDir }, ownConfig),
      // The user can open the legs anyway, so --port needs no config file for that user's own clients.
      network: { ...toNetworkSettings(ownConfig, false), trustsOwnUser: true },
      control: options.control === undefined ? null : resolve(options.control),
      initialDevice: { name: device.name, command, signal: interrupt.signal },
    };
    const daemon = await Daemon.start(settings, log).catch((error: unknown) => {
      throw addServeHint(error);
    });
    const ready = (): void => {
      // With socket activation, the parent process knows the address and owns stdout.
      if (listen[0]?.kind !== 'fd') printUri(daemon, device.name, options);
    };
    const running = { stop: () => stopPermanently(daemon), progress: () => daemon.progress() };
    return await runUntilStopped(running, { log, signals, ready });
  } finally {
    removeStateDir(stateDir, log);
  }
}

/** Completes a refusal whose remedy needs a running daemon, which the user of `dmio serve` lacks. */
function addServeHint(error: unknown): unknown {
  if (!(error instanceof ControlError)) return error;
  const { code, message, refusal } = error;
  const withHint = (hint: string) => new ControlError(code, `${message}. ${hint}`, refusal);
  if (refusal?.code === 'split-brain')
    return withHint('Give the same --control PATH to dmio serve and to that command');
  if (refusal?.code === 'only-stale-legs' || refusal?.code === 'all-legs-modified')
    return withHint(
      'To do that without dmiod, run: dmio zero-superblock LEG. Then serve with --mirror LEG NEW --create --from LEG',
    );
  return error;
}

function printUri(daemon: Daemon, name: string, { json }: ServeOptions): void {
  const uri = daemon.findClientUri(name) ?? '';
  const line = json === true ? JSON.stringify({ name, uri }) : `serving ${name} at ${uri}`;
  process.stdout.write(`${line}\n`);
}

/**
 * Like `Daemon.stop`, but also releases the remote legs, because no later daemon will have the records
 * with which `dmio remove` could do that.
 */
async function stopPermanently(daemon: Daemon): Promise<readonly string[]> {
  const devices = daemon.manager.devices.listRunning();
  const unflushed = await daemon.stop();
  await Promise.all(devices.map((device) => device.currentLegs.releaseClaims()));
  return unflushed;
}

/** @throws ControlError with code `io` */
function createStateDir(): string {
  try {
    return mkdtempSync(resolve(tmpdir(), STATE_DIR_PREFIX));
  } catch (error) {
    throw new ControlError(
      'io',
      `cannot create a temporary state directory in ${tmpdir()}: ${describeError(error)}. ` +
        'Set TMPDIR to a writable directory with free space',
    );
  }
}

function removeStateDir(dir: string, log: DaemonLog): void {
  try {
    rmSync(dir, { recursive: true, force: true });
  } catch (error) {
    log.warn({ dir, why: describeError(error) }, 'cannot remove the temporary state directory');
  }
}

/** Removes the state directories in `parent` that killed servers of this user have left behind. */
function removeAbandonedStateDirs(parent: string): void {
  for (const dir of listStateDirs(parent)) {
    try {
      const stats = lstatSync(dir);
      if (!stats.isDirectory() || stats.uid !== process.geteuid?.()) continue;
      // A server that has not recorded its device yet may be about to lock its directory.
      if (readdirSync(join(dir, 'devices')).length === 0) continue;
      StateStore.open(dir).close();
      rmSync(dir, { recursive: true });
    } catch (error) {
      // A running server has locked the directory, or is creating or removing it.
      if (!isOperationalError(error)) throw error;
    }
  }
}

function listStateDirs(parent: string): readonly string[] {
  try {
    const names = readdirSync(parent).filter((name) => name.startsWith(STATE_DIR_PREFIX));
    return names.map((name) => join(parent, name));
  } catch (error) {
    if (!isSystemError(error)) throw error;
    // A shared temporary directory can be writable without being readable.
    return [];
  }
}

/**
 * Returns the address that `socket` or `port` specifies. Without either, returns the sockets that the
 * process has inherited: in `nbdinfo -- [ dmio serve --linear a.img ]`, nbdinfo creates the socket.
 * Removes the LISTEN_* variables from the environment.
 * @throws ControlError with code `bad-argument`
 */
function toListenAddresses({ socket, port, bind }: ServeOptions): ListenAddress[] {
  const inherited = takeListenFds(process.env, process.pid);
  const givenCount = [socket, port].filter((value) => value !== undefined).length;
  if (givenCount > 1 || givenCount + inherited.length === 0)
    throw new ControlError('bad-argument', 'specify either --socket PATH or --port PORT');
  if (bind !== undefined && port === undefined)
    throw new ControlError('bad-argument', '--bind requires --port');
  if (socket !== undefined) {
    const error = validateSocketPath(resolve(socket));
    if (error !== undefined) throw new ControlError('bad-argument', error);
    return [{ kind: 'unix', path: socket }];
  }
  if (port === undefined) return [...inherited];
  if (port > 65535)
    throw new ControlError('bad-argument', `the port must be at most 65535, got ${port}`);
  return [{ kind: 'tcp', host: bind ?? '127.0.0.1', port }];
}
