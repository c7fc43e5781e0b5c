/** `dmiod`: options over config file over defaults, then a daemon until a signal comes. */
import { resolve } from 'node:path';
import { Command, CommanderError, InvalidArgumentError, Option } from 'commander';
import { ControlError, EXIT, oneLine } from '../../core/control/error.ts';
import { VERSION } from '../../core/control/version.ts';
import { reflow } from '../../core/control/reflow.ts';
import { DEFAULT_CONFIG_FILE, loadConfig } from '../config/load.ts';
import { remoteMetricsProblem } from '../config/network.ts';
import { LOG_LEVELS } from '../config/schema.ts';
import type { Config, LogLevel } from '../config/schema.ts';
import { linkRecord } from '../attach/attach-state.ts';
import { Daemon, networkOf } from './daemon.ts';
import type { Settings } from './daemon.ts';
import { DEFAULT_RETURN } from '../devices/manage/auto-re-add.ts';
import { LISTEN_FORMAT, parseListen, takeListenFds } from '../net/listen.ts';
import { takeIoFlusherMark } from '../os/io-flusher.ts';
import { openLog } from '../log/log.ts';
import { METRICS_FORMAT, parseMetrics, type MetricsAddress } from '../monitoring/metrics.ts';
import type { ListenAddress } from '../net/address.ts';
import { openNotifier } from '../os/sd-notify.ts';
import { runUntilStopped, Signals, stopOnDefect } from './process.ts';
import { ENGINES, type Engine } from '../uring/select-engine.ts';
import { reportHealth } from './systemd-status.ts';

const DEFAULTS = {
  control: '/run/dmiod/control.sock',
  stateDir: '/var/lib/dmiod',
  listen: { kind: 'unix', path: '/run/dmiod/nbd.sock' },
  logLevel: 'info',
} as const;

const FLUSHER =
  'PR_SET_IO_FLUSHER is set, so attaching devices on this host is safe under memory pressure';
const NO_FLUSHER =
  'cannot set PR_SET_IO_FLUSHER (requires CAP_SYS_RESOURCE); a device ' +
  'attached on this host may deadlock under memory pressure';

interface Options {
  config?: string;
  control?: string;
  stateDir?: string;
  listen?: ListenAddress[];
  metrics?: MetricsAddress;
  allowRemoteMetrics?: boolean;
  engine?: Engine;
  logLevel?: LogLevel;
  allowPlainTcp?: boolean;
  checkConfig?: boolean;
}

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
      '--state-dir <DIR>',
      `directory for device records and other persistent state (default: ${DEFAULTS.stateDir})`,
    )
    .option(
      '--listen <ADDRESS>',
      `address for NBD clients: ${LISTEN_FORMAT}; may be repeated (default: unix:${DEFAULTS.listen.path})`,
      addListen,
    )
    .option(
      '--metrics <HOST:PORT>',
      'serve Prometheus metrics at http://HOST:PORT/metrics (default: off)',
      metricsOption,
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
      engineOption,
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
        write(`dmiod: ${oneLine(text.trim().replace(/^error: /, ''))}\n`);
      },
    });
}

function addListen(text: string, before: ListenAddress[] | undefined): ListenAddress[] {
  const address = parseListen(text);
  if (address === undefined) throw new InvalidArgumentError(`Expected ${LISTEN_FORMAT}.`);
  return [...(before ?? []), address];
}

function metricsOption(text: string): MetricsAddress {
  const address = parseMetrics(text);
  if (address === undefined) throw new InvalidArgumentError(`Expected ${METRICS_FORMAT}.`);
  return address;
}

function engineOption(text: string): Engine {
  const engine = ENGINES.find((name) => name === text);
  if (engine !== undefined) return engine;
  throw new InvalidArgumentError(`Expected one of ${ENGINES.join(', ')}.`);
}

/** What a daemon is started with: options before the config file before defaults. */
export function settingsOf(
  options: Options,
  config: Config,
): Settings & { readonly stateDir: string } {
  const fromSystemd: readonly ListenAddress[] = takeListenFds(process.env, process.pid);
  const byDefault = fromSystemd.length > 0 ? [] : [DEFAULTS.listen];
  const listen = [...fromSystemd, ...(options.listen ?? config.listen ?? byDefault)];
  const mode = config['socket-mode'];
  return {
    control: resolve(options.control ?? config.control ?? DEFAULTS.control),
    stateDir: resolve(options.stateDir ?? config['state-dir'] ?? DEFAULTS.stateDir),
    listen: listen.map((one) => placed(one, mode)),
    metrics: metricsOf(options, config),
    devices: config.device,
    network: networkOf(config, options.allowPlainTcp === true),
    engine: options.engine ?? config.engine ?? 'auto',
    legReturn: {
      isAutomatic: config['auto-re-add'] ?? DEFAULT_RETURN.isAutomatic,
      delayMs: 1000 * (config['re-add-delay'] ?? DEFAULT_RETURN.delayMs / 1000),
    },
    first: null,
    hooks: config.hooks,
  };
}

/** @throws ControlError bad-argument */
function metricsOf(options: Options, config: Config): MetricsAddress | null {
  const { metrics } = options;
  // What the file says was judged when it was read.
  if (metrics === undefined) return config.metrics ?? null;
  const isAllowed = options.allowRemoteMetrics === true || config['allow-remote-metrics'] === true;
  const problem = isAllowed ? undefined : remoteMetricsProblem(metrics.host);
  if (problem !== undefined) throw new ControlError('bad-argument', `--metrics: ${problem}`);
  return metrics;
}

function logLevelOf(options: Options, config: Config): LogLevel {
  return options.logLevel ?? config['log-level'] ?? DEFAULTS.logLevel;
}

/** A unix socket with its whole path, and its rights where the config file says them. */
function placed(address: ListenAddress, mode: number | undefined): ListenAddress {
  if (address.kind !== 'unix') return address;
  return { ...address, path: resolve(address.path), ...(mode !== undefined && { mode }) };
}

async function run(options: Options): Promise<number> {
  // A clock that is wrong at boot makes no certificate a reason not to start.
  const tlsFiles = options.checkConfig === true ? 'valid' : 'usable';
  const config = loadConfig(options.config, options.allowPlainTcp, tlsFiles);
  if (options.checkConfig === true) {
    process.stdout.write('OK\n');
    return EXIT.DONE;
  }
  const log = openLog(logLevelOf(options, config));
  const isFlusher = takeIoFlusherMark(process.env);
  const notifier = openNotifier(process.env, process.pid);
  const signals = new Signals();
  stopOnDefect(log);
  const settings = settingsOf(options, config);
  linkRecord(process.env['RUNTIME_DIRECTORY'], settings.stateDir, log);
  const daemon = await Daemon.start(settings, log, (device) => notifier.starting(device));
  log.info({ isFlusher }, isFlusher ? FLUSHER : NO_FLUSHER);
  const running = new AbortController();
  if (notifier.isConnected)
    void reportHealth(daemon.manager, (text) => notifier.status(text), log, running.signal);
  notifier.ready();
  const reload = async (): Promise<void> => {
    notifier.reloading();
    try {
      // Files of [tls] that cannot be used keep nothing else from being taken over.
      const changed = loadConfig(options.config, options.allowPlainTcp);
      log.setLevel(logLevelOf(options, changed));
      await daemon.reload(changed);
    } catch (error) {
      const reason = error instanceof Error ? error.message : String(error);
      log.error({ reason }, 'cannot reload the config file');
    }
    notifier.ready();
  };
  const stopping = (): void => {
    running.abort();
    notifier.stopping();
  };
  return runUntilStopped(daemon, { log, signals, reload, stopping });
}

function exitOf(error: unknown): number {
  if (error instanceof CommanderError) return error.exitCode === 0 ? EXIT.DONE : EXIT.USAGE;
  const message = error instanceof Error ? error.message : String(error);
  process.stderr.write(`dmiod: ${oneLine(message)}\n`);
  return error instanceof ControlError ? error.exit : EXIT.FAILED;
}

/** Runs until a signal; fulfilled with the exit code. */
export async function main(): Promise<number> {
  try {
    return await run(makeProgram().parse().opts());
  } catch (error) {
    return exitOf(error);
  }
}
