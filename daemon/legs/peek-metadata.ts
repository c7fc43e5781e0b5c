/** Reads the superblock of a file or disk that this daemon has not opened as a leg. */
import type { Loop } from '../../core/block/loop.ts';
import type { LegMetadata } from '../../core/mirror/format/superblock.ts';
import { openFileDevice } from '../fsio/open-file.ts';
import { describeError } from '../os/system-error.ts';
import { readLegsMetadata } from './metadata.ts';
import { LegTimeouts } from './timeouts.ts';

/**
 * Returns the metadata at the end of `path` without taking a lock, so that the leg may be in use by
 * another program. A path that cannot be opened, or exceeds the default leg timeout,
 * yields `invalid`.
 * @param knownSectors the size of the leg when its metadata was written, in case it has grown since
 */
export async function peekMetadata(
  path: string,
  loop: Loop,
  knownSectors: number | undefined,
): Promise<LegMetadata> {
  const peek = async (): Promise<LegMetadata> => {
    const device = await openFileDevice(path, { loop, readOnly: true, exclusive: false });
    try {
      const [found] = await readLegsMetadata([{ device, knownSectors }]);
      return found ?? { kind: 'none' };
    } finally {
      await device.close();
    }
  };
  try {
    return await new LegTimeouts().run(path, peek);
  } catch (error) {
    return { kind: 'invalid', reason: describeError(error) };
  }
}
