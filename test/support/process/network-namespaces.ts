// The daemon's host and another one, in network namespaces, and the cable between them. Nothing of the machine's own
// network is touched, so addresses are fixed.
import { run } from './run.ts';

/** @throws Error with one line when the machine cannot have namespaces */
function ip(...args: readonly string[]): void {
  const { code, stderr } = run('/', 'ip', ...args);
  if (code === 0) return;
  const why = `ip ${args.join(' ')}: ${stderr.trim()}`;
  throw new Error(`hosts in network namespaces need root and a kernel that has them: ${why}`);
}

export interface FarHost {
  readonly address: string;
  /** What runs a program on the daemon's host, and on the other one. */
  readonly inHome: readonly string[];
  readonly inFar: readonly string[];
  /** No carrier at either end. */
  pullCable(): void;
  plugIn(): void;
  close(): void;
}

export function farHost(): FarHost {
  const [home, far] = [`dmiod-${process.pid}-home`, `dmiod-${process.pid}-far`];
  ip('netns', 'add', home);
  ip('netns', 'add', far);
  ip('-n', home, 'link', 'add', 'eth0', 'type', 'veth', 'peer', 'name', 'eth0', 'netns', far);
  for (const [host, address] of [
    [home, '10.77.1.1/24'],
    [far, '10.77.1.2/24'],
  ] as const) {
    ip('-n', host, 'addr', 'add', address, 'dev', 'eth0');
    for (const link of ['lo', 'eth0']) ip('-n', host, 'link', 'set', link, 'up');
  }
  return {
    address: '10.77.1.2',
    inHome: ['ip', 'netns', 'exec', home],
    inFar: ['ip', 'netns', 'exec', far],
    pullCable: () => ip('-n', far, 'link', 'set', 'eth0', 'down'),
    plugIn: () => ip('-n', far, 'link', 'set', 'eth0', 'up'),
    close: () => {
      for (const host of [home, far]) ip('netns', 'del', host);
    },
  };
}
