/** The steps that `dmio monitor` takes before it watches the daemon. */
import { existsSync, watchFile } from 'node:fs';
import { isSystemError } from '../../../core/base/expected-errors.ts';
import { ControlError, EXIT } from '../../../core/control/error.ts';
import { describeError } from '../../../daemon/host/os/system-error.ts';
import { DEFAULT_CONFIG_FILE } from '../../../daemon/service/config/load.ts';
import {
  loadAlertConfig,
  mergeDestinations,
  parseDestinationOptions,
  type AlertConfig,
  type DestinationOptions,
} from './destinations.ts';
import { CONVERT_COMMAND, getOldFile } from './old-file.ts';
import { writeReport } from './report.ts';

const NO_CONFIG: AlertConfig = { mail: [], webhooks: [], run: [], errors: [] };
const OLD_FILE_POLL_MS = 1000;

interface StartOptions extends DestinationOptions {
  readonly config?: string;
  readonly user?: string;
  readonly test?: boolean;
}

/**
 * Reads the destinations, changes to `options.user`, and reports the destinations to `dmio doctor`. The
 * files are read first, so that neither that user nor the programs that it runs can read the webhook URLs.
 * @throws ControlError with code `bad-argument` for an invalid option
 */
export function startMonitor(options: StartOptions): AlertConfig {
  const { mail, webhook, webhookFile, run, user, test = false } = options;
  const testsService =
    test &&
    (mail ?? webhook ?? webhookFile ?? run) === undefined &&
    existsSync(DEFAULT_CONFIG_FILE);
  const file = options.config ?? (testsService ? DEFAULT_CONFIG_FILE : undefined);
  const config = file === undefined ? NO_CONFIG : loadAlertConfig(file);
  const destinations = mergeDestinations(parseDestinationOptions(options), config);
  if (user !== undefined) changeUser(user);
  if (file !== undefined && !test) watchOldFile(getOldFile(file));
  const [runtimeDir] = process.env['RUNTIME_DIRECTORY']?.split(':') ?? [];
  try {
    if (runtimeDir !== undefined && !test) writeReport(runtimeDir, destinations, config);
  } catch (error) {
    if (!isSystemError(error)) throw error;
    process.stderr.write(
      `cannot report the destinations to dmio doctor: ${describeError(error)}\n`,
    );
  }
  return { ...destinations, errors: config.errors };
}

/** Changes to the user and the group called `name`, and to that user's other groups. */
function changeUser(name: string): void {
  // @types/node lacks initgroups.
  const self = process as Required<NodeJS.Process> & {
    initgroups(user: string, group: string): void;
  };
  try {
    self.initgroups(name, name);
    self.setgid(name);
    self.setuid(name);
  } catch (error) {
    throw new ControlError(
      'bad-argument',
      `cannot change to the user ${name}: ${describeError(error)}`,
    );
  }
}

/** Exits when somebody writes the old file, so that systemd starts a monitor that reads it. */
function watchOldFile(file: string): void {
  if (existsSync(file))
    process.stderr.write(
      `${file} is obsolete. To move its destinations, run: ${CONVERT_COMMAND}\n`,
    );
  watchFile(file, { persistent: false, interval: OLD_FILE_POLL_MS }, (current, previous) => {
    if (current.mtimeMs === previous.mtimeMs) return;
    process.stderr.write(`Exiting, because ${file} has changed.\n`);
    process.exit(EXIT.FAILED);
  });
}
