// Checks the arithmetic of the tables that compare dmiod with md and LVM.
import { readGuestResults, renderGuestBlocks } from '../../bench/guest/results.ts';

const results = readGuestResults();

it('divides the disk counters by the bytes and the requests of the client', () => {
  const trials = results.trials.map((trial) => ({
    ...trial,
    requests: 100,
    bytes: 1000,
    seconds: trial.stack === 'md' ? 1 : 4,
    diskBytesWritten: trial.stack === 'lvm' ? 4500 : 2000,
    diskFlushes: trial.stack === 'dmiod' ? 50 : 200,
  }));
  const blocks = new Map(renderGuestBlocks({ ...results, trials }));
  expect(blocks.get('guest-bytes')).toMatch(/flush +\| +2\.000 \| +2\.000 \| +4\.500 \|/);
  expect(blocks.get('guest-flushes')).toMatch(/flush +\| +0\.500 \| +2\.000 \| +2\.000 \|/);
  expect(blocks.get('guest-rates')).toMatch(
    /flush +\| IOPS +\| +25 ±0% \| +100 ±0% \| +25 ±0% \| +0\.25x \| +1\.00x \|/,
  );
});

it('refuses results without a stack, and names the command that measures it', () => {
  const trials = results.trials.filter(({ stack }) => stack !== 'md');
  expect(() => renderGuestBlocks({ ...results, trials })).toThrow(
    'npm run bench -- --publish guest',
  );
});
