// Rounds that have found a fault, and that the fixed rounds of ../vm/bad-day.test.ts do not include.
import { runHost } from './run.ts';

it('mounts the filesystem at the first attempt after both disks have returned', async () => {
  await expect(runHost(487889113, ['pull-both-disks=1'])).resolves.toBeUndefined();
});
