/**
 * Collects the destinations of `dmio monitor` from its options and from the config file.
 *
 * A mistake in a file must not stop the service, because the same mistake can keep the daemon from
 * starting, and somebody has to hear of that. Every destination that can still be read stays in use, and
 * the mistakes are returned for the monitor to report.
 */
import { existsSync } from 'node:fs';
import { dirname, resolve } from 'node:path';
import * as z from 'zod';
import { ControlError } from '../../../core/control/error.ts';
import {
  alertsSchema,
  parseWebhookUrl,
  readWebhookFile,
  resolveAlertPaths,
  validateProgram,
  type AlertsSection,
} from '../../../daemon/service/config/alerts.ts';
import {
  DEFAULT_CONFIG_FILE,
  parseConfig,
  readConfigText,
} from '../../../daemon/service/config/load.ts';
import { parseTomlText, TomlError } from '../../../daemon/service/config/toml.ts';
import { getDefaultWebhookFile, getOldFile, readOldFile } from './old-file.ts';

/** Each skipped line costs another parse of the whole file. */
const MAX_SKIPPED_LINES = 10;

export interface Destinations {
  readonly mail: readonly string[];
  readonly webhooks: readonly URL[];
  readonly run: readonly string[];
}

/** The options of `dmio monitor` that name a destination. */
export interface DestinationOptions {
  readonly mail?: string;
  readonly webhook?: string;
  readonly webhookFile?: string;
  readonly run?: string;
}

export interface AlertConfig extends Destinations {
  /** The mistakes because of which a destination may be missing. */
  readonly errors: readonly string[];
}

/** @throws ControlError with code `bad-argument` */
export function parseDestinationOptions(options: DestinationOptions): Destinations {
  const { mail, webhook, webhookFile, run } = options;
  return {
    mail: mail === undefined ? [] : [mail],
    webhooks: [
      ...(webhook === undefined ? [] : [parseWebhookUrl(webhook, '--webhook')]),
      ...(webhookFile === undefined ? [] : readWebhookFile(webhookFile)),
    ],
    run: run === undefined ? [] : [run],
  };
}

/** Returns the destinations of the config file `file`, and of an old file beside it that awaits its conversion. */
export function loadAlertConfig(file: string): AlertConfig {
  const errors: string[] = [];
  const attempt = <T>(read: () => T): T | undefined => {
    try {
      return read();
    } catch (error) {
      if (!(error instanceof ControlError)) throw error;
      errors.push(error.message);
      return undefined;
    }
  };
  const text = attempt(() => readConfigText(file === DEFAULT_CONFIG_FILE ? undefined : file)) ?? '';
  const section = attempt(() => parseConfig(file, text, true).alerts) ?? salvageSection(file, text);
  const old = attempt(() => readOldFile(getOldFile(file)));
  const merge = (key: keyof AlertsSection): string[] => [
    ...new Set([...(section[key] ?? []), ...(old?.section[key] ?? [])]),
  ];
  const defaultFile = getDefaultWebhookFile(file);
  const hasDefaultFile = section['webhook-file'] === undefined && existsSync(defaultFile);
  const webhooks = [
    ...merge('webhook-file').flatMap((path) => attempt(() => readWebhookFile(path)) ?? []),
    ...((hasDefaultFile ? attempt(() => readWebhookFile(defaultFile, false)) : []) ?? []),
    ...(old?.webhooks ?? []),
  ];
  errors.push(...merge('run').flatMap((path) => validateProgram(path) ?? []));
  const hasMailKey = section.mail !== undefined || old?.section.mail !== undefined;
  const programs = merge('run').filter((path) => validateProgram(path) === undefined);
  const hasDestination = [...merge('mail'), ...webhooks, ...programs].length > 0;
  const mailsRoot = !hasMailKey || (errors.length > 0 && !hasDestination);
  return { mail: mailsRoot ? ['root'] : merge('mail'), webhooks, run: merge('run'), errors };
}

/** Returns the valid keys of `[alerts]` in a config file that has mistakes. */
function salvageSection(file: string, text: string): AlertsSection {
  const { data } = z.object({ alerts: z.looseObject({}) }).safeParse(salvageToml(text));
  const valid = Object.entries(data?.alerts ?? {}).filter(
    ([key, value]) => alertsSchema.safeParse({ [key]: value }).success,
  );
  return resolveAlertPaths(dirname(resolve(file)), alertsSchema.parse(Object.fromEntries(valid)));
}

/** Parses `text` without the lines that have a syntax error. */
function salvageToml(text: string): unknown {
  const lines = text.split('\n');
  for (let count = 0; count <= MAX_SKIPPED_LINES; count++) {
    try {
      return parseTomlText(lines.join('\n')).value;
    } catch (error) {
      if (!(error instanceof TomlError)) throw error;
      lines.splice(error.line - 1, 1);
    }
  }
  return undefined;
}

/** Returns the destinations of all `lists`, each of them once. */
export function mergeDestinations(...lists: readonly Destinations[]): Destinations {
  const urls = lists.flatMap(({ webhooks }) => webhooks.map(String));
  return {
    mail: [...new Set(lists.flatMap(({ mail }) => mail))],
    webhooks: [...new Set(urls)].map((url) => new URL(url)),
    run: [...new Set(lists.flatMap(({ run }) => run))],
  };
}
