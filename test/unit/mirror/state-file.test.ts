// The set file: a superblock for the whole set, written in place; and as the guard of a set whose legs have their own.
import { ERRNO } from '../../../core/base/errno.ts';
import { SET_FILE_BYTES, SUPERBLOCK_BYTES } from '../../../core/mirror/format/layout.ts';
import {
  decodeSuperblock,
  type CommonSuperblock,
  type Superblock,
} from '../../../core/mirror/format/superblock.ts';
import { FileSuperblock } from '../../../core/mirror/superblock/state-file.ts';
import { GuardedLegs } from '../../../core/mirror/superblock/rollback-guard.ts';
import type { MirrorRecord } from '../../../core/mirror/superblock/update.ts';
import { createManualLoop, runUntilIdle } from '../../support/fakes/manual-loop.ts';
import { MemoryDevice } from '../../support/fakes/memory-device.ts';
import { superblock } from './superblock-builders.ts';

const RECORD: MirrorRecord = { generation: 1, clean: false, lost: false, legs: [] };

function begin() {
  const loop = createManualLoop();
  const device = new MemoryDevice({ loop, sectors: SET_FILE_BYTES / 512, name: 'file' });
  /** The sequence of copy B and of copy A; 0: none. */
  const copies = (): number[] =>
    [0, SUPERBLOCK_BYTES].map((at) => {
      const read = decodeSuperblock(device.bytes, at, device.sectors);
      return read.kind === 'valid' ? read.superblock.sequence : 0;
    });
  const write = (file: FileSuperblock, sequence: number): { errno: number } => {
    const end = { errno: -1 };
    file.write(superblock(0, { sequence }), (errno) => (end.errno = errno));
    return end;
  };
  return { loop, device, copies, write };
}

describe('a set file', () => {
  it('has what was written in both copies, the first before anybody is told', () => {
    const { loop, device, copies, write } = begin();
    const file = new FileSuperblock(device, 'writes-fail');
    const told: number[][] = [];
    file.write(superblock(0, { sequence: 7 }), () => told.push(copies()));
    runUntilIdle(loop);
    expect(told[0]?.toSorted()).toEqual([0, 7]);
    expect(copies()).toEqual([7, 7]);
    const ends = [8, 9].map((sequence) => write(file, sequence));
    runUntilIdle(loop);
    expect(ends.map(({ errno }) => errno)).toContain(ERRNO.OK);
    expect(copies()).toEqual([9, 9]);
  });

  it('keeps the last whole copy while the other is written, also of a life before', () => {
    const { loop, device, copies, write } = begin();
    write(new FileSuperblock(device, 'writes-fail'), 7);
    runUntilIdle(loop);
    for (const errno of [ERRNO.EIO, ERRNO.OK]) {
      const file = new FileSuperblock(device, 'writes-fail');
      device.fault = ({ op }) => (op === 0 ? 0 : errno);
      const end = write(file, 8);
      runUntilIdle(loop);
      expect([end.errno, copies()]).toEqual([errno, errno === 0 ? [8, 8] : [7, 7]]);
    }
  });
});

describe('the guard of a set whose legs say who is in sync', () => {
  function guarded() {
    const world = begin();
    const seen: number[] = [];
    const legs = {
      said: null as CommonSuperblock | null,
      errno: 0,
      next: {} as Partial<Superblock>,
      attach: () => undefined,
      settle: (done: () => void) => done(),
      strangeness: () => null,
      record(_: MirrorRecord, done: (errno: number) => void): void {
        const sequence = (legs.said?.sequence ?? 0) + 1;
        if (legs.errno === 0) legs.said = superblock(0, { sequence, ...legs.next });
        seen.push(Math.max(...world.copies()));
        done(legs.errno);
      },
    };
    const guard = new GuardedLegs(
      legs,
      new FileSuperblock(world.device, 'writes-fail'),
      superblock(0),
    );
    const record = (state = RECORD): number => {
      let told = -1;
      guard.record(state, (errno) => (told = errno));
      runUntilIdle(world.loop);
      return told;
    };
    return { ...world, legs, guard, record, seen };
  }

  it('has the last superblock after the legs: at once when somebody comes or goes, else now and then', () => {
    const { copies, legs, record, seen } = guarded();
    for (let i = 0; i < 30; i += 1) expect(record()).toBe(0);
    expect([...new Set(seen)]).toEqual([0, 1, 13, 25]);
    legs.next = { clean: true };
    expect([record(), copies()]).toEqual([0, [31, 31]]);
  });

  it('keeps nobody waiting when it cannot be written, and says so until it can', () => {
    const { device, guard, record } = guarded();
    device.fault = () => ERRNO.EIO;
    expect(record()).toBe(0);
    expect(guard.problem).toMatchObject({ code: 'state-file-unwritable', errno: 'EIO' });
    device.fault = () => ERRNO.OK;
    expect([record(), guard.problem]).toEqual([0, null]);
  });

  it('knows of a loss that no leg could take note of', () => {
    const { device, legs, record } = guarded();
    record();
    legs.errno = ERRNO.EIO;
    expect(record({ ...RECORD, lost: true })).toBe(ERRNO.EIO);
    const read = decodeSuperblock(device.bytes, 0, device.sectors);
    expect(read).toMatchObject({ superblock: { lost: true, sequence: 1 } });
  });
});
