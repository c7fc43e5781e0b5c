/** Stores the mark of each outdated leg (core/handover/outdating.ts) in outdated/NAME.json. */
import * as z from 'zod';

import type { OutdatedMark } from '../../core/handover/outdating.ts';
import { SerialQueue } from '../host/os/timing.ts';
import { PromiseFiles } from './promise-files.ts';

const id = z.string().max(64);
export const VERSION_FIELDS = { mirrorUuid: id, run: id, generation: z.int().min(0) };
export const markSchema = z.object({ ...VERSION_FIELDS, ownerActivation: id }).nullable();

/**
 * The marks by export name. Calls run in order, so a mirror that claims an export and then reads its
 * mark sees every mark that was granted to the previous owner.
 */
export class OutdatedMarks {
  private readonly files: PromiseFiles<OutdatedMark | null>;
  private readonly queue = new SerialQueue();

  constructor(dir: string) {
    this.files = new PromiseFiles<OutdatedMark | null>(dir, {
      kind: 'outdated mark',
      remedy: 'Restore the file, or delete it if the leg is in sync',
      spareSuffix: 'outdated',
      schema: markSchema,
    });
  }

  /** @throws ControlError with code `io` */
  read(name: string): Promise<OutdatedMark | null> {
    return this.queue.run(() => Promise.resolve(this.files.read(name)));
  }

  /**
   * Durably stores the result of `decide`. Even a leg without a mark gets a file, because that reserves
   * the space for marking the leg when the filesystem is full.
   */
  update(name: string, decide: (mark: OutdatedMark | null) => OutdatedMark | null): Promise<void> {
    return this.queue.run(async () => {
      const previous = this.files.read(name);
      const mark = decide(previous);
      if (mark === null && previous === null && (await this.files.exists(name))) return;
      await this.files.write(name, mark);
    });
  }

  remove(name: string): Promise<void> {
    return this.queue.run(() => this.files.remove(name));
  }
}
