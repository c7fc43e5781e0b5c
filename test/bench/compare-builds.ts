// The A/B comparison of `npm run bench -- --before DIST`. It runs a section with each configuration
// of dmiod twice, from this build and from the baseline, and without the other servers.
//
// Every round starts new daemons on new files, and the two builds take turns at starting first. A
// daemon can be lucky with its JIT compiler or with the placement of its files for as long as it
// runs, and the confidence intervals would otherwise not include that error.
import { labelBaseline } from './candidates.ts';
import { formatRatio, formatValue, renderTable, UNITS } from './format.ts';
import type { Metric, WorkloadResults } from './results.ts';
import { appendRounds } from './rounds.ts';
import type { Section, SectionContext } from './sections.ts';
import { computeConfidenceInterval, divideRounds, median } from './stats.ts';

/** Measures the section with this build and with the build in the directory `dist`. */
export async function compareBuilds(
  context: SectionContext,
  section: Section,
  dist: string,
): Promise<WorkloadResults> {
  const results: WorkloadResults = {};
  for (let round = 1; round <= context.rounds; round += 1) {
    console.error(`round ${round} of ${context.rounds}`);
    const baseline = { dist, startsFirst: round % 2 === 0 };
    appendRounds(results, await section({ ...context, rounds: 1, baseline }));
  }
  return results;
}

/** Renders one row for each metric that was measured with both builds. */
export function renderBuildComparison(results: WorkloadResults): string {
  const rows: string[][] = [];
  for (const [workload, candidates] of Object.entries(results)) {
    for (const [label, metrics] of Object.entries(candidates)) {
      for (const [metric, after] of Object.entries(metrics)) {
        const before = candidates[labelBaseline(label)]?.[metric];
        if (before === undefined) continue;
        rows.push([workload, label, UNITS[metric as Metric], ...formatChange(before, after)]);
      }
    }
  }
  const header = ['Workload', 'Configuration', 'Unit', 'Before', 'After', 'After / before'];
  return renderTable([...header, '95% interval'], rows, 3);
}

function formatChange(before: readonly number[], after: readonly number[]): string[] {
  const ratios = divideRounds(after, before);
  return [
    formatValue(median(before)),
    formatValue(median(after)),
    formatRatio(median(ratios)),
    computeConfidenceInterval(ratios)?.map(formatRatio).join(' to ') ?? 'too few rounds',
  ];
}
