/**
 * Implements `dmio serve`, which serves one device over NBD from a private daemon in the
 * foreground. This daemon has no config file and no state directory.
 */
import { fstatSync, readFileSync } from 'node:fs';
import { resolve } from 'node:path';
import { ControlError } from '../core/control/error.ts';
import { formatNotInSyncWarning } from '../core/control/status.ts';
import { resolveLegPath, resolvePathOptions } from './config/load.ts';
import { findMissingTlsSetting, TLS_MODE_NAMES, type NetworkSettings } from './config/network.ts';
import { Daemon } from './service/daemon.ts';
import type { DaemonSettings } from './service/daemon.ts';
import { listOutOfSyncLegs } from './devices/close.ts';
import { DEFAULT_RE_ADD_POLICY } from './devices/manage/auto-re-add.ts';
import type { DeviceRequest } from './devices/create/spec.ts';
import { DIFFERENT_LEG_REMEDY } from './legs/content.ts';
import { validateSocketPath, takeListenFds } from './net/listen.ts';
import { openLog } from './log/log.ts';
import { LogSink, openNonblockingStderr } from './log/sink.ts';
import { validateAccessRule } from './net/access.ts';
import type { ListenAddress } from './net/address.ts';
import { runUntilStopped, SignalHandlers, exitOnUncaughtException } from './service/process.ts';
import { ENGINES, type EngineOption } from './uring/select-engine.ts';

/** The command-line options of `dmio serve`. Sizes are in bytes. */
export interface ServeOptions {
  readonly mirror?: readonly string[];
  readonly linear?: string;
  readonly table?: string;
  readonly size?: number;
  readonly create?: boolean;
  readonly log?: string;
  readonly metadata?: string;
  readonly regionSize?: number;
  readonly readPolicy?: string;
  readonly cache?: readonly string[];
  readonly legTimeout?: readonly string[];
  readonly checksums?: 'on' | 'off';
  readonly verifyReads?: boolean;
  readonly assumeClean?: boolean;
  readonly name?: string;
  readonly socket?: string;
  readonly port?: number;
  readonly bind?: string;
  readonly stdio?: boolean;
  readonly readOnly?: boolean;
  readonly engine?: string;
  readonly tls?: string;
  readonly tlsCertificates?: string;
  readonly tlsPsk?: string;
  readonly tlsVerifyClients?: boolean;
  readonly allow?: readonly string[];
  readonly allowRead?: readonly string[];
  readonly allowPlainTcp?: boolean;
  /** Print the startup line, which contains the name and URI of the device, as JSON. */
  readonly json?: boolean | undefined;
  /** The path of an optional control socket for other `dmio` commands. */
  readonly control?: string | undefined;
}

/**
 * Serves the device until a signal arrives or, with `stdio`, until the client disconnects. Returns
 * the exit code.
 * @throws ControlError if the daemon cannot start, after undoing the creation of the device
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
 * Warns about legs that were out of sync at shutdown. Without stored leg states, the next `dmio
 * serve` copies the first leg over the others, so the user must know which leg is current.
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
 * Converts the options to a device request with absolute paths. The table `-` is read from stdin.
 */
function toDeviceRequest(options: ServeOptions): DeviceRequest {
  const { mirror, linear, table, create } = options;
  const cwd = process.cwd();
  const text = table === '-' ? readFileSync(0, 'utf8') : table;
  return {
    name: options.name ?? 'data',
    source: 'serve',
    mirror: mirror?.map((leg) => (leg === '' ? leg : resolveLegPath(leg, cwd))),
    linear: linear === undefined ? undefined : resolveLegPath(linear, cwd),
    ...resolvePathOptions({ ...options, table: text }, cwd),
    sizeBytes: options.size,
    regionSizeBytes: options.regionSize,
    readPolicy: options.readPolicy,
    checksums: options.checksums,
    verifyReads: options.verifyReads,
    assumeClean: options.assumeClean === true,
    readOnly: options.readOnly === true,
    mayCreate: create === true,
    createHint: 'to create it, use --create --size SIZE',
    // The same legs are often served repeatedly, so existing data is acceptable if it is the same
    // on all legs.
    content: create === true ? { kind: 'accept' } : REFUSE_DIFFERENT,
    metadata: create === true ? 'start-or-new' : 'start',
  };
}

const REFUSE_DIFFERENT = { kind: 'refuse-different', hint: DIFFERENT_LEG_REMEDY } as const;

/** Validates the endpoint options and returns the settings of the private daemon. */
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
    devices: {},
    engine: parseEngine(engine ?? 'auto'),
    autoReAdd: DEFAULT_RE_ADD_POLICY,
  };
}

/**
 * Validates the TLS and access options, and converts them to the equivalent config file settings.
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
 * Throws if `--stdio` cannot work as requested. Security options are rejected, because the parent
 * process may be inetd and the client cannot be identified. stdin and stdout must be sockets or
 * pipes, because a file or terminal cannot be an NBD client.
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

function parseEngine(text: string): EngineOption {
  const engine = ENGINES.find((name) => name === text);
  if (engine !== undefined) return engine;
  throw new ControlError('bad-argument', `engine ${text}: expected one of ${ENGINES.join(', ')}`);
}
