/**
 * Stores the clients that can write to a device (daemon/nbd/server/client-registry.ts) in clients.json.
 * The file is synced only if it lists a client that is not a local process, because no process survives a power cut.
 */
import { dirname } from 'node:path';
import * as z from 'zod';
import { parseStateJson, readState } from '../host/os/state-reader.ts';
import { clientKeySchema } from '../nbd/server/client-key.ts';
import type { StoredWriter, WriterStore } from '../nbd/server/client-registry.ts';
import { AtomicFile, replaceWithoutSync, syncDir } from './atomic-file.ts';
import type { StateCache } from './cache.ts';
import type { Content } from './copies.ts';

/** Enough for about 400 forwarders. */
const RESERVED_CLIENT_BYTES = 64 * 1024;

const fileSchema = z.strictObject({
  format: z.literal(1),
  writers: z.array(
    z.strictObject({
      device: z.string(),
      client: clientKeySchema,
      hasYielded: z.literal(true).optional(),
    }),
  ),
});

/** Reads and replaces the file. */
export class ClientFile implements WriterStore {
  private readonly path: string;
  private readonly cache: StateCache;
  /** True if the disk may list a client that outlives a power cut. The removal of such a client is synced too. */
  private hasLastingClient = false;
  private readonly file: AtomicFile;

  constructor(path: string, cache: StateCache) {
    this.path = path;
    this.cache = cache;
    this.file = new AtomicFile(path, 'clients.list', dirname(path));
  }

  /** Reserves space, so that a forwarder's right to write can be stored on a full filesystem. */
  reserveSpace(): Promise<void> {
    return this.file.reserve(RESERVED_CLIENT_BYTES);
  }

  read(): readonly StoredWriter[] {
    const remedy =
      'Delete the file, and do not roll back a device until its clients have reconnected';
    const file = readState({ path: this.path, kind: 'list of clients', remedy }, (path) => {
      // A power cut can leave a file that was not synced empty or zeroed.
      const text = this.cache.load(path).toString().replaceAll('\0', '');
      return text === '' ? null : parseStateJson(text, fileSchema);
    });
    this.hasLastingClient = file?.writers.some(isLasting) === true;
    return file?.writers ?? [];
  }

  save(writers: readonly StoredWriter[]): Promise<void> {
    return this.cache.writeBehind(this.path, encode(writers), () => this.write(writers));
  }

  commit(writers: readonly StoredWriter[]): Promise<void> {
    return this.cache.writeThrough(this.path, encode(writers), async () => {
      // The write of `save` has ended by now, and usually makes a second one unnecessary.
      if (!this.cache.isWritten(this.path)) await this.write(writers);
    });
  }

  private async write(writers: readonly StoredWriter[]): Promise<void> {
    const content = encode(writers);
    if (content !== null && writers.some(isLasting)) {
      this.hasLastingClient = true;
      return this.file.replace(content.toString());
    }
    await replaceWithoutSync(this.path, content);
    if (!this.hasLastingClient) return;
    await syncDir(dirname(this.path));
    await this.reserveSpace();
    this.hasLastingClient = false;
  }
}

function encode(writers: readonly StoredWriter[]): Content {
  return writers.length === 0 ? null : Buffer.from(`${JSON.stringify({ format: 1, writers })}\n`);
}

function isLasting({ client }: StoredWriter): boolean {
  return client.process === null;
}
