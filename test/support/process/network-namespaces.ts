// Simulates two hosts, the daemon's and a remote one, as network namespaces joined by a veth pair.
// The addresses can be fixed because the machine's own network is not involved.
import { runSync } from './run.ts';

/**
 * Runs ip(8).
 * @throws Error if the command fails, typically because the test is not running as root.
 */
function ip(...args: readonly string[]): void {
  const { code, stderr } = runSync('/', 'ip', ...args);
  if (code === 0) return;
  const reason = `ip ${args.join(' ')}: ${stderr.trim()}`;
  throw new Error(`hosts in network namespaces need root and a kernel that has them: ${reason}`);
}

export interface RemoteHost {
  /** The IP address of the remote host. */
  readonly address: string;
  /** Command prefixes that run a program on the daemon's host and on the remote host. */
  readonly localExec: readonly string[];
  readonly remoteExec: readonly string[];
  /** Takes the link down, so that both ends lose their carrier. */
  linkDown(): void;
  linkUp(): void;
  /** Deletes both namespaces. */
  close(): void;
}

/**
 * Creates both namespaces and the link. The caller must call `close` to delete them. The namespaces
 * are named after the test's PID, so only one pair can exist per process.
 */
export function createRemoteHost(): RemoteHost {
  const [localNs, remoteNs] = [`dmiod-${process.pid}-local`, `dmiod-${process.pid}-remote`];
  ip('netns', 'add', localNs);
  ip('netns', 'add', remoteNs);
  ip(
    '-n',
    localNs,
    'link',
    'add',
    'eth0',
    'type',
    'veth',
    'peer',
    'name',
    'eth0',
    'netns',
    remoteNs,
  );
  for (const [host, address] of [
    [localNs, '10.77.1.1/24'],
    [remoteNs, '10.77.1.2/24'],
  ] as const) {
    ip('-n', host, 'addr', 'add', address, 'dev', 'eth0');
    for (const link of ['lo', 'eth0']) ip('-n', host, 'link', 'set', link, 'up');
  }
  return {
    address: '10.77.1.2',
    localExec: ['ip', 'netns', 'exec', localNs],
    remoteExec: ['ip', 'netns', 'exec', remoteNs],
    linkDown: () => ip('-n', remoteNs, 'link', 'set', 'eth0', 'down'),
    linkUp: () => {
      ip('-n', remoteNs, 'link', 'set', 'eth0', 'up');
      // An address resolution that began while the link was down may be about to give up, which
      // would fail the next connection with EHOSTUNREACH.
      ip('-n', localNs, 'neighbor', 'flush', 'dev', 'eth0');
    },
    close: () => {
      for (const host of [localNs, remoteNs]) ip('netns', 'del', host);
    },
  };
}
