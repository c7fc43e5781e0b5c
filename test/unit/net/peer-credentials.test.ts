// Tests reading the PID, user and groups of a Unix socket client from the kernel.
import { systemCalls } from '../../../daemon/os/syscalls.ts';
import { runProgram } from '../../support/process/run.ts';
import { describeAsRoot } from '../../support/process/root-only.ts';
import { ROOT } from '../../support/root.ts';

const isRoot = process.getuid?.() === 0;
const ownGroups = process.getgroups?.() ?? [];

afterEach(() => {
  if (isRoot) process.setgroups?.(ownGroups);
});

// Only root can change its supplementary groups.
it.each(
  isRoot ? [[], [7], Array.from({ length: 100 }, (_, i) => 1000 + i), [2 ** 32 - 2]] : [ownGroups],
)('reports all groups that the peer had when it connected', (...groups) => {
  const calls = systemCalls();
  if (isRoot) process.setgroups?.(groups);
  const pair = calls.socketPair() ?? [-1, -1];
  if (isRoot) process.setgroups?.([]);
  const peer = calls.peerCredentials(pair[0]);
  for (const fd of pair) calls.close(fd);
  expect(peer).toMatchObject({
    pid: process.pid,
    uid: process.getuid?.(),
    gid: process.getgid?.(),
  });
  const all = new Set([...(peer?.groups ?? []), peer?.gid]);
  expect(all).toEqual(new Set([...groups, process.getgid?.()]));
});

describeAsRoot('a daemon in a pid namespace', () => {
  it('knows the user of a client outside of it', () => {
    // The child's stdin is a Unix socket that this process created.
    const script = `import('${ROOT}/dist/daemon/os/syscalls.js').then(({ systemCalls }) =>
      console.log(JSON.stringify(systemCalls().peerCredentials(0) ?? null)))`;
    const output = runProgram('unshare', '--pid', '--fork', process.execPath, '-e', script);
    expect(JSON.parse(output)).toMatchObject({ pid: 0, uid: 0 });
  });
});
