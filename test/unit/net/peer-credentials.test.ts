// Tests reading the PID, user and groups of a Unix socket client from the kernel.
import koffi from 'koffi';

import { systemCalls } from '../../../daemon/host/os/syscalls.ts';
import { needs } from '../../support/capabilities.ts';
import { runProgram } from '../../support/process/run.ts';

/**
 * Connects a socket pair, calls `afterConnect`, and asserts that the peer has the IDs of this
 * process and the supplementary groups `groups`.
 */
function expectPeerCredentials(groups: readonly number[], afterConnect?: () => void): void {
  const calls = systemCalls();
  const pair = calls.socketPair() ?? [-1, -1];
  afterConnect?.();
  const peer = calls.peerCredentials(pair[0]);
  for (const fd of pair) calls.close(fd);
  expect(peer).toMatchObject({
    pid: process.pid,
    uid: process.getuid?.(),
    gid: process.getgid?.(),
  });
  const all = new Set([...(peer?.groups ?? []), peer?.gid]);
  expect(all).toEqual(new Set([...groups, process.getgid?.()]));
}

/** Calls setgroups(2). Debian 13's Node.js disables process.setgroups, because its libuv may use io_uring. */
function setGroups(groups: readonly number[]): void {
  const setgroups = koffi.load(null).func('int setgroups(size_t count, const uint32_t *groups)');
  if (setgroups(groups.length, Uint32Array.from(groups)) !== 0) throw new Error('setgroups failed');
}

const ownGroups = process.getgroups?.() ?? [];

it('reports the PID, user and groups of the peer', () => expectPeerCredentials(ownGroups));

describe('a peer that changes its groups', () => {
  needs('setgroups');

  afterEach(() => setGroups(ownGroups));

  it.each([[], [7], Array.from({ length: 100 }, (_, i) => 1000 + i), [2 ** 32 - 2]])(
    'has the groups that it had when it connected',
    (...groups) => {
      setGroups(groups);
      expectPeerCredentials(groups, () => setGroups([]));
    },
  );
});

describe('a daemon in a pid namespace', () => {
  needs('PID namespaces');

  it('knows the user of a client outside of it', () => {
    // The child's stdin is a Unix socket that this process created.
    const script = `import(process.argv[1]).then(({ systemCalls }) =>
      console.log(JSON.stringify(systemCalls().peerCredentials(0) ?? null)))`;
    const module = new URL('../../../daemon/host/os/syscalls.js', import.meta.url).href;
    const output = runProgram('unshare', '--pid', '--fork', process.execPath, '-e', script, module);
    expect(JSON.parse(output)).toMatchObject({ pid: 0, uid: process.getuid?.() });
  });
});
