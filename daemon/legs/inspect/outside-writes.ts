/**
 * Searches a stopped leg for writes by another program, without knowing the format of the data.
 *
 * Reading all of a leg at every start would take hours. A start therefore reads only the head of a plain leg,
 * which a mount, an fsck or a new filesystem normally changes. It reads more only if the time of a file gives a
 * reason (write-stamps.ts), or if the operator adopts the leg.
 */
import { sectorsFloor } from '../../../core/base/units.ts';
import type { BlockDevice } from '../../../core/block/device.ts';
import { CHECKSUM_BLOCK_SECTORS } from '../../../core/mirror/checksums/block-checksum.ts';
import { REGION_STATE } from '../../../core/mirror/format/bitmap-format.ts';
import {
  DATA_PER_CHECKSUM_SECTOR,
  getLayoutSectors,
  locateChecksums,
  UNIT_SECTORS,
} from '../../../core/mirror/format/layout.ts';
import type { Superblock } from '../../../core/mirror/format/superblock.ts';
import type { ContentDigests } from '../../state/device-record.ts';
import { skipHoles } from '../holes.ts';
import { maskUnzeroed } from '../masked-device.ts';
import { readLegDump } from '../metadata-io.ts';
import type { OpenLegs } from '../open-legs.ts';
import { readRange } from '../sector-io.ts';
import type { FactValue } from './facts.ts';
import { once, type Probes } from './inspect.ts';
import { HEAD_SECTORS, matchChecksums, type DataMatch } from './unexpected-data.ts';
import { readContentDigests } from './write-stamps.ts';

/** The data that 4 KiB of checksums cover. */
const CHUNK_SECTORS = UNIT_SECTORS * DATA_PER_CHECKSUM_SECTOR;
/** Bounds the delay of a start to about 6 seconds for each hard disk. */
const MAX_CHUNKS = sectorsFloor(2 ** 30) / CHUNK_SECTORS;

interface StoppedLeg {
  readonly path: string;
  /** The leg's own superblock, or undefined if none describes the data. */
  readonly superblock: Superblock | undefined;
}

/** Another in-sync leg. It is untouched if its modification time gives no reason for doubt. */
export interface Peer extends StoppedLeg {
  readonly isUntouched: boolean;
}

interface ExaminedLeg extends StoppedLeg {
  /** The digests that the mirror has taken of any of its legs when it last stopped. */
  readonly digests: readonly ContentDigests[];
  readonly findPeer?: () => Promise<Peer | undefined>;
}

/** Returns the probes of the facts `head` and `body`. */
export function createWriteProbes(legs: OpenLegs, leg: ExaminedLeg): Probes {
  const data = new LegData(legs, leg);
  return {
    async head() {
      const result = await compareWithDigests(legs.getBlockDeviceOrAbsent(leg.path), leg.digests);
      if (result !== undefined) return result;
      const match = await data.match(0, await data.read(0, HEAD_SECTORS));
      return match === 'unexpected' ? 'modified' : 'intact';
    },
    async body() {
      const peer = await leg.findPeer?.();
      return examineBody(data, peer && new LegData(legs, peer), peer?.isUntouched === true);
    },
  };
}

/**
 * Compares the head with the digest from the last stop, or returns undefined if there is none. The superblocks
 * select the leg's own entry, because disk names can change, and show that no daemon has run the mirror since.
 */
async function compareWithDigests(
  device: BlockDevice,
  digests: readonly ContentDigests[],
): Promise<FactValue<'head'> | undefined> {
  let result: FactValue<'head'> | undefined;
  for (const { head, tail, sectors = device.sectors } of digests) {
    const current = await readContentDigests(device, Math.min(sectors, device.sectors));
    if (current.tail !== tail) continue;
    // Plain images without a superblock can have equal tails.
    if (current.head === head) return 'intact';
    result = 'modified';
  }
  return result;
}

/**
 * Compares up to 1 GiB with the checksums, and with the peer where the checksums prove nothing. Two touched legs
 * that are equal verify nothing, because both may have received the same write.
 */
async function examineBody(
  leg: LegData,
  peer: LegData | undefined,
  isPeerUntouched: boolean,
): Promise<FactValue<'body'>> {
  let isVerified = true;
  let chunks = 0;
  for await (const sector of listChunks(leg, peer)) {
    chunks += 1;
    if (chunks > MAX_CHUNKS) return 'unknown';
    const bytes = await leg.read(sector, CHUNK_SECTORS);
    const match = await leg.match(sector, bytes);
    if (match === 'unexpected') return 'modified';
    if (match === 'verified') continue;
    if (peer !== undefined && !bytes.equals(await peer.read(sector, CHUNK_SECTORS)))
      return 'modified';
    isVerified &&= isPeerUntouched;
  }
  return isVerified ? 'intact' : 'unknown';
}

/**
 * Yields the first sector of each chunk that is not a hole on both legs. The dirty chunks come first, because a
 * mount after a crash replays the journal there.
 */
async function* listChunks(leg: LegData, peer: LegData | undefined): AsyncGenerator<number> {
  const dirty = peer === undefined ? new Set<number>() : await leg.listDirtyChunks();
  yield* dirty;
  for (let from = 0; from < leg.sectors;) {
    const next = Math.min(await leg.findData(from), (await peer?.findData(from)) ?? Infinity);
    if (next >= leg.sectors) return;
    const sector = next - (next % CHUNK_SECTORS);
    if (!dirty.has(sector)) yield sector;
    from = sector + CHUNK_SECTORS;
  }
}

/** Reads the data and the checksums of one leg. The methods throw a ControlError with code `io`. */
class LegData {
  /** The size of the data. */
  readonly sectors: number;
  private readonly device: BlockDevice;
  /** The leg with zeros in its unzeroed space. */
  private readonly masked: BlockDevice;
  private readonly superblock: Superblock | undefined;
  /** The first sector of the checksums, if the leg has any. */
  private readonly checksumSector: number | undefined;

  constructor(legs: OpenLegs, { path, superblock }: StoppedLeg) {
    this.device = legs.getBlockDeviceOrAbsent(path);
    this.masked = superblock === undefined ? this.device : maskUnzeroed(this.device, superblock);
    this.superblock = superblock;
    this.sectors = superblock?.dataSectors ?? this.device.sectors;
    this.checksumSector = superblock?.hasChecksums
      ? locateChecksums(getLayoutSectors(superblock), superblock)?.firstSector
      : undefined;
  }

  read(sector: number, maxSectors: number): Promise<Buffer> {
    return readRange(this.masked, sector, Math.min(sector + maxSectors, this.sectors));
  }

  /** Compares `bytes`, which begin at the start of a chunk and end within it, with their checksums. */
  async match(sector: number, bytes: Buffer): Promise<DataMatch> {
    const { superblock, checksumSector } = this;
    if (superblock === undefined || checksumSector === undefined) return 'unverified';
    const states = await this.readStates();
    if (states === undefined) return 'unverified';
    const from = checksumSector + sector / DATA_PER_CHECKSUM_SECTOR;
    const checksums = await readRange(this.device, from, from + UNIT_SECTORS);
    return matchChecksums(superblock, states, sector / CHECKSUM_BLOCK_SECTORS, bytes, checksums);
  }

  /** Returns the first sector from `from` on whose data or checksum is not a hole. */
  async findData(from: number): Promise<number> {
    const { device, checksumSector } = this;
    const data = await skipHoles(device, from, this.sectors);
    if (checksumSector === undefined) return data;
    const locate = (sector: number): number =>
      checksumSector + Math.ceil(sector / DATA_PER_CHECKSUM_SECTOR);
    const checksum = await skipHoles(device, locate(from), locate(data));
    return Math.min(data, (checksum - checksumSector) * DATA_PER_CHECKSUM_SECTOR);
  }

  /** Returns the first sectors of the chunks that overlap a dirty region, up to the limit of a search. */
  async listDirtyChunks(): Promise<ReadonlySet<number>> {
    const chunks = new Set<number>();
    const regionSectors = this.superblock?.regionSectors ?? 0;
    for (const [region, state] of (await this.readStates())?.entries() ?? []) {
      if (state !== REGION_STATE.DIRTY || chunks.size > MAX_CHUNKS) continue;
      const start = region * regionSectors;
      const end = Math.min(this.sectors, start + regionSectors);
      for (let sector = start; sector < end; sector += CHUNK_SECTORS)
        chunks.add(sector - (sector % CHUNK_SECTORS));
    }
    return chunks;
  }

  private readonly readStates = once(async () => {
    if (this.superblock === undefined) return undefined;
    return (await readLegDump(this.device, this.superblock.deviceSectors)).bitmap?.states;
  });
}
