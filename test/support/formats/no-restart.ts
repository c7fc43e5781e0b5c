import { readFileSync, writeFileSync } from 'node:fs';
import { join } from 'node:path';

/** Edits the record of a device in a stopped daemon, as if 1.0.0-rc.1 had assembled it with `--no-restart`. */
export function markNoRestart(stateDir: string, name: string): void {
  const path = join(stateDir, 'devices', `${name}.json`);
  const record = JSON.parse(readFileSync(path, 'utf8')) as object;
  writeFileSync(path, JSON.stringify({ ...record, restart: false }));
}
