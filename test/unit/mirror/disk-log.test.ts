// Tests the on-disk format of the kernel's dm-mirror dirty log (core/mirror/disk-log.md), and a
// mirror whose log device fails. The expected bytes are those that dm-log.c writes on an x86-64
// host: a header with the magic number, version and region count, and from byte 1024 a bitmap in
// which a set bit means clean. End-to-end tests are in test/commands/disk-log.test.ts.
//
// The log records which regions (fixed-size parts of the mirror) may differ between the legs. In
// the kernel status line, the last letter is the health of the log: A if it works, D after a failed
// write, and F after a failed flush.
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
/** The magic number and version 2, in little-endian byte order. */
const HEADER = '72 52 69 4d 02 00 00 00';

/** Returns a zeroed log of length `bytes`, with each hex string of `parts` at its byte offset. */
function buildLog(bytes: number, parts: Readonly<Record<number, string>>): Uint8Array {
  const log = new Uint8Array(bytes);
  for (const [position, hex] of Object.entries(parts)) {
    log.set(Buffer.from(hex.replaceAll(' ', ''), 'hex'), Number(position));
  }
  return log;
}

/**
 * Decodes `log` for a mirror of `regions` regions. Returns the dirty regions, or the error message
 * if the log is refused. `sync` is the table argument that overrides the stored bits: "sync" makes
 * all regions dirty, and "nosync" makes all regions clean.
 */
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

/**
 * The log of a mirror with three regions (2100 sectors, 1024 per region). Regions 0 and 2 are
 * clean.
 */
const THREE_REGION_LOG = buildLog(1536, { 0: `${HEADER} 03 00 00 00 00 00 00 00`, 1024: '05' });

describe('the disk log', () => {
  it.each([
    [1, 512, 1536],
    [4096, 512, 1536],
    [4097, 512, 2048],
    [2_097_152, 512, 263_168],
    [2_097_152, 4096, 266_240],
    [3, 4096, 4096],
  ])(
    'for %d regions on a device with %d-byte blocks takes %d bytes',
    (regions, blockBytes, bytes) => {
      expect(computeDiskLogBytes(regions, blockBytes)).toBe(bytes);
    },
  );

  it('is encoded and decoded exactly as by the kernel', () => {
    const dirty = new RegionBitset(3);
    dirty.setRange(1, 1);
    const log = new Uint8Array(1536);
    encodeDiskLog(log, dirty);
    expect(Buffer.from(log).equals(THREE_REGION_LOG)).toBe(true);
    expect(decodeDirtyRegions(THREE_REGION_LOG, 3)).toEqual([1]);
  });

  it('is padded with zeros after the bitmap, and preserves the unused part of the header', () => {
    const log = new Uint8Array(1536).fill(0xff);
    encodeDiskLog(log, new RegionBitset(70));
    expect(Buffer.from(log.subarray(1024, 1040)).toString('hex')).toBe(
      `${'ff'.repeat(8)}3f${'00'.repeat(7)}`,
    );
    expect(log.subarray(1040).every((byte) => byte === 0)).toBe(true);
    expect(log.subarray(16, 1024).every((byte) => byte === 0xff)).toBe(true);
  });

  it.each<[string, Uint8Array, number, 'sync' | 'nosync' | undefined, number[]]>([
    ['a zeroed device', new Uint8Array(1536), 3, undefined, [0, 1, 2]],
    ['a zeroed device with nosync', new Uint8Array(1536), 3, 'nosync', []],
    ['an existing log that sync overrides', THREE_REGION_LOG, 3, 'sync', [0, 1, 2]],
    ['an existing log that nosync overrides', THREE_REGION_LOG, 3, 'nosync', []],
    ['a mirror that has grown', THREE_REGION_LOG, 5, undefined, [1, 3, 4]],
    ['a mirror that has shrunk', THREE_REGION_LOG, 2, undefined, [1]],
    ['a version 1 log', buildLog(1536, { 0: '72 52 69 4d 01', 8: '03', 1024: '07' }), 3, undefined, []],
    ['a log that LVM initialized', buildLog(1536, { 0: HEADER, 8: 'ff'.repeat(8), 1024: '06' }), 3, undefined, [0]],
    ['a wrong magic number', buildLog(1536, { 0: '4d 69 52 72 02', 8: '03', 1024: '07' }), 3, undefined, [0, 1, 2]],
  ])('yields the right dirty regions for %s', (_name, log, regions, sync, dirty) => {
    expect(decodeDirtyRegions(log, regions, sync)).toEqual(dirty);
  }); // prettier-ignore

  it('is refused if its version is unknown', () => {
    const log = buildLog(1536, { 0: '72 52 69 4d 03', 8: '03', 1024: '07' });
    expect(decodeDirtyRegions(log, 3)).toBe('unsupported dirty log version 3 (supported: 1 and 2)');
  });
});

it.each([
  [WRITE, 'D', 'write'],
  [FLUSH, 'F', 'flush'],
] as const)(
  'fails writes without touching the legs and reports it, while operation %d fails on the log device',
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
