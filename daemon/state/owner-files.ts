/** STATE/owners/NAME.json: the mirror that has the export NAME as a leg. Older ones stay out after a restart. */
import { mkdir } from 'node:fs/promises';
import { dirname, join } from 'node:path';
import * as z from 'zod';

import { UNREACHABLE_WRITER_NUMBER, type Writer } from '../../core/nbd/writer.ts';
import type { OwnerStore } from '../net/owners.ts';
import { readVolatileJson } from '../os/volatile-json.ts';
import { writeFileAtomic, syncDir } from './atomic-file.ts';

const ownerSchema = z.strictObject({
  id: z.string(),
  // A file with a number that no server accepts is damaged, and must not block all future takeovers.
  number: z.int().positive().lt(UNREACHABLE_WRITER_NUMBER),
  host: z.string(),
});

export class OwnerFiles implements OwnerStore {
  private readonly dir: string;

  constructor(dir: string) {
    this.dir = dir;
  }

  /** One that cannot be read is none: the superblocks still stop an older writer, as on any other server. */
  read(name: string): Writer | null {
    return readVolatileJson(this.getPath(name), ownerSchema);
  }

  /** @throws what the file system said */
  async write(name: string, writer: Writer): Promise<void> {
    const createdDir = await mkdir(this.dir, { recursive: true, mode: 0o700 });
    if (createdDir !== undefined) await syncDir(dirname(this.dir));
    await writeFileAtomic(this.getPath(name), Buffer.from(`${JSON.stringify(writer)}\n`));
  }

  private getPath(name: string): string {
    return join(this.dir, `${name}.json`);
  }
}
