// The flags with which `dmio create` and `dmio resize` add or enlarge a snapshot store.

import type { Command } from 'commander';
import { reflow } from '../core/control/reflow.ts';
import { parseSizeOption } from './context.ts';

/** The values of the flags, in bytes. */
export interface StoreFlags {
  snapshotSpace?: number;
  snapshotLimit?: number;
  chunkSize?: number;
}

/** Adds `--snapshot-space` with the help text `spaceHelp`, `--snapshot-limit` and `--chunk-size`. */
export function addStoreFlags(command: Command, spaceHelp: string): void {
  command.option('--snapshot-space <SIZE>', reflow(spaceHelp), parseSizeOption);
  command.option(
    '--snapshot-limit <SIZE>',
    reflow(`
      size up to which a snapshot store on leg files grows automatically (default: enough for a
      copy of the whole device, but a store that was added with --snapshot-space keeps its size)
    `),
    parseSizeOption,
  );
  command.option(
    '--chunk-size <SIZE>',
    reflow(`
      unit in which the snapshot store copies data and tracks changes; a power of two from 4KiB to
      16MiB (default: 16KiB; larger for devices above 256GiB)
    `),
    parseSizeOption,
  );
}

/** Converts the flags to the arguments of the control commands. */
export function toStoreArgs({ snapshotSpace, snapshotLimit, chunkSize }: StoreFlags) {
  return {
    snapshotSpaceBytes: snapshotSpace,
    snapshotLimitBytes: snapshotLimit,
    chunkSizeBytes: chunkSize,
  };
}
