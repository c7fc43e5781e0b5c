/**
 * Stores the clients that can write to a device (net/client-registry.ts) in clients.json in the state directory. The
 * file is synced only if it lists a client that is not a local process, because no process survives a power cut.
 */
import { readFileSync } from 'node:fs';
import { rename, rm, writeFile } from 'node:fs/promises';
import { dirname } from 'node:path';
import * as z from 'zod';

import { clientKeySchema } from '../net/client-key.ts';
import type { StoredWriter, WriterStore } from '../net/client-registry.ts';
import { parseStateJson, readState } from '../os/state-reader.ts';
import { syncDir } from './atomic-file.ts';

const fileSchema = z.strictObject({
  format: z.literal(1),
  writers: z.array(z.strictObject({ device: z.string(), client: clientKeySchema })),
});

/** Reads and replaces the file. The caller must not start a write before the previous one has ended. */
export class ClientFile implements WriterStore {
  private readonly path: string;
  /** True if the disk may list a client that outlives a power cut. The removal of such a client is synced too. */
  private hasLastingClient = false;

  constructor(path: string) {
    this.path = path;
  }

  read(): readonly StoredWriter[] {
    const remedy =
      'Delete the file, and do not roll back a device until its clients have reconnected';
    const file = readState({ path: this.path, kind: 'list of clients', remedy }, (path) => {
      // A power cut can leave a file that was not synced empty or zeroed.
      const text = readFileSync(path, 'utf8').replaceAll('\0', '');
      return text === '' ? null : parseStateJson(text, fileSchema);
    });
    this.hasLastingClient = file?.writers.some(isLasting) === true;
    return file?.writers ?? [];
  }

  async write(writers: readonly StoredWriter[]): Promise<void> {
    const { path } = this;
    const flush = writers.some(isLasting);
    this.hasLastingClient ||= flush;
    if (writers.length === 0) await rm(path, { force: true });
    else {
      await writeFile(`${path}.new`, `${JSON.stringify({ format: 1, writers })}\n`, {
        mode: 0o600,
        flush,
      });
      await rename(`${path}.new`, path);
    }
    if (this.hasLastingClient) await syncDir(dirname(path));
    this.hasLastingClient = flush;
  }
}

function isLasting({ client }: StoredWriter): boolean {
  return client.process === null;
}
