// The cluster scenarios rely on this checker, so it is tested on journals with deliberate losses.
import { findLostWrites, parseJournal } from '../../system/kubelets/journal.ts';

const check = (...lines: string[]): string[] =>
  findLostWrites(parseJournal(lines.join('\n') + '\n'));
const FIRST_POD = ['a n1 1 found 0', 'a n1 2 acked 1', 'a n1 3 acked 2'];

describe('findLostWrites', () => {
  it('accepts a successor that also finds an unacknowledged number', () => {
    expect(check(...FIRST_POD, 'b n2 9 found 3', 'b n2 9 acked 4', 'a n1 10 failed 3')).toEqual([]);
  });

  it('reports a successor that lacks an acknowledged number', () => {
    expect(check(...FIRST_POD, 'b n2 9 found 1')).toEqual(['the pod on n2 found 1 of 2 numbers']);
  });

  it('reports a pod that acknowledges a new number after its successor has started', () => {
    expect(check(...FIRST_POD, 'b n2 9 found 2', 'a n1 10 acked 3')).toEqual([
      'the pod on n2 found 2 of 3 numbers',
    ]);
  });

  it('reports damaged data', () => {
    expect(check(...FIRST_POD, 'b n2 9 damaged 2')).toEqual(['the pod on n2 found damaged data']);
  });
});
