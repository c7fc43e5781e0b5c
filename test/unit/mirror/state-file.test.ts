// The set file: a superblock for the whole set, written in place; and as the guard of a set whose legs have their own.
import { ERRNO } from '../../../core/base/errno.ts';
import { STATE_FILE_BYTES, SUPERBLOCK_BYTES } from '../../../core/mirror/format/layout.ts';
import {
  decodeSuperblock,
  type CommonSuperblock,
  type Superblock,
} from '../../../core/mirror/format/superblock.ts';
import { MirrorStateFile } from '../../../core/mirror/superblock/state-file.ts';
import { RollbackGuardStore } from '../../../core/mirror/superblock/rollback-guard.ts';
import type { SuperblockUpdate } from '../../../core/mirror/superblock/update.ts';
import { createManualLoop, runUntilIdle } from '../../support/fakes/manual-loop.ts';
import { MemoryDevice } from '../../support/fakes/memory-device.ts';
import { makeSuperblock } from './superblock-builders.ts';

const UPDATE: SuperblockUpdate = { generation: 1, clean: false, lost: false, legs: [] };

function createFixture() {
  const loop = createManualLoop();
  const device = new MemoryDevice({ loop, sectors: STATE_FILE_BYTES / 512, name: 'file' });
  /** The sequence of copy B and of copy A; 0: none. */
  const readSequences = (): number[] =>
    [0, SUPERBLOCK_BYTES].map((position) => {
      const decoded = decodeSuperblock(device.bytes, position, device.sectors);
      return decoded.kind === 'valid' ? decoded.superblock.sequence : 0;
    });
  const write = (file: MirrorStateFile, sequence: number): { errno: number } => {
    const result = { errno: -1 };
    file.write(makeSuperblock(0, { sequence }), (errno) => (result.errno = errno));
    return result;
  };
  return { loop, device, readSequences, write };
}

describe('a set file', () => {
  it('has what was written in both copies, the first before anybody is told', () => {
    const { loop, device, readSequences, write } = createFixture();
    const file = new MirrorStateFile(device, 'writes-fail');
    const reported: number[][] = [];
    file.write(makeSuperblock(0, { sequence: 7 }), () => reported.push(readSequences()));
    runUntilIdle(loop);
    expect(reported[0]?.toSorted()).toEqual([0, 7]);
    expect(readSequences()).toEqual([7, 7]);
    const results = [8, 9].map((sequence) => write(file, sequence));
    runUntilIdle(loop);
    expect(results.map(({ errno }) => errno)).toContain(ERRNO.OK);
    expect(readSequences()).toEqual([9, 9]);
  });

  it('keeps the last whole copy while the other is written, also of a life before', () => {
    const { loop, device, readSequences, write } = createFixture();
    write(new MirrorStateFile(device, 'writes-fail'), 7);
    runUntilIdle(loop);
    for (const errno of [ERRNO.EIO, ERRNO.OK]) {
      const file = new MirrorStateFile(device, 'writes-fail');
      device.fault = ({ op }) => (op === 0 ? 0 : errno);
      const result = write(file, 8);
      runUntilIdle(loop);
      expect([result.errno, readSequences()]).toEqual([errno, errno === 0 ? [8, 8] : [7, 7]]);
    }
  });
});

describe('the guard of a set whose legs say who is in sync', () => {
  function createGuardedFixture() {
    const fixture = createFixture();
    const observedSequences: number[] = [];
    const legStore = {
      lastWritten: null as CommonSuperblock | null,
      errno: 0,
      next: {} as Partial<Superblock>,
      attach: () => undefined,
      drain: (done: () => void) => done(),
      checkReturningLeg: () => null,
      commit(_: SuperblockUpdate, done: (errno: number) => void): void {
        const sequence = (legStore.lastWritten?.sequence ?? 0) + 1;
        if (legStore.errno === 0)
          legStore.lastWritten = makeSuperblock(0, { sequence, ...legStore.next });
        observedSequences.push(Math.max(...fixture.readSequences()));
        done(legStore.errno);
      },
    };
    const guard = new RollbackGuardStore(
      legStore,
      new MirrorStateFile(fixture.device, 'writes-fail'),
      makeSuperblock(0),
    );
    const record = (state = UPDATE): number => {
      let reported = -1;
      guard.commit(state, (errno) => (reported = errno));
      runUntilIdle(fixture.loop);
      return reported;
    };
    return { ...fixture, legs: legStore, guard, record, observedSequences };
  }

  it('has the last superblock after the legs: at once when somebody comes or goes, else now and then', () => {
    const { readSequences, legs: legStore, record, observedSequences } = createGuardedFixture();
    for (let i = 0; i < 30; i += 1) expect(record()).toBe(0);
    expect([...new Set(observedSequences)]).toEqual([0, 1, 13, 25]);
    legStore.next = { clean: true };
    expect([record(), readSequences()]).toEqual([0, [31, 31]]);
  });

  it('keeps nobody waiting when it cannot be written, and says so until it can', () => {
    const { device, guard, record } = createGuardedFixture();
    device.fault = () => ERRNO.EIO;
    expect(record()).toBe(0);
    expect(guard.errorMessage).toMatchObject({ code: 'state-file-unwritable', errno: 'EIO' });
    device.fault = () => ERRNO.OK;
    expect([record(), guard.errorMessage]).toEqual([0, null]);
  });

  it('knows of a loss that no leg could take note of', () => {
    const { device, legs: legStore, record } = createGuardedFixture();
    record();
    legStore.errno = ERRNO.EIO;
    expect(record({ ...UPDATE, lost: true })).toBe(ERRNO.EIO);
    const decoded = decodeSuperblock(device.bytes, 0, device.sectors);
    expect(decoded).toMatchObject({ superblock: { lost: true, sequence: 1 } });
  });
});
