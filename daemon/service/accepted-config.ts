/**
 * Keeps a mistake in the config file from costing the attached devices their daemon.
 *
 * The configuration that the daemon last accepted stays in the runtime directory. If a start fails while
 * devices are attached, the daemon still exits, so that `systemctl restart` reports the error. The start
 * that systemd makes next then uses the accepted configuration, and any later one uses the file again.
 */
import { existsSync, rmSync, writeFileSync } from 'node:fs';
import { join } from 'node:path';
import { getAttachStatePath } from '../nbd/attach/attach-state.ts';
import { writeVolatileJson } from '../host/os/state-reader.ts';
import { tryReadFile } from '../host/os/try-read.ts';
import { parseJson } from '../../core/control/reply.ts';

/** The fallback configuration in the runtime directory. */
export class AcceptedConfig {
  private readonly runtimeDir: string | undefined;

  /** Without a runtime directory, nothing is kept. */
  constructor(runtimeDir: string | undefined) {
    this.runtimeDir = runtimeDir;
  }

  /** Returns the text to use in place of the config file if the previous start has failed. */
  takeFallback(): string | undefined {
    const { runtimeDir } = this;
    if (runtimeDir === undefined || !existsSync(join(runtimeDir, FAILURE_FILE))) return undefined;
    rmSync(join(runtimeDir, FAILURE_FILE));
    const [text] = [parseJson(tryReadFile(join(runtimeDir, CONFIG_FILE)) ?? '')].flat();
    return typeof text === 'string' ? text : undefined;
  }

  save(text: string): void {
    this.tryWrite((dir) => writeVolatileJson(join(dir, CONFIG_FILE), [text]));
  }

  onStartFailed(): void {
    this.tryWrite((dir) => {
      if (existsSync(getAttachStatePath(dir))) writeFileSync(join(dir, FAILURE_FILE), '');
    });
  }

  private tryWrite(write: (dir: string) => void): void {
    try {
      if (this.runtimeDir !== undefined) write(this.runtimeDir);
    } catch {
      // The daemon works without the fallback.
    }
  }
}

const CONFIG_FILE = 'accepted-config.json';
const FAILURE_FILE = 'start-failed';
