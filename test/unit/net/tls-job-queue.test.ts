// Tests the order in which a handshake thread takes the steps that wait for it.
import { JobQueue } from '../../../daemon/nbd/tls/handshake-threads.ts';

const createJob = (name: string, receivedBytes = 500) => ({
  name,
  source: name.charAt(0),
  receivedBytes,
});
type TestJob = ReturnType<typeof createJob>;

function listOrder(jobs: readonly TestJob[], canceled: readonly TestJob[] = []): string {
  const queue = new JobQueue<TestJob>();
  for (const job of jobs) queue.add(job);
  for (const job of canceled) queue.delete(job);
  const names = [];
  for (let job = queue.take(); job !== undefined; job = queue.take()) names.push(job.name);
  return names.join(' ');
}

it('lets the sources take turns', () => {
  const jobs = ['a1', 'a2', 'a3', 'b1', 'b2', 'c1'].map((name) => createJob(name));
  expect(listOrder(jobs)).toBe('a1 b1 c1 a2 b2 a3');
});

it("takes a source's ordinary handshakes in order, and before its large ones", () => {
  const jobs = [createJob('a1', 16_000), createJob('a2', 3000), createJob('a3', 300)];
  expect(listOrder(jobs)).toBe('a2 a3 a1');
});

it('skips a canceled step', () => {
  const job = createJob('a1');
  expect(listOrder([job, createJob('b1')], [job])).toBe('b1');
});
