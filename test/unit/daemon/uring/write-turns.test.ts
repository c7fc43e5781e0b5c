import { WriteTurns } from '../../../../daemon/uring/write-turns.ts';
import { ManualClock } from '../../../support/fakes/manual-clock.ts';

/** Submits writes whose names start with the letter of their filesystem, and records their starts. */
function createTurns() {
  const clock = new ManualClock();
  const turns = new WriteTurns(clock);
  const started: string[] = [];
  const submit = (...names: readonly string[]): void => {
    for (const name of names) {
      turns.submit({
        storageId: name.charAt(0),
        startInRing: () => started.push(`${name} ring`),
        startOnPool: () => started.push(`${name} pool`),
      });
    }
  };
  return { clock, turns, submit, takeStarted: () => started.splice(0) };
}

it('lets the filesystems use the ring one at a time, in order of arrival', () => {
  const { turns, submit, takeStarted } = createTurns();
  submit('a1', 'a2', 'b1', 'a3', 'b2');
  turns.finish();
  expect(takeStarted()).toEqual(['a1 ring', 'a2 ring']);
  turns.finish();
  expect(takeStarted()).toEqual(['b1 ring', 'b2 ring']);
  turns.finish();
  turns.finish();
  expect(takeStarted()).toEqual(['a3 ring']);
});

it('sends the other filesystems to the pool until an overdue turn has ended', () => {
  const { clock, turns, submit, takeStarted } = createTurns();
  submit('a1', 'b1', 'a2');
  clock.advance(10);
  submit('c1', 'a3');
  expect(takeStarted()).toEqual(['a1 ring', 'b1 pool', 'c1 pool']);
  turns.finish();
  submit('b2');
  expect(takeStarted()).toEqual(['a2 ring', 'a3 ring']);
});
