import type { Issuer } from '../../../core/block/buffer-ref.ts';
import type { Bio } from '../../../core/block/bio.ts';
import { REQ_FLAG, REQ_OP } from '../../../core/block/op.ts';
import { SyncErrorLatch } from '../../../core/block/sync-error-latch.ts';
import { DmIoClient } from '../../../core/dm-io/client.ts';
import type { DmIoRequest } from '../../../core/dm-io/request.ts';
import { LegTimeout } from '../../../core/mirror/legs/timeout.ts';
import { LegErrors } from '../../../core/mirror/legs/errors.ts';
import { Leg } from '../../../core/mirror/legs/leg.ts';
import { LostWrites } from '../../../core/mirror/io/writeback-errors.ts';
import { MirrorRead } from '../../../core/mirror/io/read.ts';
import { RegionCopy } from '../../../core/mirror/resync/region-copy.ts';
import { MirrorSet } from '../../../core/mirror/mirror.ts';
import { drawCutOptions, drawOptions, type SimLog, type SimOptions } from '../harness/options.ts';
import { change, planted, plantedFor, type Mutant } from './inject.ts';
import { runSeed } from '../scenarios/swarm.ts';
import type { SimResult } from '../harness/scenario.ts';
import { runSyncOutage } from '../scenarios/sync-outage.ts';
import { World } from '../harness/simulation.ts';

/** Nobody is without faults, and clients want much to be durable. */
function drawLoss(seed: number, log?: SimLog): SimOptions {
  const options = drawOptions(seed, log);
  const weights = { ...options.weights, flush: 4 };
  return { ...options, atlas: 'broken', faultEvery: 20, fuaPercent: 30, weights };
}

/** The same, and the daemon is killed time and again, mostly with the power on. */
const playKilled =
  (log?: SimLog) =>
  (seed: number): SimResult =>
    runSeed({ ...drawLoss(seed, log), crashEvery: 100, powerCutPercent: 20 });

const plantedForLoss = plantedFor((seed) => runSeed(drawLoss(seed)));
const plantedForCuts = plantedFor((seed) => runSeed(drawCutOptions(seed)));
/** One leg never has any faults, so any wait is ours. */
const plantedForStuck = plantedFor((seed) =>
  runSeed({ ...drawOptions(seed), atlas: 'anchor', legTimeoutMs: 500, stallEvery: 30 }),
);

/** What is on record of a set says this, whatever is true. */
export function changeRecord(values: object): void {
  change(MirrorSet.prototype, 'record', (_, call) => ({ ...(call() as object), ...values }));
}

/** A bug for each log, as each has its own place for the record. */
export function forgottenLoss(foundBy: number, log?: SimLog): Mutant {
  const bug = 'what was lost on every member is forgotten with the daemon';
  return plantedFor(playKilled(log))(bug, foundBy, () => changeRecord({ lost: false }));
}

/** Bugs of what is done when nobody is left to take over, and when a leg does not answer. */
export const FAULT_MUTANTS: readonly Mutant[] = [
  plantedFor(runSyncOutage)('a failed sync stays latched until the leg is reopened', 1, () =>
    change<SyncErrorLatch, [Bio, number]>(SyncErrorLatch.prototype, 'end', (_, call, [bio]) => {
      bio.flags &= ~REQ_FLAG.CLEAR_ERROR;
      return call();
    }),
  ),
  plantedFor(runSyncOutage)('an idle mirror stays failed after its legs work again', 9, () =>
    change(MirrorSet.prototype, 'needsProbe', () => false),
  ),
  plantedForLoss('a flush that failed on every member is nobody’s business', 5, () =>
    change(LostWrites.prototype, 'note', () => undefined),
  ),
  plantedForCuts('a leg that has become shorter lacks only what it was asked for', 35, () =>
    change(LegErrors.prototype, 'noteEmptied', () => undefined),
  ),
  plantedForCuts(
    'a leg that was out when it was found to be shorter lacks what it missed',
    446,
    () =>
      change<LegErrors, [Leg]>(LegErrors.prototype, 'noteEmptied', (_, __, [leg]) => {
        if (leg.isActive) leg.isEmptied = true;
      }),
  ),
  plantedForLoss('a flush goes well while a member shows what it has lost', 79, () =>
    change(MirrorSet.prototype, 'hasLost', () => false),
  ),
  forgottenLoss(230),
  plantedFor(playKilled())('tell of a loss before it is on record', 88, () =>
    change(LostWrites.prototype, 'record', () => undefined),
  ),
  plantedForLoss('tell one client of a loss, and none of the others', 5, () =>
    change<{ isHeard: boolean }, [Issuer | null]>(
      LostWrites.prototype,
      'owedTo',
      ({ isHeard }, call) => (isHeard ? 0 : call()),
    ),
  ),
  plantedForStuck('wait for a leg that does not answer', 2, () =>
    change(LegTimeout.prototype, 'takeOut', () => undefined),
  ),
  plantedForStuck('read once more into memory that a late read may still write to', 5, () =>
    change<MirrorRead, [DmIoRequest]>(MirrorRead.prototype, 'dmIoDone', (_, call, [request]) => {
      request.isLate = false;
      return call();
    }),
  ),
  plantedForStuck('add a leg again while old requests are under way there', 3, () =>
    change(Leg.prototype, 'inFlight', () => 0),
  ),
  plantedForStuck('a write that a leg was given up on for counts as done', 2, () => {
    change(LegErrors.prototype, 'timeOut', () => true);
    change<DmIoClient>(DmIoClient.prototype, 'abandon', (client, call) => {
      const requests = new Set<DmIoRequest>();
      client.eachInFlight(({ request }) => {
        if (request !== null && request.op !== REQ_OP.READ) requests.add(request);
      });
      call();
      for (const request of requests) request.errorBits.clear();
    });
  }),
  planted('start without waiting for the lock of a leg', 125, () =>
    change<World>(World.prototype, 'fence', (world) => {
      const before = world.acknowledgedWrites;
      for (const disk of world.disks) {
        world.clock.in(2000, () => disk.layGhosts(world.acknowledgedWrites > before));
      }
    }),
  ),
  plantedForLoss('copy what was lost to all legs but its source', 16, () =>
    change<{ source: Leg | null }, [readonly Leg[]]>(
      RegionCopy.prototype,
      'writeTo',
      ({ source }, call, [legs]) => call(legs.filter((leg) => leg !== source)),
    ),
  ),
];
