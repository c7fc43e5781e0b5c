/**
 * The command line of `dmiod`. Parses the options, loads the config file, and runs the daemon until
 * a signal stops it. Options override the config file, which overrides the defaults.
 */
import { statSync } from 'node:fs';
import { join, resolve } from 'node:path';
import { isDeepStrictEqual } from 'node:util';
import { ENABLED_UNITS_DIR } from '../nbd/attach/boot-attachments.ts';
import { Command, CommanderError, InvalidArgumentError, Option } from 'commander';
import { isSystemError } from '../../core/base/expected-errors.ts';
import {
  ControlError,
  EXIT,
  escapeControlChars,
  getErrorMessage,
} from '../../core/control/error.ts';
import { VERSION } from '../../core/control/version.ts';
import { reflow } from '../../core/control/reflow.ts';
import {
  DEFAULT_CONFIG_FILE,
  DEFAULT_STATE_DIR,
  loadConfig,
  parseConfig,
  readConfigText,
} from './config/load.ts';
import { listAccessWarnings } from './config/access-warnings.ts';
import { validateMetricsHost } from './config/network.ts';
import { toPeers } from './config/peers.ts';
import { LOG_LEVELS, type LogLevel } from '../host/log/levels.ts';
import type { Config } from './config/schema.ts';
import type { WitnessCheck } from '../../core/control/status.ts';
import { checkWitness } from '../witness/check.ts';
import { AcceptedConfig } from './accepted-config.ts';
import { Daemon, toNetworkSettings } from './daemon.ts';
import type { DaemonSettings } from './daemon.ts';
import { chooseLegWaitMs } from '../devices/startup/late-disks.ts';
import { DEFAULT_RE_ADD_POLICY } from '../devices/membership/auto-re-add.ts';
import { LISTEN_FORMAT, parseListenAddress, takeListenFds } from '../nbd/server/listen.ts';
import { consumeIoFlusherEnv } from '../host/os/io-flusher.ts';
import { lockCode } from '../host/os/memory-lock.ts';
import { openLog } from '../host/log/log.ts';
import {
  METRICS_FORMAT,
  parseMetricsAddress,
  type MetricsAddress,
} from '../devices/monitoring/metrics.ts';
import type { ListenAddress } from '../nbd/server/address.ts';
import { pingThreads } from '../engine/worker/threads.ts';
import { openNotifier } from '../host/os/sd-notify.ts';
import { runUntilStopped, SignalHandlers, exitOnUncaughtException } from './process.ts';
import { ENGINES, type EngineOption } from '../engine/uring/select-engine.ts';
import { reportHealth } from './systemd-status.ts';
import { withTimeout } from '../host/os/timing.ts';

const DEFAULTS = {
  control: '/run/dmiod/control.sock',
  stateDir: DEFAULT_STATE_DIR,
  listen: { kind: 'unix', path: '/run/dmiod/nbd.sock' },
  logLevel: 'info',
} as const;

/**
 * How long systemd's READY=1 waits for the devices, so that they are normally running when `systemctl
 * start` returns. The wait is short because it delays the units of all devices, whereas a unit that
 * needs a slow device waits in its own command or NBD connection.
 */
const READY_GRACE_MS = 5000;

const IO_FLUSHER_MESSAGE = 'PR_SET_IO_FLUSHER is set';
const NO_IO_FLUSHER_MESSAGE =
  'cannot set PR_SET_IO_FLUSHER (requires CAP_SYS_RESOURCE); a device ' +
  'attached on this host may deadlock under memory pressure';
const NO_LOCK_MESSAGE =
  'cannot lock the code in memory (requires LimitMEMLOCK=infinity); a device ' +
  'attached on this host may stall under memory pressure';

interface Options {
  config?: string;
  control?: string;
  statusSocket?: string;
  stateDir?: string;
  hostName?: string;
  listen?: ListenAddress[];
  metrics?: MetricsAddress;
  allowRemoteMetrics?: boolean;
  engine?: EngineOption;
  logLevel?: LogLevel;
  allowPlainTcp?: boolean;
  checkConfig?: boolean;
}

/** Returns the command-line parser, which throws instead of exiting the process. */
export function makeProgram(): Command {
  return new Command('dmiod')
    .description(
      reflow(`
        Provide software RAID 1 in user space and serve the mirrors as block devices over NBD. The
        daemon runs in the foreground and is managed with dmio. Command-line options override the
        configuration file; see dmiod(8) and dmiod.toml(5).
      `),
    )
    .version(VERSION)
    .option('--config <FILE>', `configuration file (default: ${DEFAULT_CONFIG_FILE}, if it exists)`)
    .option(
      '--control <PATH>',
      `control socket for dmio; access to it is equivalent to root access (default: ${DEFAULTS.control})`,
    )
    .option(
      '--status-socket <PATH>',
      'read-only control socket, for dmio status, events and monitor',
    )
    .option(
      '--state-dir <DIR>',
      `directory for device records and other persistent state (default: ${DEFAULTS.stateDir})`,
    )
    .option(
      '--listen <ADDRESS>',
      `address for NBD clients: ${LISTEN_FORMAT}; may be repeated (default: unix:${DEFAULTS.listen.path})`,
      parseListenOption,
    )
    .option('--host-name <NAME>', 'name of this host in [peers] (default: the host name)')
    .option(
      '--metrics <HOST:PORT>',
      'serve Prometheus metrics at http://HOST:PORT/metrics (default: off)',
      parseMetricsOption,
    )
    .option(
      '--allow-remote-metrics',
      'allow a non-loopback --metrics address; the endpoint has no authentication',
    )
    .option(
      '--engine <ENGINE>',
      reflow(`
        I/O engine: "uring" (io_uring), "node" (thread pool) or "auto" (io_uring if available) (default:
        auto)
      `),
      parseEngineOption,
    )
    .addOption(
      new Option(
        '--log-level <LEVEL>',
        `minimum severity of log messages; the default is "${DEFAULTS.logLevel}"`,
      ).choices(LOG_LEVELS),
    )
    .option('--allow-plain-tcp', 'allow listening on a non-loopback address without requiring TLS')
    .option('--check-config', 'validate the configuration file, print OK or the error, and exit')
    .allowExcessArguments(false)
    .addHelpText('after', '\nExample:\n  dmiod --state-dir ./state --listen unix:./nbd.sock')
    .exitOverride()
    .configureOutput({
      outputError: (text, write) => {
        write(`dmiod: ${escapeControlChars(text.trim().replace(/^error: /, ''))}\n`);
      },
    });
}

function parseListenOption(text: string, previous: ListenAddress[] | undefined): ListenAddress[] {
  const address = parseListenAddress(text);
  if (address === undefined) throw new InvalidArgumentError(`Expected ${LISTEN_FORMAT}.`);
  return [...(previous ?? []), address];
}

function parseMetricsOption(text: string): MetricsAddress {
  const address = parseMetricsAddress(text);
  if (address === undefined) throw new InvalidArgumentError(`Expected ${METRICS_FORMAT}.`);
  return address;
}

function parseEngineOption(text: string): EngineOption {
  const engine = ENGINES.find((name) => name === text);
  if (engine !== undefined) return engine;
  throw new InvalidArgumentError(`Expected one of ${ENGINES.join(', ')}.`);
}

/**
 * Merges the options, the config file and the defaults into the daemon's settings. The daemon
 * listens on the sockets passed by systemd and on the configured addresses. The default address is
 * used only if there are neither. Removes the LISTEN_* variables from the environment, so only the
 * first call sees those sockets.
 */
export function resolveSettings(options: Options, config: Config): DaemonSettings {
  const fromSystemd: readonly ListenAddress[] = takeListenFds(process.env, process.pid);
  const defaultListen = fromSystemd.length > 0 ? [] : [DEFAULTS.listen];
  const listen = [...fromSystemd, ...(options.listen ?? config.listen ?? defaultListen)];
  const mode = config['socket-mode'];
  return {
    control: resolve(options.control ?? config.control ?? DEFAULTS.control),
    ...(options.statusSocket !== undefined && { statusSocket: resolve(options.statusSocket) }),
    stateDir: resolve(options.stateDir ?? config['state-dir'] ?? DEFAULTS.stateDir),
    listen: listen.map((one) => resolveSocketAddress(one, mode)),
    metrics: resolveMetricsAddress(options, config),
    network: toNetworkSettings(config, options.allowPlainTcp === true, options.hostName),
    engine: options.engine ?? config.engine ?? 'auto',
    autoReAdd: {
      isAutomatic: config['auto-re-add'] ?? DEFAULT_RE_ADD_POLICY.isAutomatic,
      delayMs: 1000 * (config['re-add-delay'] ?? DEFAULT_RE_ADD_POLICY.delayMs / 1000),
    },
  };
}

function resolveMetricsAddress(options: Options, config: Config): MetricsAddress | null {
  const { metrics } = options;
  // If the command line gives no metrics address, use the one from the config file, which was
  // validated when the file was loaded.
  if (metrics === undefined) return config.metrics ?? null;
  const isAllowed = options.allowRemoteMetrics === true || config['allow-remote-metrics'] === true;
  const error = isAllowed ? undefined : validateMetricsHost(metrics.host);
  if (error !== undefined) throw new ControlError('bad-argument', `--metrics: ${error}`);
  return metrics;
}

function resolveLogLevel(options: Options, config: Config): LogLevel {
  return options.logLevel ?? config['log-level'] ?? DEFAULTS.logLevel;
}

function resolveSocketAddress(address: ListenAddress, mode: number | undefined): ListenAddress {
  if (address.kind !== 'unix') return address;
  return { ...address, path: resolve(address.path), ...(mode !== undefined && { mode }) };
}

/**
 * With `--check-config`, validates the config file, prints OK and returns. Otherwise runs the
 * daemon until SIGTERM or SIGINT, and reports its state and health to systemd. SIGHUP reloads the
 * config file and the log level; a failed reload is only logged. Returns the exit code.
 * @throws ControlError if the config file is invalid or the daemon cannot start
 */
async function run(options: Options): Promise<number> {
  if (options.checkConfig === true) return checkConfig(options);
  const [runtimeDir] = process.env['RUNTIME_DIRECTORY']?.split(':') ?? [];
  const accepted = new AcceptedConfig(runtimeDir);
  const fallback = accepted.takeFallback();
  try {
    return await serve(options, { runtimeDir, accepted, fallback });
  } catch (error) {
    if (fallback === undefined) accepted.onStartFailed();
    throw error;
  }
}

async function checkConfig(options: Options): Promise<number> {
  // Only this checks the validity period of certificates, so that a wrong clock at boot cannot
  // prevent a start.
  const config = loadConfig(options.config, options.allowPlainTcp, 'valid');
  const stateDir = options.stateDir ?? config['state-dir'] ?? DEFAULTS.stateDir;
  // A user who cannot see the records gets no warning about devices.
  const hasRecord = (name: string): boolean => {
    try {
      return (
        statSync(join(stateDir, 'devices', `${name}.json`), { throwIfNoEntry: false }) !== undefined
      );
    } catch (error) {
      if (!isSystemError(error)) throw error;
      return true;
    }
  };
  for (const warning of listAccessWarnings(
    config,
    options.listen ?? config.listen ?? [],
    hasRecord,
  ))
    process.stderr.write(`dmiod: warning: ${warning}\n`);
  const witness = config.peers && toPeers(config.peers, options.hostName).witness;
  if (!reportWitness(await checkWitness(witness ?? null))) return EXIT.FAILED;
  process.stdout.write('OK\n');
  return EXIT.DONE;
}

/**
 * Prints the problems, and returns false if the configuration is certainly wrong. A witness that may just
 * be down causes only a warning, because `systemctl reload` and package upgrades run this check.
 */
function reportWitness(checks: readonly WitnessCheck[]): boolean {
  for (const { result, message } of checks) {
    if (result === 'ok') continue;
    process.stderr.write(`dmiod: ${result === 'misconfigured' ? '' : 'warning: '}${message}\n`);
  }
  return checks.every(({ result }) => result !== 'misconfigured');
}

interface Start {
  readonly runtimeDir: string | undefined;
  readonly accepted: AcceptedConfig;
  /** The text to use in place of the config file. */
  readonly fallback: string | undefined;
}

async function serve(options: Options, { runtimeDir, accepted, fallback }: Start): Promise<number> {
  const file = options.config ?? DEFAULT_CONFIG_FILE;
  const text = fallback ?? readConfigText(options.config);
  const config = parseConfig(file, text, options.allowPlainTcp, 'usable');
  const log = openLog(resolveLogLevel(options, config));
  const isFlusher = consumeIoFlusherEnv(process.env);
  const lockError = lockCode();
  const notifier = openNotifier(process.env, process.pid, pingThreads);
  const signals = new SignalHandlers();
  exitOnUncaughtException(log);
  const settings = resolveSettings(options, config);
  // The units run `dmio` without --control, so they concern only the daemon with the default socket.
  const enabledUnitsDir = settings.control === DEFAULTS.control ? ENABLED_UNITS_DIR : undefined;
  const daemon = await Daemon.start(
    { ...settings, runtimeDir, enabledUnitsDir, legWaitMs: await chooseLegWaitMs(runtimeDir) },
    log,
  );
  const accept = (acceptedText: string): void =>
    accepted.save(acceptedText, () =>
      parseConfig(file, acceptedText, options.allowPlainTcp, 'usable'),
    );
  accept(text);
  const logAccessWarnings = (current: Config): void => {
    const hasDevice = (name: string): boolean => daemon.manager.has(name);
    for (const warning of listAccessWarnings(current, daemon.addresses, hasDevice))
      log.warn({}, warning);
  };
  logAccessWarnings(config);
  if (fallback !== undefined) {
    log.error(
      { file },
      'the last start has failed while devices were attached, so the daemon uses its previous configuration. Correct the file, and run: systemctl restart dmiod',
    );
  }
  log.info({ isFlusher }, isFlusher ? IO_FLUSHER_MESSAGE : NO_IO_FLUSHER_MESSAGE);
  if (lockError !== null) log.info({ errno: lockError }, NO_LOCK_MESSAGE);
  const running = new AbortController();
  if (notifier.isConnected)
    void reportHealth(daemon.manager, (text) => notifier.status(text), log, running.signal);
  void withTimeout(daemon.started, READY_GRACE_MS).then(() => {
    if (!running.signal.aborted) notifier.ready();
  });
  const reload = async (): Promise<void> => {
    notifier.reloading();
    try {
      // The TLS files are not checked here, so that a bad certificate does not block the rest of
      // the reload.
      const newText = readConfigText(options.config);
      const newConfig = parseConfig(file, newText, options.allowPlainTcp);
      log.setLevel(resolveLogLevel(options, newConfig));
      accepted.endFallback();
      await daemon.reload(newConfig);
      accept(newText);
      logAccessWarnings(newConfig);
      if (!isDeepStrictEqual(newConfig.alerts, config.alerts))
        log.warn({}, 'changes to [alerts] take effect with: systemctl restart dmiod-monitor');
    } catch (error) {
      const reason = getErrorMessage(error);
      log.error({ reason }, 'cannot reload the config file');
    }
    notifier.ready();
  };
  const onStopping = (): void => {
    running.abort();
    notifier.stopping();
  };
  const code = await runUntilStopped(daemon, { log, signals, reload, onStopping });
  daemon.unlock();
  return code;
}

function reportFatalError(error: unknown): number {
  if (error instanceof CommanderError) return error.exitCode === 0 ? EXIT.DONE : EXIT.USAGE;
  const message = getErrorMessage(error);
  process.stderr.write(`dmiod: ${escapeControlChars(message)}\n`);
  return error instanceof ControlError ? error.exit : EXIT.FAILED;
}

/** Runs `dmiod` with the arguments of this process, and returns the exit code. */
export async function main(): Promise<number> {
  try {
    return await run(makeProgram().parse().opts());
  } catch (error) {
    return reportFatalError(error);
  }
}
