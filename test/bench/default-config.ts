// Defines the rows of the cost table that compare dmiod's default configuration with qemu's quorum
// driver, which keeps neither a bitmap nor checksums. The default configuration is a mirror with a
// write-intent bitmap on its legs. Each row measures it with and without data checksums.
//
// A candidate is a server in some configuration, and a trial is one measurement of a candidate.
import { execFileSync } from 'node:child_process';
import { mkdtempSync, truncateSync, writeFileSync } from 'node:fs';
import { join } from 'node:path';

import type { CostRow } from './costs.ts';
import { LegFiles } from './leg-files.ts';
import { DEFAULT_SETUP, makeRow } from './matrix.ts';
import { dmiodServer, dmiodWithOptions, qemuQuorum, type BenchServer } from './servers.ts';
import { runTrial, type BenchContext } from './trial.ts';
import type { Load, Metrics, Pattern, Row } from './types.ts';

const KIB = 1024;
const LARGE_BYTES = 4 * 2 ** 40;
/**
 * Ends the warmup and the measurement on the large device early, to bound the memory of the tmpfs.
 * Each 4 KiB write can allocate a data page and a checksum page on both legs, so the two phases
 * together allocate up to 8 GiB, plus the kernel's index of those pages.
 */
const LARGE_MAX_WRITTEN_BYTES = 2 ** 30;
const BASELINE = 'qemu-quorum';

/** Where the legs are: sparse on a tmpfs, on a disk behind the page cache, or with O_DIRECT. */
type Storage = '4t' | 'cached' | 'direct';

/** Returns the rows, or none unless both dmiod on io_uring and the quorum driver are available. */
export function buildDefaultConfigRows(servers: readonly BenchServer[]): readonly CostRow[] {
  const isAvailable = (id: string): boolean => servers.some((server) => server.id === id);
  if (!isAvailable('dmiod-uring') || !isAvailable(BASELINE)) return [];
  return [
    compare('4t', makeMirrorRow('randwrite', 4, 32)),
    compare('4t', makeMirrorRow('randwrite', 4, 1)),
    // A database appends to its log, or updates pages, and flushes after each transaction.
    compare('cached', makeMirrorRow('write', 8, 1, 'commit')),
    compare('cached', makeMirrorRow('randwrite', 8, 1, 'commit')),
    compare('direct', makeMirrorRow('randwrite', 4, 32)),
    compare('direct', makeMirrorRow('randread', 4, 32)),
    compare('direct', makeMirrorRow('write', 1024, 4)),
    compare('direct', makeMirrorRow('write', 8, 1, 'commit')),
  ];
}

function makeMirrorRow(
  pattern: Pattern,
  blockKib: number,
  depth: number,
  sync: Load['sync'] = 'none',
): Row {
  const workload = { pattern, blockBytes: blockKib * KIB, depth };
  return makeRow(workload, { ...DEFAULT_SETUP, legs: 2, sync });
}

function compare(storage: Storage, row: Row): CostRow {
  const servers = {
    [BASELINE]: qemuQuorum(storage === 'direct' ? 'direct' : 'cached'),
    'checksums off': describeMirror(storage, 'off'),
    'checksums on': describeMirror(storage, 'on'),
  };
  const run = storage === '4t' ? runLargeTrial : runDiskTrial;
  return {
    name: `default-${storage}-${row.name}`,
    metric: 'requestsPerSecond',
    baseline: BASELINE,
    isQuick: false,
    candidates: (bench) =>
      Object.entries(servers).map(([label, server]) => ({
        label,
        runTrial: () => run(bench, server, row),
      })),
  };
}

function describeMirror(storage: Storage, checksums: 'on' | 'off'): BenchServer {
  const options = `--log native --checksums ${checksums}`;
  // The large device starts empty, so it needs no scrub to compute its checksums.
  if (storage === '4t') return dmiodServer('uring', () => options.split(' '));
  const cache = storage === 'direct' ? 'none' : 'writeback';
  return { ...dmiodWithOptions(`${options} --cache ${cache}`), files: storage };
}

/** Runs one trial on the shared leg files, from which earlier mirrors are erased first. */
function runDiskTrial(bench: BenchContext, server: BenchServer, row: Row): Promise<Metrics> {
  bench.legs.eraseMetadata();
  return runTrial(bench, server, row);
}

/**
 * Runs one trial on new, empty legs of LARGE_BYTES. The legs are on a temporary tmpfs, because ext4
 * can return ENOSPC under random writes to such sparse files. Mounting the tmpfs requires root.
 */
async function runLargeTrial(bench: BenchContext, server: BenchServer, row: Row): Promise<Metrics> {
  const dir = mkdtempSync(join(bench.dir, 'legs-'));
  execFileSync('mount', ['-t', 'tmpfs', '-o', 'size=10g', 'tmpfs', dir]);
  try {
    const paths = ['a.img', 'b.img'].map((name) => join(dir, name));
    // dmiod creates its own legs, and then knows that they contain only zeros.
    for (const path of server.isOurs ? [] : paths) {
      writeFileSync(path, '');
      truncateSync(path, LARGE_BYTES);
    }
    const load = { ...row.load, maxBytes: LARGE_MAX_WRITTEN_BYTES };
    return await runTrial({ ...bench, legs: new SparseLegFiles(dir, paths) }, server, {
      ...row,
      load,
    });
  } finally {
    execFileSync('umount', ['--lazy', dir]);
  }
}

/** Provides the given legs as they are, because a tmpfs has no page cache to prepare. */
class SparseLegFiles extends LegFiles {
  private readonly paths: readonly string[];

  constructor(dir: string, paths: readonly string[]) {
    super(dir, LARGE_BYTES);
    this.paths = paths;
  }

  override getFiles(): Promise<readonly string[]> {
    return Promise.resolve(this.paths);
  }

  override reloadPageCache(): Promise<void> {
    return Promise.resolve();
  }
}
