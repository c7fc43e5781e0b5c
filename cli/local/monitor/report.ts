/**
 * The report in which the running monitor names its destinations to `dmio doctor`. It lies in the runtime
 * directory of dmiod-monitor.service, which systemd deletes when the monitor exits. All users can read
 * the report, so a webhook appears only with its origin.
 */
import { chmodSync, writeFileSync } from 'node:fs';
import { join } from 'node:path';
import * as z from 'zod';
import { parseJson } from '../../../core/control/reply.ts';
import { tryReadFile } from '../../../daemon/host/os/try-read.ts';
import type { AlertConfig, Destinations } from './destinations.ts';

const FILE_NAME = 'destinations.json';

const strings = z.array(z.string());
const namesSchema = z.object({ mail: strings, webhooks: strings, run: strings });
const reportSchema = z.object({
  destinations: namesSchema,
  /** The part of `destinations` that comes from the files. */
  configured: namesSchema,
  errors: strings,
});
export type MonitorReport = z.infer<typeof reportSchema>;

/** Returns the destinations without their secrets. */
export function toNames({ mail, webhooks, run }: Destinations): MonitorReport['destinations'] {
  return { mail: [...mail], webhooks: webhooks.map(({ origin }) => origin), run: [...run] };
}

/** @throws the error from the filesystem */
export function writeReport(dir: string, destinations: Destinations, config: AlertConfig): void {
  const report: MonitorReport = {
    destinations: toNames(destinations),
    configured: toNames(config),
    errors: [...config.errors],
  };
  writeFileSync(join(dir, FILE_NAME), JSON.stringify(report));
  chmodSync(join(dir, FILE_NAME), 0o644);
}

/** Returns undefined unless a monitor has written a complete report. */
export function readReport(dir: string): MonitorReport | undefined {
  return reportSchema.safeParse(parseJson(tryReadFile(join(dir, FILE_NAME)) ?? '')).data;
}
