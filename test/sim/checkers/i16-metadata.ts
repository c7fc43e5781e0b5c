/*
 * Simulator checker for invariant I16: the mirror never trusts torn or corrupt metadata. Before
 * each daemon start, this checker verifies the checksum of every superblock that dmiod's decoder
 * accepts. If the mirror trusts a corrupt bitmap, the checkers that verify sector contents detect
 * the result instead.
 */

import { SUPERBLOCK_BYTES, locateSuperblocks } from '../../../core/mirror/format/layout.ts';
import type { Superblock } from '../../../core/mirror/format/superblock.ts';
import { at, wordAt } from '../util/at.ts';
import type { Simulation } from '../harness/simulation.ts';
import { fail, type Checker } from './checker.ts';

export const metadataChecker: Checker = {
  name: 'I16',
  description: 'a torn or corrupt superblock or bitmap block is never trusted',
  onStartup(sim) {
    for (const [i] of sim.disks.entries()) checkLeg(sim, i);
  },
};

/**
 * Fails if the decoder accepts a superblock on this leg whose CRC-32C (bytes 8 to 11) is wrong. The
 * CRC is computed independently, because the product's implementation is under test.
 */
function checkLeg(sim: Simulation, leg: number): void {
  const { native } = sim;
  const decoded = native.readMetadata(leg);
  if (decoded?.kind !== 'superblock') return;
  if (VERIFIED.has(decoded.superblock)) return;
  const { medium, raw } = at(sim.disks, leg);
  const locations = locateSuperblocks(decoded.superblock.deviceSectors);
  const first = decoded.copy === 'a' ? locations.a : locations.b;
  const bytes = raw.readBytes(medium.visible, first, SUPERBLOCK_BYTES / 512);
  const storedCrc = new DataView(bytes.buffer).getUint32(8, true);
  bytes.fill(0, 8, 12);
  if (computeReferenceCrc(bytes) !== storedCrc)
    fail(metadataChecker, `leg ${leg}: damaged superblock copy ${decoded.copy} was accepted`);
  VERIFIED.add(decoded.superblock);
}

/**
 * Superblocks that have passed the check. The simulator caches decoded superblocks, so the same
 * object always stands for the same bytes.
 */
const VERIFIED = new WeakSet<Superblock>();

/** Lookup table for CRC-32C. 0x82f63b78 is the bit-reversed Castagnoli polynomial. */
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
