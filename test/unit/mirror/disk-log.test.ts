// The kernel's dirty log, byte for byte, and a device of it that fails (core/mirror/disk-log.md). The golden bytes are
// those of dm-log.c on an x86-64 host. What a log is good for is shown by test/commands/disk-log.
import { ERRNO } from '../../../core/base/errno.ts';
import { REQ_OP } from '../../../core/block/op.ts';
import { escapeWord } from '../../../core/dm/args.ts';
import {
  computeDiskLogBytes,
  decodeDiskLog,
  encodeDiskLog,
} from '../../../core/mirror/bitmap/dm-log-format.ts';
import { loadDiskLog } from '../../../core/mirror/bitmap/dm-log-load.ts';
import type { MirrorEvent } from '../../../core/mirror/options.ts';
import { RegionBitset } from '../../../core/mirror/bitmap/bitset.ts';
import { formatKernelStatus } from '../../../core/mirror/status.ts';
import { createManualLoop, runUntilIdle } from '../../support/fakes/manual-loop.ts';
import { MemoryDevice } from '../../support/fakes/memory-device.ts';
import { submitToMirror, makeLegOptions, createMirror } from '../../support/fakes/mirror.ts';

const { WRITE, FLUSH } = REQ_OP;
const HEADER = '72 52 69 4d 02 00 00 00';

/** A log of zeros with these bytes put in. */
function buildLog(bytes: number, parts: Readonly<Record<number, string>>): Uint8Array {
  const log = new Uint8Array(bytes);
  for (const [position, hex] of Object.entries(parts)) {
    log.set(Buffer.from(hex.replaceAll(' ', ''), 'hex'), Number(position));
  }
  return log;
}

function decodeDirtyRegions(
  log: Uint8Array,
  regions: number,
  sync?: 'sync' | 'nosync',
): number[] | string {
  const decoded = decodeDiskLog(log, regions, sync);
  if (decoded.kind === 'refused') return decoded.reason;
  const dirty: number[] = [];
  for (let region = decoded.dirty.next(0); region >= 0; region = decoded.dirty.next(region + 1))
    dirty.push(region);
  return dirty;
}

/** 2100 sectors in regions of 1024: three regions, of which 0 and 2 are clean. */
const THREE_REGION_LOG = buildLog(1536, { 0: `${HEADER} 03 00 00 00 00 00 00 00`, 1024: '05' });

describe('the disk log', () => {
  it.each([
    [1, 512, 1536],
    [4096, 512, 1536],
    [4097, 512, 2048],
    [2_097_152, 512, 263_168],
    [2_097_152, 4096, 266_240],
    [3, 4096, 4096],
  ])('of %d regions on blocks of %d is %d bytes long', (regions, blockBytes, bytes) => {
    expect(computeDiskLogBytes(regions, blockBytes)).toBe(bytes);
  });

  it('is what the kernel writes', () => {
    const dirty = new RegionBitset(3);
    dirty.setRange(1, 1);
    const log = new Uint8Array(1536);
    encodeDiskLog(log, dirty);
    expect(Buffer.from(log).equals(THREE_REGION_LOG)).toBe(true);
    expect(decodeDirtyRegions(THREE_REGION_LOG, 3)).toEqual([1]);
  });

  it('is padded with zeros, whatever was there, and keeps what the kernel does not use', () => {
    const log = new Uint8Array(1536).fill(0xff);
    encodeDiskLog(log, new RegionBitset(70));
    expect(Buffer.from(log.subarray(1024, 1040)).toString('hex')).toBe(
      `${'ff'.repeat(8)}3f${'00'.repeat(7)}`,
    );
    expect(log.subarray(1040).every((byte) => byte === 0)).toBe(true);
    expect(log.subarray(16, 1024).every((byte) => byte === 0xff)).toBe(true);
  });

  it.each<[string, Uint8Array, number, 'sync' | 'nosync' | undefined, number[]]>([
    ['a device of zeros', new Uint8Array(1536), 3, undefined, [0, 1, 2]],
    ['a device of zeros and nosync', new Uint8Array(1536), 3, 'nosync', []],
    ['a log that sync forgets', THREE_REGION_LOG, 3, 'sync', [0, 1, 2]],
    ['a log that nosync forgets', THREE_REGION_LOG, 3, 'nosync', []],
    ['a mirror that has grown', THREE_REGION_LOG, 5, undefined, [1, 3, 4]],
    ['a mirror that has shrunk', THREE_REGION_LOG, 2, undefined, [1]],
    ['version 1', buildLog(1536, { 0: '72 52 69 4d 01', 8: '03', 1024: '07' }), 3, undefined, []],
    ['a log of LVM', buildLog(1536, { 0: HEADER, 8: 'ff'.repeat(8), 1024: '06' }), 3, undefined, [0]],
    ['another magic', buildLog(1536, { 0: '4d 69 52 72 02', 8: '03', 1024: '07' }), 3, undefined, [0, 1, 2]],
  ])('%s', (_name, log, regions, sync, dirty) => {
    expect(decodeDirtyRegions(log, regions, sync)).toEqual(dirty);
  }); // prettier-ignore

  it('of a version that nobody knows is refused', () => {
    const log = buildLog(1536, { 0: '72 52 69 4d 03', 8: '03', 1024: '07' });
    expect(decodeDirtyRegions(log, 3)).toBe('unsupported dirty log version 3 (supported: 1 and 2)');
  });
});

it.each([
  [WRITE, 'D', 'write'],
  [FLUSH, 'F', 'flush'],
] as const)(
  'a write gets the errno of a log whose op %d fails, and no leg is touched',
  (failingOp, letter, operation) => {
    const loop = createManualLoop();
    const legs = ['a', 'b'].map((name) => new MemoryDevice({ loop, sectors: 512, name }));
    const log = new MemoryDevice({ loop, sectors: computeDiskLogBytes(8, 512) / 512, name: 'log' });
    const options = { device: log, regions: 8, existingLog: null, sync: undefined };
    const events: MirrorEvent[] = [];
    const mirror = createMirror(legs, {
      onEvent: (event) => events.push(event),
      ...loadDiskLog({
        ...options,
        hasSavedState: true,
        isClean: true,
        legs: makeLegOptions(legs),
      }),
    });
    mirror.start();
    runUntilIdle(loop);
    for (const leg of legs) leg.recorded = [];
    log.fault = ({ op }) => (op === failingOp ? ERRNO.EIO : ERRNO.OK);
    expect(submitToMirror(mirror, WRITE).errno).toBe(ERRNO.EIO);
    expect(submitToMirror(mirror, WRITE, { sector: 64 }).errno).toBe(ERRNO.EIO);
    expect(legs.map(({ recorded }) => recorded)).toEqual([[], []]);
    expect(formatKernelStatus(mirror, escapeWord)).toMatch(new RegExp(` 3 disk log ${letter}$`));
    expect(events).toMatchObject([
      { kind: 'log-failed', logDevice: 'log', operation, errno: 'EIO' },
    ]);

    log.fault = () => ERRNO.OK;
    expect(submitToMirror(mirror, WRITE).errno).toBe(0);
    expect(formatKernelStatus(mirror, escapeWord)).toMatch(/ 3 disk log A$/);
  },
);
