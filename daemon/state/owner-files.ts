/** STATE/owners/NAME.json: the mirror that has the export NAME as a leg. Older ones stay out after a restart. */
import { mkdir } from 'node:fs/promises';
import { dirname, join } from 'node:path';
import * as z from 'zod';

import { UNREACHABLE_WRITER_NUMBER, type Writer } from '../../core/nbd/writer.ts';
import type { OwnerStore } from '../net/owners.ts';
import { readSmallFile } from '../os/volatile-json.ts';
import { replaceOnce, syncFolder } from './atomic-file.ts';

const owner = z.strictObject({
  id: z.string(),
  // A file with a number that no server accepts is damaged, and must not block all future takeovers.
  number: z.int().positive().lt(UNREACHABLE_WRITER_NUMBER),
  host: z.string(),
});

export class OwnerFiles implements OwnerStore {
  private readonly folder: string;

  constructor(folder: string) {
    this.folder = folder;
  }

  /** One that cannot be read is none: the superblocks still stop an older writer, as on any other server. */
  read(name: string): Writer | null {
    return readSmallFile(this.pathOf(name), owner);
  }

  /** @throws what the file system said */
  async write(name: string, writer: Writer): Promise<void> {
    const made = await mkdir(this.folder, { recursive: true, mode: 0o700 });
    if (made !== undefined) await syncFolder(dirname(this.folder));
    await replaceOnce(this.pathOf(name), Buffer.from(`${JSON.stringify(writer)}\n`));
  }

  private pathOf(name: string): string {
    return join(this.folder, `${name}.json`);
  }
}
