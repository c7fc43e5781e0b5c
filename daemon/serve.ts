/**
 * Implements `dmio serve`, which serves one device over NBD from a private daemon in the
 * foreground. This daemon has no config file and no state directory.
 */
import { fstatSync } from 'node:fs';
import { resolve } from 'node:path';
import { ControlError } from '../core/control/error.ts';
import { formatNotInSyncWarning } from '../core/control/status.ts';
import { resolveLegPath } from './config/load.ts';
import { findMissingTlsSetting, TLS_MODE_NAMES, type NetworkSettings } from './config/network.ts';
import { Daemon, type DaemonSettings } from './service/daemon.ts';
import { listOutOfSyncLegs } from './devices/close.ts';
import { DEFAULT_RE_ADD_POLICY } from './membership/auto-re-add.ts';
import type { DeviceRequest } from './create/spec.ts';
import { validateSocketPath, takeListenFds } from './net/listen.ts';
import { openLog } from './log/log.ts';
import { LogSink, openNonblockingStderr } from './log/sink.ts';
import { validateAccessRule } from './net/access.ts';
import type { ListenAddress } from './net/address.ts';
import { runUntilStopped, SignalHandlers, exitOnUncaughtException } from './service/process.ts';
import { ENGINES, type EngineOption } from './uring/select-engine.ts';
import type { GivenOptions } from '../core/control/options.ts';
import { parseMetadataOptions } from './spec/metadata.ts';

/** The command-line options of `dmio serve`. Sizes are in bytes. */
export interface ServeOptions {
  /** The legs of a RAID 1 mirror. Exactly one of `mirror` and `linear` must be set. */
  readonly mirror?: readonly string[];
  /** A single leg to serve without mirroring. */
  readonly linear?: string;
  readonly size?: number;
  /**
   * Create missing leg files. With `log` set to `native`, also write the metadata of a new mirror
   * if none exists.
   */
  readonly create?: boolean;
  /** Where the write-intent bitmap is: `native` (in dmiod's own metadata) or `core` (in memory). */
  readonly log?: string;
  /**
   * Where the metadata of the `native` log type is stored: `internal` (at the end of each leg) or
   * `external:DIR` (a file in DIR).
   */
  readonly metadata?: string;
  /** The amount of data that one bit of the write-intent bitmap covers. */
  readonly regionSize?: number;
  readonly options: GivenOptions;
  readonly writeMostly?: readonly string[];
  /** Skip the initial resync, because the user declares that the legs are identical. */
  readonly assumeClean?: boolean;
  /** The name of the device and its NBD export. The default is `data`. */
  readonly name?: string;
  readonly socket?: string;
  readonly port?: number;
  /** The address for `port`. The default is 127.0.0.1. */
  readonly bind?: string;
  /** Serve a single client on stdin and stdout instead of listening on `socket` or `port`. */
  readonly stdio?: boolean;
  readonly readOnly?: boolean;
  readonly engine?: string;
  /** The TLS mode: `off`, `selective` (the client chooses) or `required`. */
  readonly tls?: string;
  readonly tlsCertificates?: string;
  readonly tlsPsk?: string;
  readonly tlsVerifyClients?: boolean;
  /** Access rules, such as `uid:N`, for the clients that may read and write. */
  readonly allow?: readonly string[];
  /** Access rules for the clients that may only read. */
  readonly allowRead?: readonly string[];
  /** Allow listening on a non-loopback address without requiring TLS. */
  readonly allowPlainTcp?: boolean;
  /** Print the startup line, which contains the name and URI of the device, as JSON. */
  readonly json?: boolean | undefined;
  /** The path of an optional control socket for other `dmio` commands. */
  readonly control?: string | undefined;
}

/**
 * Serves the device until SIGTERM, SIGINT or SIGHUP arrives or, with `stdio`, until the client
 * disconnects. Returns the exit code.
 *
 * Prints the device's name and URI on stdout once clients can connect, except with `stdio` or when
 * the listening socket is inherited from the parent process (socket activation). After shutdown,
 * may print a warning about out-of-sync legs on stderr.
 * @throws ControlError if the options are invalid or the daemon cannot start. If the device starts
 *   but a socket cannot be opened, the device is stopped and any leg files that this call created
 *   are deleted.
 */
export async function serve(options: ServeOptions): Promise<number> {
  const request = toDeviceRequest(options);
  const log = openLog('warn');
  const signals = new SignalHandlers();
  exitOnUncaughtException(log);
  const settings = toDaemonSettings(options);
  const daemon = await Daemon.start(
    { ...settings, network: toNetworkSettings(options), initialDevice: request },
    log,
  );
  const { name } = request;
  const uri = daemon.findClientUri(name) ?? '';
  const line = options.json === true ? JSON.stringify({ name, uri }) : `serving ${name} at ${uri}`;
  const ready = (): void => {
    // Print nothing with socket activation, because the parent process knows the address and owns
    // stdout.
    if (settings.listen[0]?.kind !== 'fd') process.stdout.write(`${line}\n`);
  };
  const runOptions = options.stdio === true ? { ended: daemon.server.serveStdio() } : { ready };
  const code = await runUntilStopped(daemon, { log, signals, ...runOptions });
  warnAboutStaleLegs(daemon);
  return code;
}

/**
 * Prints one warning on stderr that lists the legs that were not in sync at shutdown. Prints
 * nothing if all legs were in sync.
 *
 * Only a mirror with the in-memory `core` log is reported, because the native log stores which
 * legs are in sync. With the `core` log, the next `dmio serve` copies the first leg over the
 * others, so listing a stale leg first would destroy the newer data.
 */
function warnAboutStaleLegs({ manager }: Daemon): void {
  const stale = [...manager.closing.finalStates.values()].flatMap(listOutOfSyncLegs);
  if (stale.length === 0) return;
  // Use nonblocking writes, so that the process can exit even if stderr is not being read.
  const stderr = new LogSink(openNonblockingStderr(), () => undefined);
  stderr.write(`${formatNotInSyncWarning(stale)}\n`);
  stderr.flushSync();
}

/**
 * Converts the options to a request for creating the device, with absolute paths.
 *
 * `--create` determines what may happen to the legs:
 *
 * - Without `--create`, all legs must exist, and the `native` log type requires existing metadata.
 * - With `--create`, missing leg files are created, and the `native` log type writes new metadata
 *   if none exists.
 *
 * If nothing records which legs are in sync, the initial resync copies the first leg over the
 * others. Startup therefore fails if another leg holds recognizable data, such as a filesystem, and
 * is not a copy of the first leg.
 * @throws ControlError if a leg name is invalid
 */
function toDeviceRequest(options: ServeOptions): DeviceRequest {
  const { mirror, linear, create } = options;
  const cwd = process.cwd();
  return {
    name: options.name ?? 'data',
    source: 'serve',
    mirror: mirror?.map((leg) => (leg === '' ? leg : resolveLegPath(leg, cwd))),
    linear: linear === undefined ? undefined : resolveLegPath(linear, cwd),
    metadataSpec: parseMetadataOptions(options, cwd),
    sizeBytes: options.size,
    regionSizeBytes: options.regionSize,
    options: options.options,
    writeMostly: options.writeMostly?.map((leg) => resolveLegPath(leg, cwd)),
    assumeClean: options.assumeClean === true,
    readOnly: options.readOnly === true,
    mayCreate: create === true,
  };
}

/**
 * Validates the endpoint options and returns the settings of the private daemon. Exactly one of
 * `socket`, `port` and `stdio` is required, unless the process has inherited listening sockets
 * through socket activation. Inherited sockets are used only if none of the three is given. Removes
 * the LISTEN_* variables from the environment.
 * @throws ControlError with code `bad-argument`
 */
function toDaemonSettings(options: ServeOptions): Omit<DaemonSettings, 'initialDevice'> {
  const { socket, port, bind, stdio, control, engine } = options;
  const endpoints = [socket, port, stdio === true ? true : undefined];
  const endpointCount = endpoints.filter((endpoint) => endpoint !== undefined).length;
  // Support socket activation as nbdkit does: in `nbdinfo [ dmio serve --linear a.img ]`, nbdinfo
  // creates the socket.
  const inheritedFds = takeListenFds(process.env, process.pid);
  if (endpointCount > 1 || (endpointCount === 0 && inheritedFds.length === 0)) {
    throw new ControlError(
      'bad-argument',
      'specify exactly one of --socket PATH, --port PORT and --stdio',
    );
  }
  if (stdio === true) checkStdio(options);
  if (bind !== undefined && port === undefined) {
    throw new ControlError('bad-argument', '--bind requires --port');
  }
  return {
    control: control === undefined ? null : resolve(control),
    stateDir: null,
    metrics: null,
    listen: endpointCount === 0 ? inheritedFds : toListenAddresses(socket, port, bind),
    engine: parseEngine(engine ?? 'auto'),
    autoReAdd: DEFAULT_RE_ADD_POLICY,
  };
}

/**
 * Validates the TLS and access options, and converts them to the equivalent config file settings.
 * The TLS mode defaults to `required` if certificates or pre-shared keys are given, and otherwise
 * to `off`.
 * @throws ControlError with code `bad-argument` if the mode is unknown, TLS has no keys, or an
 *   access rule is malformed or needs a TLS setting that is not enabled
 */
function toNetworkSettings(options: ServeOptions): NetworkSettings {
  const { tlsCertificates, tlsPsk, allow, allowRead } = options;
  const hasKeys = tlsCertificates !== undefined || tlsPsk !== undefined;
  const mode = TLS_MODE_NAMES.find(
    (word) => word === (options.tls ?? (hasKeys ? 'required' : 'off')),
  );
  if (mode === undefined) {
    const choices = TLS_MODE_NAMES.join(', ');
    throw new ControlError(
      'bad-argument',
      `--tls ${options.tls ?? ''}: expected one of ${choices}`,
    );
  }
  if (mode !== 'off' && !hasKeys) {
    throw new ControlError(
      'bad-argument',
      '--tls requires --tls-certificates DIR or --tls-psk FILE',
    );
  }
  const tls = {
    mode,
    certificates: tlsCertificates === undefined ? undefined : resolve(tlsCertificates),
    'psk-file': tlsPsk === undefined ? undefined : resolve(tlsPsk),
    'verify-clients': options.tlsVerifyClients === true,
  };
  for (const rule of [...(allow ?? []), ...(allowRead ?? [])]) {
    const error = validateAccessRule(rule);
    if (error !== undefined) throw new ControlError('bad-argument', `rule ${rule}: ${error}`);
    const missing = findMissingTlsSetting(rule, tls)?.option;
    if (missing !== undefined) {
      throw new ControlError('bad-argument', `rule ${rule} requires TLS and ${missing}`);
    }
  }
  return {
    config: {
      'allow-plain-tcp': options.allowPlainTcp === true,
      allow: allow === undefined ? undefined : [...allow],
      'allow-read': allowRead === undefined ? undefined : [...allowRead],
      tls,
    },
    devices: {},
  };
}

/** The options for authentication, encryption and access control, as pairs of property and flag. */
const SECURITY_OPTIONS = [
  ['tls', '--tls'],
  ['tlsCertificates', '--tls-certificates'],
  ['tlsPsk', '--tls-psk'],
  ['tlsVerifyClients', '--tls-verify-clients'],
  ['allow', '--allow'],
  ['allowRead', '--allow-read'],
] as const;

/**
 * Throws if `--stdio` cannot work as requested. Security options are rejected, because stdin and
 * stdout have no authentication or encryption. stdin and stdout must be sockets or pipes, because a
 * file or terminal cannot be an NBD client.
 */
function checkStdio(options: ServeOptions): void {
  const securityOption = SECURITY_OPTIONS.find(([key]) => options[key] !== undefined);
  if (securityOption !== undefined) {
    const reason =
      'standard input and output have no authentication or encryption. Use --socket or --port';
    throw new ControlError(
      'bad-argument',
      `${securityOption[1]} cannot be used with --stdio: ${reason}`,
    );
  }
  for (const [fd, name] of ['stdin', 'stdout'].entries()) {
    const stats = fstatSync(fd);
    if (stats.isSocket() || stats.isFIFO()) continue;
    const message = `--stdio requires ${name} to be a socket or a pipe`;
    throw new ControlError('bad-argument', message);
  }
}

/**
 * Returns a list of at most one address: the Unix socket if `socket` is given, otherwise the TCP
 * port on `bind` (127.0.0.1 by default). The list is empty if neither `socket` nor `port` is given,
 * which is the case with `--stdio`.
 * @throws ControlError with code `bad-argument` if the socket path is invalid or the port exceeds
 *   65535
 */
function toListenAddresses(
  socket: string | undefined,
  port: number | undefined,
  bind: string | undefined,
): readonly ListenAddress[] {
  if (socket !== undefined) {
    const error = validateSocketPath(resolve(socket));
    if (error !== undefined) throw new ControlError('bad-argument', error);
    return [{ kind: 'unix', path: resolve(socket) }];
  }
  if (port === undefined) return [];
  if (port > 65535)
    throw new ControlError('bad-argument', `the port must be at most 65535, got ${port}`);
  return [{ kind: 'tcp', host: bind ?? '127.0.0.1', port }];
}

/**
 * Returns the I/O engine that `text` names: `uring` (io_uring), `node` (thread pool) or `auto`.
 * @throws ControlError with code `bad-argument` for any other text
 */
function parseEngine(text: string): EngineOption {
  const engine = ENGINES.find((name) => name === text);
  if (engine !== undefined) return engine;
  throw new ControlError('bad-argument', `engine ${text}: expected one of ${ENGINES.join(', ')}`);
}
