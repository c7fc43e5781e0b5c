// The short form of the soak's suite `host`. The rounds are listed, so that a new event in that suite does
// not displace one of them. The seed chooses the installation and the timing.
import { SEED } from '../../support/long-run.ts';
import { runHost } from '../host/run.ts';

const ROUNDS = [
  'delete-state+signal=TERM',
  'full-root+attach+signal=KILL',
  'memory+pull-disk',
  'outage',
  'read-only-root+restart+power-cut',
  'reboot',
  'signal=KILL+reboot',
];

it('keeps every record, reports the truth and recovers on a bad day', async () => {
  await expect(runHost(SEED, ROUNDS)).resolves.toBeUndefined();
});
