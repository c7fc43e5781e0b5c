// Writes leg images with arbitrary superblocks, as an attacker could.
import { closeSync, ftruncateSync, openSync, writeSync } from 'node:fs';

import { sectorsToBytes } from '../../core/base/units.ts';
import { locateSuperblocks, SUPERBLOCK_BYTES } from '../../core/mirror/format/layout.ts';
import { encodeSuperblock, type Superblock } from '../../core/mirror/format/superblock.ts';

/**
 * Creates a sparse file of `superblock.deviceSectors` that holds only the two superblock copies.
 * `tamper` may change the encoded bytes before they are written.
 */
export function writeCraftedImage(
  file: string,
  superblock: Superblock,
  tamper: (bytes: Uint8Array) => void = () => undefined,
): void {
  const bytes = new Uint8Array(SUPERBLOCK_BYTES);
  encodeSuperblock(superblock, bytes, 0);
  tamper(bytes);
  const fd = openSync(file, 'w');
  ftruncateSync(fd, sectorsToBytes(superblock.deviceSectors));
  for (const sector of Object.values(locateSuperblocks(superblock.deviceSectors)))
    writeSync(fd, bytes, 0, bytes.length, sectorsToBytes(sector));
  closeSync(fd);
}
