// Mutants (injected bugs, see inject.ts) for the rule that adapts the write-intent bitmap to the
// load (core/mirror/bitmap/area-policy.ts). They are part of the `native` suite.
import { AreaPolicy } from '../../../core/mirror/bitmap/area-policy.ts';
import { DIRTY_STATE, RegionDirtyState } from '../../../core/mirror/bitmap/dirty-state.ts';
import { BitmapCleaner } from '../../../core/mirror/bitmap/lazy-clear.ts';
import { DirtyLog } from '../../../core/mirror/bitmap/write-intent.ts';
import { REGION_STATE } from '../../../core/mirror/format/bitmap-format.ts';
import { runDegradedCrash } from '../scenarios/degraded-crash.ts';
import { runDirtyAreas } from '../scenarios/dirty-areas.ts';
import { defineMutant, mutantFactory, patchMethod, type Mutant } from './inject.ts';

const areaMutant = mutantFactory(runDirtyAreas);

export const AREA_MUTANTS: readonly Mutant[] = [
  areaMutant('never enlarge the dirty areas', 1, () =>
    patchMethod(AreaPolicy.prototype, 'chooseMarkRegions', () => 1),
  ),
  mutantFactory(runDegradedCrash)('mark unwritten regions as dirty on a degraded mirror', 1, () =>
    patchMethod(AreaPolicy.prototype, 'mustBeExact', () => false),
  ),
  areaMutant('never shrink the dirty areas', 1, () =>
    patchMethod(AreaPolicy.prototype, 'predictMisses', () => Infinity),
  ),
  areaMutant('ignore the limit on dirty regions', 6, () =>
    patchMethod<AreaPolicy>(AreaPolicy.prototype, 'chooseMarkRegions', (self) => self.areaRegions),
  ),
  areaMutant('count all regions of a dirty area as written', 1, () =>
    patchMethod<RegionDirtyState, [number]>(
      RegionDirtyState.prototype,
      'isNeverWritten',
      ({ states }, call, [region]) => states[region] === DIRTY_STATE.CLEAN && call(),
    ),
  ),
  areaMutant('store the written regions of an area as never written', 1, () =>
    patchMethod(DirtyLog.prototype, 'getRegionState', (_, call) =>
      call() === REGION_STATE.DIRTY ? REGION_STATE.DIRTY : REGION_STATE.NEVER_WRITTEN,
    ),
  ),
  areaMutant('never flush while the dirty areas are busy', 19, () =>
    patchMethod<{ ticksSinceRefresh: number }>(
      BitmapCleaner.prototype,
      'tick',
      (cleaner, call) => call() === true && cleaner.ticksSinceRefresh > 0,
    ),
  ),
  defineMutant('mark the never-written regions of an area only in memory', 1, () =>
    patchMethod<DirtyLog, [number]>(DirtyLog.prototype, 'getRegionState', (log, call, [region]) =>
      log.dirtyState.states[region] === DIRTY_STATE.SETTING &&
      log.areaPolicy.isEnlarged &&
      log.dirtyState.isNeverWritten(region)
        ? REGION_STATE.NEVER_WRITTEN
        : call(),
    ),
  ),
];
