/*
 * Mutants (injected bugs, see inject.ts) for the mirror's handling of severe faults: flushes that
 * fail on all legs, truncated legs, and legs that stop responding.
 *
 * If a flush fails on every in-sync leg, the unflushed writes count as lost. The mirror must
 * rewrite those regions, persist a "lost" flag, and report a writeback error to each client.
 *
 * A superblock update is one write of the leg states and flags to the mirror's metadata.
 */

import type { IoOrigin } from '../../../core/block/buffer-ref.ts';
import type { Bio } from '../../../core/block/bio.ts';
import { REQ_FLAG, REQ_OP } from '../../../core/block/op.ts';
import { SyncErrorLatch } from '../../../core/block/sync-error-latch.ts';
import { DmIoClient } from '../../../core/dm-io/client.ts';
import type { DmIoRequest } from '../../../core/dm-io/request.ts';
import { LegTimeoutMonitor } from '../../../core/mirror/legs/timeout.ts';
import { LegErrorHandler } from '../../../core/mirror/legs/errors.ts';
import { Leg } from '../../../core/mirror/legs/leg.ts';
import { WritebackErrors } from '../../../core/mirror/writeback-errors.ts';
import { MirrorRead } from '../../../core/mirror/io/read.ts';
import { CopyTargets } from '../../../core/mirror/resync/copy-targets.ts';
import type { SuperblockUpdate } from '../../../core/mirror/superblock/update.ts';
import { RegionStates } from '../../../core/mirror/region-states.ts';
import { MirrorDevice } from '../../../core/mirror/mirror.ts';
import { genTruncationOptions, genOptions, type SimOptions } from '../harness/options.ts';
import { patchMethod, mutantFactory, type Mutant } from './inject.ts';
import { runSwarm } from '../scenarios/swarm.ts';
import { runSyncOutage } from '../scenarios/sync-outage.ts';
import { Simulation } from '../harness/simulation.ts';

/**
 * Returns options under which writes are often lost: every leg can fail, and clients send many
 * FLUSH and FUA requests.
 */
function genWriteLossOptions(seed: number): SimOptions {
  const options = genOptions(seed);
  const weights = { ...options.weights, flush: 4 };
  return { ...options, atlas: 'broken', faultEvery: 20, fuaPercent: 30, weights };
}

/**
 * Defines a mutant whose scenario runs with `genWriteLossOptions` and repeated crashes. Only one
 * crash in five is also a power cut.
 */
const crashMutant = mutantFactory((seed) =>
  runSwarm({ ...genWriteLossOptions(seed), crashEvery: 100, powerCutPercent: 20 }),
);

const writeLossMutant = mutantFactory((seed) => runSwarm(genWriteLossOptions(seed)));
/** Defines a mutant whose scenario truncates legs. */
const truncationMutant = mutantFactory((seed) => runSwarm(genTruncationOptions(seed)));
/**
 * Defines a mutant whose scenario stalls legs. One leg (the anchor) never has a fault, so any
 * unbounded wait is a bug in the mirror.
 */
const stallMutant = mutantFactory((seed) =>
  runSwarm({ ...genOptions(seed), atlas: 'anchor', legTimeoutMs: 500, stallEvery: 30 }),
);

/**
 * Injects a bug that overrides fields of every later superblock update, regardless of the mirror's
 * real state.
 */
function patchSuperblockUpdate(overrides: Partial<SuperblockUpdate>): void {
  patchMethod(MirrorDevice.prototype, 'buildUpdate', (_, call) => ({
    ...(call() as object),
    ...overrides,
  }));
}

/** Bugs in handling errors when no other leg can take over, and in handling unresponsive legs. */
export const FAULT_MUTANTS: readonly Mutant[] = [
  mutantFactory(runSyncOutage)('keep a sync error latched until the leg is reopened', 1, () =>
    patchMethod<SyncErrorLatch, [Bio, number]>(
      SyncErrorLatch.prototype,
      'end',
      (_, call, [bio]) => {
        bio.flags &= ~REQ_FLAG.CLEAR_ERROR;
        return call();
      },
    ),
  ),
  mutantFactory(runSyncOutage)('leave an idle mirror failed after its legs work again', 9, () =>
    patchMethod(MirrorDevice.prototype, 'needsProbe', () => false),
  ),
  writeLossMutant('do not record a flush that failed on every in-sync leg', 17, () =>
    patchMethod(WritebackErrors.prototype, 'recordError', () => undefined),
  ),
  truncationMutant('skip the full resync of a truncated leg', 35, () =>
    patchMethod(LegErrorHandler.prototype, 'markTruncated', () => undefined),
  ),
  truncationMutant(
    'skip the full resync of a leg that was inactive when its truncation was detected',
    19,
    () =>
      patchMethod<LegErrorHandler, [Leg]>(
        LegErrorHandler.prototype,
        'markTruncated',
        (_, __, [leg]) => {
          if (leg.isActive) leg.health.onTruncated();
        },
      ),
  ),
  writeLossMutant('acknowledge a flush before lost writes have been rewritten', 79, () =>
    patchMethod(RegionStates.prototype, 'hasLostWrites', () => false),
  ),
  crashMutant('do not persist that writes were lost on every in-sync leg', 79, () =>
    patchSuperblockUpdate({ lost: false }),
  ),
  crashMutant('report a writeback error before it is persisted', 14, () =>
    patchMethod(WritebackErrors.prototype, 'persistLostFlag', () => undefined),
  ),
  writeLossMutant('report a writeback error to only one client', 5, () =>
    patchMethod<{ isDelivered: boolean }, [IoOrigin | null]>(
      WritebackErrors.prototype,
      'consumeError',
      ({ isDelivered }, call) => (isDelivered ? 0 : call()),
    ),
  ),
  stallMutant('wait indefinitely for an unresponsive leg', 2, () =>
    patchMethod(LegTimeoutMonitor.prototype, 'ejectOverdueLegs', () => undefined),
  ),
  stallMutant('retry a read into a buffer that a timed-out read may still modify', 5, () =>
    patchMethod<MirrorRead, [DmIoRequest]>(
      MirrorRead.prototype,
      'dmIoDone',
      (_, call, [request]) => {
        request.hasAbandonedIo = false;
        return call();
      },
    ),
  ),
  stallMutant('re-add a leg while its old requests are in flight', 3, () =>
    patchMethod(Leg.prototype, 'inFlight', () => 0),
  ),
  stallMutant('treat a write that timed out on a leg as successful', 2, () => {
    patchMethod(LegErrorHandler.prototype, 'handleTimeout', () => true);
    patchMethod<DmIoClient>(DmIoClient.prototype, 'abandon', (client, call) => {
      const requests = new Set<DmIoRequest>();
      client.forEachInFlight(({ request }) => {
        if (request !== null && request.op !== REQ_OP.READ) requests.add(request);
      });
      call();
      for (const request of requests) request.errorBits.clear();
    });
  }),
  crashMutant('start without waiting for the lock on a leg', 1, () => {
    patchMethod(Simulation.prototype, 'fence', () => undefined);
    patchMethod<Simulation>(Simulation.prototype, 'restart', (sim, call) => {
      call();
      const ackedBefore = sim.acknowledgedWrites;
      for (const disk of sim.disks) {
        sim.clock.schedule(20_000, () =>
          disk.resolveOrphanedWrites(sim.acknowledgedWrites > ackedBefore),
        );
      }
    });
  }),
  writeLossMutant('rewrite lost data on all legs except the source', 16, () =>
    patchMethod<unknown, [readonly Leg[], { source: Leg | null }]>(
      CopyTargets.prototype,
      'write',
      (_, call, [legs, chunk]) =>
        call(
          legs.filter((leg) => leg !== chunk.source),
          chunk,
        ),
    ),
  ),
];
