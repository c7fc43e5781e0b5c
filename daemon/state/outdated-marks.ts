/** Stores the mark of each outdated leg (core/handover/outdating.ts) in outdated/NAME.json. */
import { existsSync } from 'node:fs';
import { mkdir } from 'node:fs/promises';
import { dirname, join } from 'node:path';
import * as z from 'zod';

import type { OutdatedMark } from '../../core/handover/outdating.ts';
import { readStateJson } from '../os/state-reader.ts';
import { SerialQueue } from '../os/timing.ts';
import { AtomicFile, removeFileDurably, syncDir } from './atomic-file.ts';

const id = z.string().max(64);
export const VERSION_FIELDS = { mirrorUuid: id, run: id, generation: z.int().min(0) };
export const markSchema = z.object({ ...VERSION_FIELDS, ownerActivation: id }).nullable();

/**
 * The marks by export name. Calls run in order, so a mirror that claims an export and then reads its
 * mark sees every mark that was granted to the previous owner.
 */
export class OutdatedMarks {
  private readonly dir: string;
  private readonly queue = new SerialQueue();

  constructor(dir: string) {
    this.dir = dir;
  }

  /** @throws ControlError with code `io` */
  read(name: string): Promise<OutdatedMark | null> {
    return this.queue.run(() => Promise.resolve(this.load(name)));
  }

  /**
   * Durably stores the result of `decide`. Even a leg without a mark gets a file, because that reserves
   * the space for marking the leg when the filesystem is full.
   */
  update(name: string, decide: (mark: OutdatedMark | null) => OutdatedMark | null): Promise<void> {
    return this.queue.run(async () => {
      const [path, previous] = [this.getPath(name), this.load(name)];
      const mark = decide(previous);
      if (mark === null && previous === null && existsSync(path)) return;
      const createdDir = await mkdir(this.dir, { recursive: true, mode: 0o700 });
      if (createdDir !== undefined) await syncDir(dirname(this.dir));
      const file = new AtomicFile(path, `${name}+outdated.json`);
      await file.replace(`${JSON.stringify(mark)}\n`, () => undefined);
    });
  }

  remove(name: string): Promise<void> {
    const path = this.getPath(name);
    return this.queue.run(async () => {
      if (existsSync(path)) await removeFileDurably(path, `${name}+outdated.json`);
    });
  }

  private load(name: string): OutdatedMark | null {
    const remedy = 'Restore the file, or delete it if the leg is in sync';
    return readStateJson({ path: this.getPath(name), kind: 'outdated mark', remedy }, markSchema);
  }

  private getPath(name: string): string {
    return join(this.dir, `${name}.json`);
  }
}
