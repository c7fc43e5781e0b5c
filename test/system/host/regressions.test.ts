// Rounds that have found a fault, and that the fixed rounds of ../vm/bad-day.test.ts do not include.
import { runHost } from './run.ts';

it('mounts the filesystem at the first attempt after both disks have returned', async () => {
  await expect(runHost(487889113, ['pull-both-disks=1'])).resolves.toBeUndefined();
});

it('lists a mirror as failed while it is being closed for a restart', async () => {
  await expect(runHost(438325739, ['frozen-root+pull-both-disks=2'])).resolves.toBeUndefined();
});
