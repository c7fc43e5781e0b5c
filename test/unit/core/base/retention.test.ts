import { selectExpired, type RetentionPolicy } from '../../../../core/base/retention.ts';

/** Returns the local times that the policy keeps. A time that ends with "!" is held. */
function listKept(times: readonly string[], policy: RetentionPolicy): string[] {
  const items = times.map((text) => ({
    text,
    timeMs: new Date(text.replace('!', '')).getTime(),
    isHeld: text.endsWith('!'),
  }));
  const expired = selectExpired(items, policy);
  return items.filter((item) => !expired.includes(item)).map(({ text }) => text);
}

describe('retention', () => {
  // January 4, 2026 is a Sunday.
  const TIMES = [
    '2025-11-30T23:59',
    '2025-12-01T00:00',
    '2025-12-31T12:00',
    '2026-01-04T23:59',
    '2026-01-05T00:00',
    '2026-01-06T09:00',
    '2026-01-06T09:59',
    '2026-01-06T10:00',
  ];

  it.each<[RetentionPolicy, number[]]>([
    [{}, [0, 1, 2, 3, 4, 5, 6, 7]],
    [{ keep: 3 }, [5, 6, 7]],
    [{ keepHourly: 3 }, [4, 6, 7]],
    [{ keepDaily: 3 }, [3, 4, 7]],
    [{ keepWeekly: 3 }, [1, 3, 7]],
    [{ keepMonthly: 3 }, [0, 2, 7]],
    [{ keep: 2, keepDaily: 2, keepMonthly: 2 }, [2, 4, 6, 7]],
  ])('with %j keeps the items %j', (policy, indexes) => {
    expect(listKept(TIMES, policy)).toEqual(indexes.map((index) => TIMES[index]));
  });

  it('also keeps the oldest item while a rule has periods left', () => {
    const times = ['2026-01-06T08:00', '2026-01-06T09:00', '2026-01-06T10:00'];
    expect(listKept(times, { keepDaily: 2 })).toEqual([times[0], times[2]]);
    expect(listKept(times, { keepDaily: 1 })).toEqual([times[2]]);
  });

  it('keeps a held item, which counts toward the rules like any other', () => {
    const times = [
      '2026-01-01T08:00!',
      '2026-01-02T08:00',
      '2026-01-03T08:00!',
      '2026-01-04T08:00',
    ];
    expect(listKept(times, { keep: 2 })).toEqual([times[0], times[2], times[3]]);
  });

  it('counts a day only once if the clock keeps jumping back to it', () => {
    const times = ['2026-01-01T08:00', '2026-01-02T08:00', '2026-01-03T08:00'];
    const jumps = ['2020-01-01T08:00', '2026-01-03T09:00', '2020-01-01T09:00', '2026-01-03T10:00'];
    expect(listKept([...times, ...jumps], { keepDaily: 4 })).toEqual([
      ...times.slice(0, 2),
      ...jumps.slice(2),
    ]);
  });

  it('keeps the last item although an earlier one has a time in the future', () => {
    const times = ['2099-01-01T08:00', '2026-01-04T08:00'];
    expect(listKept(times, { keepDaily: 1 })).toEqual([times[1]]);
  });
});
