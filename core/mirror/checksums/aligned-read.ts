import { ERRNO } from '../../base/errno.ts';
import { bytesOfSectors } from '../../base/units.ts';
import { Bio } from '../../block/bio.ts';
import { Loan } from '../../block/buffer-ref.ts';
import type { Mirror } from '../state.ts';
import { BLOCK_SECTORS } from './block-checksum.ts';

export function isOfWholeBlocks({ sector, sectors }: Bio): boolean {
  return (sector | sectors) % BLOCK_SECTORS === 0;
}

/**
 * Reads that begin or end inside a block, which cannot be checked in part: the whole blocks are read into memory of
 * their own, and the client gets what it asked for. Rare: file systems read whole pages.
 */
export class WholeBlocks {
  private readonly set: Mirror;
  private readonly read: (bio: Bio) => void;

  constructor(set: Mirror, read: (bio: Bio) => void) {
    this.set = set;
    this.read = read;
  }

  begin(asked: Bio): void {
    const first = Math.floor(asked.sector / BLOCK_SECTORS) * BLOCK_SECTORS;
    const end = Math.ceil((asked.sector + asked.sectors) / BLOCK_SECTORS) * BLOCK_SECTORS;
    const whole = new Bio();
    whole.flags = asked.flags;
    whole.sector = first;
    whole.sectors = Math.min(end, this.set.sectors) - first;
    const bytes = this.set.memory(bytesOfSectors(whole.sectors));
    whole.setBuffer(bytes, 0, bytes.length);
    const loan = new Loan(asked.loan?.issuer ?? null);
    whole.loan = loan;
    whole.owner = {
      endIo: ({ error }) => {
        // Somebody may still write into this memory: other memory is read into.
        if (error !== ERRNO.OK && loan.wasOut) {
          this.begin(asked);
          return;
        }
        asked.error = error;
        if (error === ERRNO.OK) copyTo(asked, bytes, bytesOfSectors(asked.sector - first));
        asked.complete();
      },
    };
    this.read(whole);
  }
}

function copyTo({ vecs, sectors }: Bio, bytes: Uint8Array, from: number): void {
  const end = from + bytesOfSectors(sectors);
  let at = from;
  for (const { page, offset, length } of vecs) {
    const part = Math.min(end - at, length);
    page.set(bytes.subarray(at, at + part), offset);
    at += part;
    if (at === end) return;
  }
}
