/**
 * Keeps a mistake in the config file, or in its keys and certificates, from costing the attached devices their daemon.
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
import { recordCredentials, substituteCredentials } from '../nbd/tls/credentials.ts';
import { isSystemError, isOperationalError } from '../../core/base/expected-errors.ts';
import { parseJson } from '../../core/control/reply.ts';

/** The fallback configuration in the runtime directory. */
export class AcceptedConfig {
  private readonly runtimeDir: string | undefined;
  private credentials: ReadonlyMap<string, string> = new Map();

  /** Without a runtime directory, nothing is kept. */
  constructor(runtimeDir: string | undefined) {
    this.runtimeDir = runtimeDir;
  }

  /**
   * Returns the text to use in place of the config file if the previous start has failed. The accepted keys and
   * certificates then also take the place of their files, until `endFallback`.
   */
  takeFallback(): string | undefined {
    const { runtimeDir } = this;
    if (runtimeDir === undefined || !existsSync(join(runtimeDir, FAILURE_FILE))) return undefined;
    rmSync(join(runtimeDir, FAILURE_FILE));
    const [text, credentials = {}] = [
      parseJson(tryReadFile(join(runtimeDir, CONFIG_FILE)) ?? ''),
    ].flat();
    if (typeof text !== 'string') return undefined;
    substituteCredentials(new Map(Object.entries(credentials as Record<string, string>)));
    return text;
  }

  endFallback(): void {
    substituteCredentials(new Map());
  }

  /** @param loadCredentials reads the keys and certificates that `text` names, and throws if one is unusable */
  save(text: string, loadCredentials: () => void): void {
    try {
      this.credentials = recordCredentials(loadCredentials);
    } catch (error) {
      // The daemon has logged the error, and has kept its previous credentials too.
      if (!isOperationalError(error)) throw error;
    }
    const content = [text, Object.fromEntries(this.credentials)];
    this.tryWrite((dir) => writeVolatileJson(join(dir, CONFIG_FILE), content));
  }

  onStartFailed(): void {
    this.tryWrite((dir) => {
      if (existsSync(getAttachStatePath(dir))) writeFileSync(join(dir, FAILURE_FILE), '');
    });
  }

  private tryWrite(write: (dir: string) => void): void {
    try {
      if (this.runtimeDir !== undefined) write(this.runtimeDir);
    } catch (error) {
      // The daemon works without the fallback.
      if (!isSystemError(error)) throw error;
    }
  }
}

const CONFIG_FILE = 'accepted-config.json';
const FAILURE_FILE = 'start-failed';
