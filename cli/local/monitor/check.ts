/** Finds out whether anybody would hear of a failed disk, for `dmio doctor` and `dmio create`. */
import { existsSync } from 'node:fs';
import { setTimeout as sleep } from 'node:timers/promises';
import { isDeepStrictEqual } from 'node:util';
import { escapeControlChars } from '../../../core/base/control-chars.ts';
import { runProgramSync } from '../../../daemon/host/os/programs.ts';
import { DEFAULT_CONFIG_FILE } from '../../../daemon/service/config/load.ts';
import type { HostCheck } from '../tools/host-check.ts';
import { loadAlertConfig, type AlertConfig } from './destinations.ts';
import { CONVERT_COMMAND, getOldFile } from './old-file.ts';
import { readReport, toNames, type MonitorReport } from './report.ts';

const UNIT = 'dmiod-monitor';
const RUNTIME_DIR = '/run/dmiod-monitor';
const RESTART = `run: systemctl restart ${UNIT}`;
const NOBODY = 'nobody will be told when a disk fails';
/** The longest wait for the report of a monitor that has just started. */
const START_TIMEOUT_MS = 20_000;
const POLL_MS = 100;

export interface MonitorFacts {
  readonly service: 'no-systemd' | 'stopped' | 'running';
  readonly isEnabled: boolean;
  readonly report: MonitorReport | undefined;
  /** What a restarted monitor would use, or undefined if this user may be unable to read the files. */
  readonly config: AlertConfig | undefined;
  readonly hasOldFile: boolean;
  readonly hasSendmail: boolean;
}

/** Checks the monitor of this host, which sends its mail through the program `sendmail`. */
export async function checkMonitor(sendmail: string): Promise<HostCheck> {
  const hasSystemd = existsSync('/run/systemd/system');
  const ask = (question: string): string =>
    hasSystemd ? runProgramSync('systemctl', [question, UNIT]).stdout.trim() : '';
  // The unit is "activating" between an exit and the restart.
  const isActive = (): boolean => ['active', 'activating'].includes(ask('is-active'));
  const deadlineMs = performance.now() + START_TIMEOUT_MS;
  let report = readReport(RUNTIME_DIR);
  while (report === undefined && isActive() && performance.now() < deadlineMs) {
    await sleep(POLL_MS);
    report = readReport(RUNTIME_DIR);
  }
  const isRunning = report !== undefined || isActive();
  return classifyMonitor({
    service: isRunning ? 'running' : hasSystemd ? 'stopped' : 'no-systemd',
    isEnabled: ask('is-enabled') === 'enabled',
    report,
    config: process.geteuid?.() === 0 ? loadAlertConfig(DEFAULT_CONFIG_FILE) : undefined,
    hasOldFile: existsSync(getOldFile(DEFAULT_CONFIG_FILE)),
    hasSendmail: existsSync(sendmail),
  });
}

/** Returns the worst problem of the monitor. Once the monitor runs, the finding names its destinations. */
export function classifyMonitor(facts: MonitorFacts): HostCheck {
  const { service, report, config } = facts;
  const enable = `run: systemctl enable --now ${UNIT}`;
  if (service === 'no-systemd') {
    const remedy = `have your service manager run: dmio monitor --config ${DEFAULT_CONFIG_FILE}`;
    return makeCheck('warn', `without systemd, ${NOBODY}, unless you run the monitor`, remedy);
  }
  if (service === 'stopped')
    return makeCheck('warn', `${UNIT} is not running, so ${NOBODY}`, enable);
  if (report === undefined)
    return makeCheck('warn', `${UNIT} does not report its destinations`, RESTART);
  const { mail, webhooks, run } = report.destinations;
  const working = [
    ...(facts.hasSendmail ? mail : []),
    ...webhooks.map((origin) => `the webhook at ${origin}`),
    ...run,
  ];
  const finding =
    working.length > 0
      ? `alerts go to ${new Intl.ListFormat('en').format(working)}`
      : `alerts go only to the journal, so ${NOBODY}`;
  const [error] = (config ?? report).errors;
  if (error !== undefined)
    return makeCheck('bad', `${finding}; ${error}`, `correct that, and ${RESTART}`);
  if (
    config &&
    (report.errors.length > 0 || !isDeepStrictEqual(toNames(config), report.configured))
  )
    return makeCheck('warn', `${finding}; the configuration has changed since`, RESTART);
  if (mail.length > 0 && !facts.hasSendmail) {
    const remedy = `set other destinations in [alerts] of ${DEFAULT_CONFIG_FILE}, or run: apt-get install postfix`;
    return makeCheck('warn', `${finding}; mail to ${mail.join(', ')} needs a mail program`, remedy);
  }
  if (working.length === 0)
    return makeCheck(
      'warn',
      finding,
      `set a destination in [alerts] of ${DEFAULT_CONFIG_FILE}, and ${RESTART}`,
    );
  if (!facts.isEnabled)
    return makeCheck('warn', `${finding}, but only until the next boot`, enable);
  if (!facts.hasOldFile) return makeCheck('ok', finding, null);
  const obsolete = `${getOldFile(DEFAULT_CONFIG_FILE)} is obsolete`;
  return makeCheck('warn', `${finding}; ${obsolete}`, `run: ${CONVERT_COMMAND}`);
}

function makeCheck(
  verdict: HostCheck['verdict'],
  finding: string,
  remedy: string | null,
): HostCheck {
  return { name: 'monitor', verdict, finding: escapeControlChars(finding), remedy };
}
