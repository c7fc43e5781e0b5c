import { SUPERBLOCK_BYTES, locateSuperblocks } from '../../../core/mirror/format/layout.ts';
import type { Superblock } from '../../../core/mirror/format/superblock.ts';
import { at, wordAt } from '../util/at.ts';
import type { Simulation } from '../harness/simulation.ts';
import { fail, type Checker } from './checker.ts';

export const metadataChecker: Checker = {
  name: 'I16',
  description: 'a torn or rotten superblock or block of the map is never believed',
  onStartup(sim) {
    for (const [i] of sim.disks.entries()) checkLeg(sim, i);
  },
};

/** The sum is made here once more, bit by bit: the core's own is what is on trial. */
function checkLeg(sim: Simulation, leg: number): void {
  const { native } = sim;
  const decoded = native?.readMetadata(leg);
  if (native === null || decoded?.kind !== 'superblock') return;
  if (VERIFIED.has(decoded.superblock)) return;
  const { medium, raw } = at(sim.disks, leg);
  const locations = locateSuperblocks(decoded.superblock.deviceSectors);
  const first = decoded.copy === 'a' ? locations.a : locations.b;
  const bytes = raw.readBytes(medium.visible, first, SUPERBLOCK_BYTES / 512);
  const storedCrc = new DataView(bytes.buffer).getUint32(8, true);
  bytes.fill(0, 8, 12);
  if (computeReferenceCrc(bytes) !== storedCrc)
    fail(metadataChecker, `leg ${leg}: damaged copy ${decoded.copy} is believed`);
  VERIFIED.add(decoded.superblock);
}

/** Of the same bytes the same object is made: they need not be summed twice. */
const VERIFIED = new WeakSet<Superblock>();

const CRC_TABLE = Uint32Array.from({ length: 256 }, (_, i) => {
  let crc = i;
  for (let bit = 0; bit < 8; bit += 1) crc = (crc & 1) === 1 ? (crc >>> 1) ^ 0x82f63b78 : crc >>> 1;
  return crc;
});

function computeReferenceCrc(bytes: Uint8Array): number {
  let crc = 0xffffffff;
  for (const byte of bytes) crc = (crc >>> 8) ^ wordAt(CRC_TABLE, (crc ^ byte) & 255);
  return ~crc >>> 0;
}
