// Applies `decideLeg` to the legs of a new mirror, and explains a refusal.
import { ControlError } from '../../../core/control/error.ts';
import type { LegRefusalReason } from '../../../core/control/refusal.ts';
import { shellQuote } from '../../../core/control/shell-quote.ts';
import { hasData } from '../erase.ts';
import { currentLegError, listCurrentLegs } from './current-leg.ts';
import type { LegVerdict } from './decide.ts';
import {
  createContentProbes,
  existingDataError,
  inspectLeg,
  once,
  probeLeg,
  type LegInspection,
} from './inspect.ts';
import { SizeRule, type NewMirror } from './size-rule.ts';
import { classifySuperblock, isPartiallyCreated } from './superblocks.ts';

/**
 * The order in which the refusals of several legs are reported. Data that would be overwritten comes
 * before the size, so that a wrong leg causes no needless shrink.
 */
const REPORT_ORDER: readonly LegRefusalReason[] = [
  'unreachable',
  'current-leg',
  'foreign-superblock',
  'has-data',
  'unchecked',
  'too-large',
];

/**
 * Returns the verdict on each leg of a new mirror, by path. Writes nothing.
 * @throws ControlError with code `would-lose-data`, `no-leg` or `io`
 */
export async function decideNewLegs(mirror: NewMirror): Promise<ReadonlyMap<string, LegVerdict>> {
  const { spec, legs, from, marked, emptyLegs } = mirror;
  const paths = spec.legs;
  const [first = ''] = paths;
  const isRetry = isPartiallyCreated(marked, paths);
  const current = mirror.replacesMirror ? [] : listCurrentLegs(marked);
  const verdicts = new Map<string, LegVerdict>();
  const refusals: { readonly order: number; readonly error: ControlError }[] = [];
  for (const path of paths) {
    const getContent = once(() => probeLeg(legs, path));
    const sizeRule = new SizeRule(mirror, path, getContent);
    const metadata = marked.find((leg) => leg.path === path)?.metadata;
    const leg = inspectLeg(path, {
      ...createContentProbes(legs, path, getContent),
      superblock: () => (isRetry ? 'none' : classifySuperblock(path, metadata)),
      isCurrentElsewhere: () => (current.some((found) => found.path === path) ? 'yes' : 'no'),
      hasEmptyLeg: () => (emptyLegs.length > 0 ? 'yes' : 'no'),
      async sample() {
        if (emptyLegs.includes(path)) return 'zeros';
        const device = legs.getBlockDeviceOrAbsent(path);
        // The bitmaps of an interrupted creation are not data.
        const end = isRetry ? Math.min(spec.sectors, device.sectors) : device.sectors;
        return (await hasData(device, end)) ? 'data' : 'zeros';
      },
      overhang: () => sizeRule.findOverhang(),
      tail: () => sizeRule.examineTail(),
    });
    const role = path === from ? 'from' : path === first && !mirror.isErased ? 'first' : 'other';
    const verdict = await leg.decide({
      ...mirror,
      kind: 'create',
      role,
      isReadOnly: legs.isReadOnly,
    });
    verdicts.set(path, verdict);
    if (verdict.kind !== 'refuse') continue;
    const { reason } = verdict;
    const error = reason === 'too-large' ? sizeRule.toError(leg) : toError(mirror, leg, reason);
    const order = REPORT_ORDER.includes(reason)
      ? REPORT_ORDER.indexOf(reason)
      : REPORT_ORDER.length;
    refusals.push({ order, error });
  }
  const [refusal] = refusals.toSorted((a, b) => a.order - b.order);
  if (refusal !== undefined) throw refusal.error;
  return verdicts;
}

function toError(mirror: NewMirror, leg: LegInspection, reason: LegRefusalReason): ControlError {
  const { path } = leg;
  const { emptyLegs } = mirror;
  if (reason === 'current-leg' && leg.facts.isCurrentElsewhere === 'yes')
    return currentLegError(listCurrentLegs(mirror.marked));
  const hasEmptyLeg = `leg ${emptyLegs[0]} is missing or empty, but ${path} contains data`;
  if (reason === 'not-identical')
    return wouldLoseData(
      `${hasEmptyLeg}, so the legs are not identical. Omit --assume-clean, and use --from ${shellQuote(path)}`,
    );
  return existingDataError(leg, reason, describeRemedy(mirror, path));
}

function wouldLoseData(message: string): ControlError {
  return new ControlError('would-lose-data', message);
}

/** Returns the advice for a leg with a superblock or data. */
function describeRemedy({ from, assumeClean }: NewMirror, path: string): string {
  if (path === from || assumeClean) return 'to create a new mirror from its data, use --force';
  if (from !== undefined) return 'to overwrite it, use --force';
  return `to keep that data, use --from ${shellQuote(path)}. To erase all legs, use --force`;
}
