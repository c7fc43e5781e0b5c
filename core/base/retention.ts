/*
 * Decides which snapshots, backups or replicas to keep. The rules are those of `restic forget`:
 *
 * - `keep` keeps the newest N items.
 * - A calendar rule keeps the newest item of each of the last N hours, days, weeks or months that
 *   have an item. Periods without an item do not count, so a long pause removes no history. While a
 *   rule has not found N periods, it also keeps the oldest item.
 * - An item stays if any rule keeps it, or if it is held. A hold does not affect the other items.
 *
 * Periods follow the local time of the process, and weeks begin on Monday. No rule reads the clock.
 */

export const RETENTION_RULES = [
  'keep',
  'keepHourly',
  'keepDaily',
  'keepWeekly',
  'keepMonthly',
] as const;

type RetentionRule = (typeof RETENTION_RULES)[number];

/** The count of each rule. A policy without any rule keeps everything. */
export type RetentionPolicy = { readonly [Rule in RetentionRule]?: number | undefined };

interface RetainedItem {
  /** The time of the content, in milliseconds since 1970. */
  readonly timeMs: number;
  readonly isHeld?: boolean | undefined;
}

/* eslint-disable no-restricted-globals -- converts given times to the calendar, and reads no clock */
/** For each rule, returns a number that is equal for the items of one period. */
const PERIODS: Record<RetentionRule, (time: Date, index: number) => number> = {
  keep: (_, index) => index,
  keepHourly: (time) => countDays(time) * 24 + time.getHours(),
  keepDaily: countDays,
  // January 1, 1970 was a Thursday.
  keepWeekly: (time) => Math.floor((countDays(time) + 3) / 7),
  keepMonthly: (time) => time.getFullYear() * 12 + time.getMonth(),
};

/** Returns the number of calendar days from January 1, 1970 to the local date. */
function countDays(time: Date): number {
  return Date.UTC(time.getFullYear(), time.getMonth(), time.getDate()) / 86_400_000;
}

/**
 * Returns the items that the policy does not keep, oldest first. The newest item is always kept.
 * @param items oldest first. This order decides which item is newer, because a clock can be wrong.
 */
export function selectExpired<T extends RetainedItem>(
  items: readonly T[],
  policy: RetentionPolicy,
): T[] {
  if (!hasRetention(policy)) return [];
  const newestFirst = [...items.entries()].reverse();
  const kept = new Set<number>();
  for (const rule of RETENTION_RULES) {
    let left = policy[rule] ?? 0;
    // A clock that jumps can return to a period, which must not count twice.
    const seen = new Set<number>();
    for (const [index, { timeMs }] of newestFirst) {
      const period = PERIODS[rule](new Date(timeMs), index);
      if (left <= 0 || (seen.has(period) && index > 0)) continue;
      kept.add(index);
      seen.add(period);
      left -= 1;
    }
  }
  return items.filter((item, index) => !kept.has(index) && item.isHeld !== true);
}

/** Returns true if the policy has a rule, so that it can remove items. */
export function hasRetention(policy: RetentionPolicy): boolean {
  return RETENTION_RULES.some((rule) => (policy[rule] ?? 0) > 0);
}

/** Returns only the retention rules of an object that has other members too. */
export function pickRetention(options: RetentionPolicy): RetentionPolicy {
  const given = RETENTION_RULES.filter((rule) => options[rule] !== undefined);
  return Object.fromEntries(given.map((rule) => [rule, options[rule]]));
}
