// Defines the workloads of the benchmark. README.md describes them, so update that page when
// a parameter changes.
import { rmSync } from 'node:fs';

import { pollUntil } from '../support/util/poll.ts';
import { BLOCK_BYTES, DEPTH, shuffleOffsets, timeCommits, writeBlocks } from './block-writer.ts';
import type { Load, LoadResult } from './fio.ts';
import type { FolioSize } from './page-cache.ts';
import type { Figure, Metric, Metrics } from './results.ts';
import { DEVICE } from './servers.ts';
import { percentile } from './stats.ts';
import { TIMEOUT_MS, type Subject } from './subject.ts';

const MIB = 2 ** 20;
/**
 * The unmeasured start of a trial, as a fraction of the measured time. A mirror marks its regions
 * clean while the other subjects are measured, and needs this time to return to its steady state.
 */
const RAMP_FRACTION = 0.5;
/** Bounds the scattered writes to a new device, because writing them back and freeing them is slow. */
const COLD_MAX_BYTES = 64 * MIB;
/** At least the size of a snapshot chunk. */
const STRIDE_BYTES = 64 * 1024;
const SNAPSHOT = 'trial';

export interface Workload {
  /** The workload's key in the results. */
  readonly id: string;
  readonly title: string;
  /** The main metric. A workload that measures `p50Us` also measures `p99Us`. */
  readonly metric: Metric;
  /** Set for a steady load, which an A/B comparison can measure in time slices. */
  readonly steadyLoad?: Load;
  /** Runs one trial. A workload that does a fixed amount of work ignores `seconds`. */
  readonly run: (subject: Subject, seconds: number) => Promise<Metrics>;
}

/** Returns the main figure of a workload. */
export function getFigure(workload: Workload): Figure {
  return { workload, metric: workload.metric };
}

const LARGE = { blockBytes: MIB, depth: 4 };
const SMALL = { blockBytes: BLOCK_BYTES, depth: DEPTH };
const SINGLE = { blockBytes: BLOCK_BYTES, depth: 1 };

/** Returns the bandwidth for large requests, and the request rate for small ones. */
export function computeThroughput(
  { blockBytes }: Load,
  { requests, bytes, seconds }: Pick<LoadResult, 'requests' | 'bytes' | 'seconds'>,
): Metrics {
  return blockBytes === LARGE.blockBytes
    ? { mibPerSecond: bytes / MIB / seconds }
    : { requestsPerSecond: requests / seconds };
}

/**
 * Returns the folio size that the load itself would create in the page cache. With large folios,
 * small writes would mostly measure a slow path of ext4 that only dmiod works around
 * (daemon/host/data-path/folio-split.ts).
 */
export function chooseFolios({ blockBytes }: Load): FolioSize {
  return blockBytes === LARGE.blockBytes ? 'large' : 'small';
}

/** Defines a steady load on cached legs. It measures latency at depth 1, and otherwise throughput. */
function defineSteadyLoad(id: string, title: string, load: Load): Workload {
  const rate = load.blockBytes === LARGE.blockBytes ? 'mibPerSecond' : 'requestsPerSecond';
  return {
    id,
    title,
    metric: load.depth === 1 ? 'p50Us' : rate,
    steadyLoad: load,
    run: async (subject, seconds) => {
      await subject.loadCache(chooseFolios(load));
      const rampSeconds = RAMP_FRACTION * seconds;
      const result = await subject.runFio({ ...load, rampSeconds }, seconds);
      if (!load.pattern.endsWith('read')) await subject.flush();
      const { p50Us, p99Us } = result;
      return load.depth === 1 ? { p50Us, p99Us } : computeThroughput(load, result);
    },
  };
}

const SEQUENTIAL_READ = defineSteadyLoad('sequential-read', 'Sequential read', {
  ...LARGE,
  pattern: 'read',
});
export const SEQUENTIAL_WRITE = defineSteadyLoad('sequential-write', 'Sequential write', {
  ...LARGE,
  pattern: 'write',
});
export const RANDOM_READ = defineSteadyLoad('random-read', 'Random read', {
  ...SMALL,
  pattern: 'randread',
});
export const RANDOM_WRITE = defineSteadyLoad('random-write', 'Random write', {
  ...SMALL,
  pattern: 'randwrite',
});
const FLUSHED_WRITE = defineSteadyLoad('flushed-write', 'Random write with flushes', {
  ...SMALL,
  pattern: 'randwrite',
  flushEvery: 32,
});
const READ_LATENCY = defineSteadyLoad('read-latency', 'Read latency', {
  ...SINGLE,
  pattern: 'randread',
});
const WRITE_LATENCY = defineSteadyLoad('write-latency', 'Write latency', {
  ...SINGLE,
  pattern: 'randwrite',
});

const COMMIT: Workload = {
  id: 'commit',
  title: 'Write and flush latency',
  metric: 'p50Us',
  run: async (subject, seconds) => {
    const { socket, exportName, sizeBytes } = subject;
    await subject.loadCache('small');
    await timeCommits(socket, exportName, sizeBytes, RAMP_FRACTION * seconds);
    const durationsUs = await timeCommits(socket, exportName, sizeBytes, seconds);
    durationsUs.sort((a, b) => a - b);
    return { p50Us: percentile(durationsUs, 50), p99Us: percentile(durationsUs, 99) };
  },
};

/** The workloads of the headline configurations. */
export const HEADLINE = [
  SEQUENTIAL_READ,
  SEQUENTIAL_WRITE,
  RANDOM_READ,
  RANDOM_WRITE,
  FLUSHED_WRITE,
  READ_LATENCY,
  WRITE_LATENCY,
  COMMIT,
];
/** The workloads of the comparison with servers that have no redundancy. */
export const THROUGHPUT = [SEQUENTIAL_READ, SEQUENTIAL_WRITE, RANDOM_READ, RANDOM_WRITE];

/** Reads the peak memory, which covers all workloads that the subject has run. */
export const PEAK_MEMORY: Workload = {
  id: 'peak-memory',
  title: 'Peak memory',
  metric: 'memoryMib',
  run: (subject) => Promise.resolve({ memoryMib: subject.readPeakMemoryMib() }),
};

/** The first random writes to a new device. The caller provides that device. */
export const COLD_WRITE: Workload = {
  id: 'cold-write',
  title: 'Random write, cold 1 TiB device',
  metric: 'requestsPerSecond',
  run: async (subject, seconds) => {
    const load = { ...SMALL, pattern: 'randwrite', maxBytes: COLD_MAX_BYTES } as const;
    await subject.syncFileSystem();
    return computeThroughput(load, await subject.runFio(load, seconds));
  },
};

/** Writes the whole device once, and returns the bandwidth without the final flush. */
export async function overwrite(subject: Subject): Promise<Metrics> {
  const maxBytes = subject.sizeBytes;
  const load = { ...LARGE, pattern: 'write', maxBytes } as const;
  return computeThroughput(load, await subject.runFio(load, TIMEOUT_MS / 1000));
}

/** Sends mixed reads and writes, so that the JIT compiler has optimized dmiod before its first trial. */
export async function warmUp(subject: Subject, seconds: number): Promise<void> {
  await subject.runFio({ ...SMALL, pattern: 'randrw' }, seconds);
}

/** Replaces the subject's snapshot with a new one. Does nothing if the subject has no store. */
async function renewSnapshot(subject: Subject): Promise<void> {
  if (subject.spec.create?.snapshotSpaceBytes === undefined) return;
  const { devices } = await subject.call('snapshot-ls', { name: DEVICE });
  for (const { name: snapshot } of devices.flatMap(({ checkpoints }) => checkpoints))
    await subject.call('snapshot-remove', { name: DEVICE, snapshot, keepBookmark: false });
  await subject.call('snapshot-create', { name: DEVICE, snapshot: SNAPSHOT });
}

/**
 * Overwrites the whole device after a new snapshot. Afterward, the store holds every chunk, so later
 * writes need no copy.
 */
export const FIRST_SEQUENTIAL_WRITE: Workload = {
  id: 'first-sequential-write',
  title: 'First sequential write',
  metric: 'mibPerSecond',
  run: async (subject) => {
    await subject.loadCache('small');
    await renewSnapshot(subject);
    const metrics = await overwrite(subject);
    await subject.flush();
    return metrics;
  },
};

/** Writes one block in each stride after a new snapshot, so that every write needs a copy. */
export const FIRST_RANDOM_WRITE: Workload = {
  id: 'first-random-write',
  title: 'First random write',
  metric: 'requestsPerSecond',
  run: async (subject) => {
    const { socket, exportName, sizeBytes } = subject;
    await subject.loadCache('small');
    await renewSnapshot(subject);
    const offsets = shuffleOffsets(Math.floor(sizeBytes / STRIDE_BYTES), STRIDE_BYTES);
    const requestsPerSecond = await writeBlocks(socket, exportName, offsets);
    await subject.flush();
    return { requestsPerSecond };
  },
};

/** Evicts the legs from the page cache, and returns the device's size divided by the time of `work`. */
export async function timeUncached(
  subject: Subject,
  work: () => Promise<unknown>,
): Promise<Metrics> {
  await subject.syncFileSystem();
  await subject.evict();
  const startMs = performance.now();
  await work();
  return { mibPerSecond: subject.sizeBytes / MIB / ((performance.now() - startMs) / 1000) };
}

/** A full resync to a new, empty leg. */
export const RESYNC: Workload = {
  id: 'resync',
  title: 'Full resync',
  metric: 'mibPerSecond',
  run: async (subject) => {
    const [, leg = ''] = subject.legs;
    await subject.call('leg-remove', { name: DEVICE, leg });
    rmSync(leg);
    return timeUncached(subject, async () => {
      await subject.call('leg-add', { name: DEVICE, leg, create: true });
      await subject.call('wait', { name: DEVICE, timeoutMs: TIMEOUT_MS });
    });
  },
};

export const SCRUB: Workload = {
  id: 'scrub',
  title: 'Scrub',
  metric: 'mibPerSecond',
  run: (subject) =>
    timeUncached(subject, async () => {
      let report = await subject.call('scrub', { name: DEVICE, action: 'start', anew: true });
      const hasEnded = async (): Promise<boolean> => {
        report = await subject.call('scrub', { name: DEVICE, action: 'show' });
        return report.scrub?.state !== 'running';
      };
      await pollUntil(hasEnded, {
        timeoutMs: TIMEOUT_MS,
        intervalMs: 20,
        description: 'the scrub ends',
      });
      const { scrub } = report;
      if (scrub?.state !== 'done' || scrub.mismatchedBytes > 0 || scrub.holeSectors > 0)
        throw new Error(`the scrub did not verify the whole device: ${JSON.stringify(scrub)}`);
    }),
};
