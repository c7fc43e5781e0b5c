/** `dmio serve`: a private daemon for one device, in the foreground, that remembers nothing. */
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
import { validateSocketPath, takeListenFds } from './net/listen.ts';
import { openLog } from './log/log.ts';
import { LogSink, openNonblockingStderr } from './log/sink.ts';
import { validateAccessRule } from './net/access.ts';
import type { ListenAddress } from './net/address.ts';
import { runUntilStopped, SignalHandlers, exitOnUncaughtException } from './service/process.ts';
import { ENGINES, type EngineOption } from './uring/select-engine.ts';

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
  /** The line that says where, as JSON. */
  readonly json?: boolean | undefined;
  /** Also serves a control socket there. */
  readonly control?: string | undefined;
}

/**
 * Serves until a signal, or with `stdio` until the client goes. Returns the exit code.
 * @throws ControlError nothing is left behind then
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
    // Who has opened the socket knows where it is, and stdout is his.
    if (settings.listen[0]?.kind !== 'fd') process.stdout.write(`${line}\n`);
  };
  const runOptions = options.stdio === true ? { ended: daemon.server.serveStdio() } : { ready };
  const code = await runUntilStopped(daemon, { log, signals, ...runOptions });
  warnAboutStaleLegs(daemon);
  return code;
}

/** The next `serve` of these legs copies the first over the others, and nobody but the user knows better. */
function warnAboutStaleLegs({ manager }: Daemon): void {
  const stale = [...manager.closing.finalStates.values()].flatMap(listOutOfSyncLegs);
  if (stale.length === 0) return;
  // Nobody waits for who does not read it.
  const stderr = new LogSink(openNonblockingStderr(), () => undefined);
  stderr.write(`${formatNotInSyncWarning(stale)}\n`);
  stderr.flushSync();
}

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
    // The same legs are served again and again: what they hold is then on all of them.
    content: create === true ? { kind: 'take' } : REFUSE_DIFFERENT,
    metadata: create === true ? 'start-or-new' : 'start',
  };
}

const REFUSE_DIFFERENT = {
  kind: 'refuse-different',
  hint:
    'the first leg would be copied over it. ' +
    'If it is an older copy of the first leg, use --create. Otherwise, erase it with wipefs -a',
} as const;

function toDaemonSettings(options: ServeOptions): Omit<DaemonSettings, 'initialDevice'> {
  const { socket, port, bind, stdio, control, engine } = options;
  const endpoints = [socket, port, stdio === true ? true : undefined];
  const endpointCount = endpoints.filter((endpoint) => endpoint !== undefined).length;
  // As nbdkit: `nbdinfo [ dmio serve --linear a.img ]` opens the socket itself.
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

/** The options say what the keys of the config file would. */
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
    throw new ControlError('bad-argument', '--tls needs --tls-certificates DIR or --tls-psk FILE');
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

/** What protects an export from strangers. */
const SECURITY_OPTIONS = [
  ['tls', '--tls'],
  ['tlsCertificates', '--tls-certificates'],
  ['tlsPsk', '--tls-psk'],
  ['tlsVerifyClients', '--tls-verify-clients'],
  ['allow', '--allow'],
  ['allowRead', '--allow-read'],
] as const;

/** Who started us may be inetd: nobody knows who the client is. A file and a terminal are no client at all. */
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
