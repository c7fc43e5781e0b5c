/*
 * Tests the BlockDevice contract checks themselves. Each case puts one bug in front of a correct
 * in-memory disk, and requires the named checks to detect that bug.
 */

import { ERRNO } from '../../core/base/errno.ts';
import { sectorsToBytes, SECTOR_SIZE } from '../../core/base/units.ts';
import { Bio } from '../../core/block/bio.ts';
import { REQ_FLAG, REQ_OP } from '../../core/block/op.ts';
import { createManualLoop } from '../support/fakes/manual-loop.ts';
import { MemoryDevice } from '../support/fakes/memory-device.ts';
import { ContractViolation } from './harness.ts';
import { selectChecks, runCheck, type DeviceFactory } from './block-device.ts';
import type { DeviceTraits } from './checks.ts';

const SUPPORTS: DeviceTraits = { storesData: true, startsZeroed: true, readOnly: true, sync: true };
const SEED = 4711;

/** The `submit` method of a faulty device that wraps the correct `disk`. */
type Submit = (disk: MemoryDevice, bio: Bio) => void;

/**
 * Submits a clone of `bio` with `overrides` to the disk. On completion, calls `after` and completes
 * `bio`.
 */
function relay(
  disk: MemoryDevice,
  bio: Bio,
  overrides: Partial<Bio> = {},
  after?: () => void,
): void {
  const { op, flags, sector, sectors, vecs, vecCount } = bio;
  const clone = Object.assign(new Bio(), {
    op,
    flags,
    sector,
    sectors,
    vecs,
    vecCount,
    ...overrides,
  });
  clone.owner = {
    endIo: () => {
      bio.error = clone.error;
      after?.();
      bio.complete();
    },
  };
  disk.submit(clone);
}

/** Overrides that turn a bio into a flush, which succeeds without transferring data. */
const NO_OP = { op: REQ_OP.FLUSH, vecCount: 0 } as const;

const totalVecBytes = ({ vecs, vecCount }: Bio): number =>
  vecs.slice(0, vecCount).reduce((sum, { length }) => sum + length, 0);
const isOutOfRange = (disk: MemoryDevice, bio: Bio): boolean =>
  bio.sector + bio.sectors > disk.sectors;

const seen = new WeakSet<Bio>();
let writes = 0;

/** Maps each injected bug to the checks that must detect it and to its implementation. */
const BROKEN_DEVICES: Readonly<Record<string, readonly [readonly string[], Submit]>> = {
  'ends twice': [
    ['ends each bio once, from the loop'],
    (disk, bio) => {
      const secondCompletion = { complete: () => bio.complete() };
      relay(disk, bio, {}, () => bio.flags === 0 && disk.loop.defer(secondCompletion));
    },
  ],
  'ends inside submit': [
    ['ends each bio once, from the loop', 'ends all of 500 bios in flight'],
    (disk, bio) => {
      if (bio.op === REQ_OP.FLUSH) bio.complete();
      else relay(disk, bio);
    },
  ],
  'never ends a bio submitted again': [
    ['takes a bio again from its own end'],
    (disk, bio) => {
      if (!seen.has(bio)) relay(disk, bio);
      seen.add(bio);
    },
  ],
  'ignores bounds': [
    ['refuses what lies outside', 'ends each bio once, from the loop'],
    (disk, bio) => relay(disk, bio, isOutOfRange(disk, bio) ? NO_OP : {}),
  ],
  'damages the end when it refuses': [
    ['refuses what lies outside'],
    (disk, bio) => {
      if (isOutOfRange(disk, bio)) disk.bytes.fill(1, -1);
      relay(disk, bio);
    },
  ],
  'ignores the logical block': [
    ['refuses what is off the logical block'],
    (disk, bio) => {
      const isMisaligned = (bio.sector * SECTOR_SIZE) % disk.limits.logicalBlockSize !== 0;
      relay(disk, bio, isMisaligned ? NO_OP : {});
    },
  ],
  'writes when read-only': [
    ['refuses writes when read-only'],
    (disk, bio) => {
      if (disk.limits.readOnly && bio.op === REQ_OP.WRITE) disk.bytes.fill(7);
      relay(disk, bio);
    },
  ],
  'loses every tenth write': [
    ['keeps many writes in flight apart', 'agrees with a model under random work'],
    (disk, bio) => {
      if (bio.op === REQ_OP.WRITE) writes += 1;
      relay(disk, bio, bio.op === REQ_OP.WRITE && writes % 10 === 0 ? NO_OP : {});
    },
  ],
  'loses writes that are forced': [
    ['agrees with a model under random work'],
    (disk, bio) => {
      const isFua = bio.op === REQ_OP.WRITE && (bio.flags & REQ_FLAG.FUA) !== 0;
      relay(disk, bio, isFua ? NO_OP : {});
    },
  ],
  'mixes writes that overlap': [
    ['leaves one of the writes that overlap'],
    (disk, bio) => {
      const start = sectorsToBytes(bio.sector);
      const isTorn = bio.op === REQ_OP.WRITE && bio.sectors > 1;
      relay(disk, bio, {}, () => isTorn && disk.bytes.fill(0xdd, start, start + 9));
    },
  ],
  'reads short': [
    ['moves memory in pieces of any shape', 'agrees with a model under random work'],
    (disk, bio) => {
      const isShort = bio.op === REQ_OP.READ && bio.sectors >= 16;
      relay(disk, bio, isShort ? { sectors: bio.sectors - 8 } : {});
    },
  ],
  'leaves memory as it was': [
    ['reads zeros before any write'],
    (disk, bio) => relay(disk, bio, bio.op === REQ_OP.READ ? NO_OP : {}),
  ],
  'uses the first piece only': [
    ['moves memory in pieces of any shape'],
    (disk, bio) => {
      const maxSectors = bio.vecCount > 1 ? (bio.vecs[0]?.length ?? 0) / SECTOR_SIZE : bio.sectors;
      relay(disk, bio, { sectors: Math.min(bio.sectors, maxSectors) });
    },
  ],
  'moves all its memory': [
    ['moves no more than its sectors'],
    (disk, bio) => {
      const bytes = totalVecBytes(bio);
      const fits = bytes > 0 && sectorsToBytes(bio.sector) + bytes <= disk.bytes.length;
      relay(disk, bio, fits ? { sectors: bytes / SECTOR_SIZE } : {});
    },
  ],
  'zeroes a block too many': [
    ['makes zeros where its limits say so'],
    (disk, bio) =>
      relay(disk, bio, bio.op === REQ_OP.WRITE_ZEROES ? { sectors: bio.sectors + 8 } : {}),
  ],
  'discards nothing, and says zeros': [
    ['makes zeros where its limits say so'],
    (disk, bio) => relay(disk, bio, bio.op === REQ_OP.DISCARD ? NO_OP : {}),
  ],
  'has a limit it does not keep': [
    ['has limits that are true'],
    (disk, bio) => {
      if (bio.vecCount <= 16) relay(disk, bio);
      else relay(disk, bio, NO_OP, () => (bio.error = ERRNO.EIO));
    },
  ],
  'needs the event loop for SYNC bios': [
    ['ends SYNC bios by poll alone'],
    (disk, bio) => void setImmediate(() => disk.submit(bio)),
  ],
};

function makeFactory(submit: Submit): DeviceFactory {
  return ({ readOnly }) => {
    const limits = { logicalBlockSize: 4096, maxSectors: 512, readOnly };
    const disk = new MemoryDevice({ loop: createManualLoop(), sectors: 1024, limits });
    const { name, sectors, loop } = disk;
    const device = { name, sectors, loop, limits: disk.limits };
    return {
      device: { ...device, submit: (bio: Bio) => submit(disk, bio) },
      close: () => undefined,
    };
  };
}

describe('the contract checks', () => {
  const cases = Object.entries(BROKEN_DEVICES).flatMap(([fault, [checks, submit]]) =>
    checks.map((name) => ({ fault, name, submit })),
  );

  it.each(cases)('"$name" fails for a device that $fault', async ({ name, submit }) => {
    const check = selectChecks(SUPPORTS).find((candidate) => candidate.name === name);
    if (check === undefined) throw new Error(`no check is called "${name}"`);
    const run = runCheck(check, makeFactory(submit), SUPPORTS, SEED, 300);
    await expect(run).rejects.toThrow(ContractViolation);
  });

  it('have at least one injected bug each', () => {
    const names = new Set(cases.map(({ name }) => name));
    expect(selectChecks(SUPPORTS).filter(({ name }) => !names.has(name))).toEqual([]);
  });
});
