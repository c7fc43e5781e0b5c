// Takes commands and XML from the documentation, so that the tests run what the pages show.
import { readFileSync } from 'node:fs';
import { join } from 'node:path';

import type { DaemonHost } from '../cluster/daemon-host.ts';
import { ROOT } from '../../support/root.ts';

/** Returns the first match in a page of docs/. @throws Error if there is none */
export function findDocumented(pattern: RegExp, page = 'tasks/virtual-machines.md'): string {
  const [text] = pattern.exec(readFileSync(join(ROOT, 'docs', page), 'utf8')) ?? [];
  if (text === undefined) throw new Error(`docs/${page} has no match for ${String(pattern)}`);
  return text;
}

/** Returns the first command of docs/setup/two-hosts.md that starts with `start`. */
export function findMoveCommand(start: string): string {
  return findDocumented(new RegExp(`(?<=\\$  )${start}.*`), 'setup/two-hosts.md');
}

type Hosts = readonly [DaemonHost, DaemonHost];

/** Runs each command of a section of docs/setup/two-hosts.md on the hosts that its prompt names. */
export async function followSection(hosts: Hosts, heading: string): Promise<void> {
  const section = findDocumented(new RegExp(`# ${heading}\n[^]*?\n#`), 'setup/two-hosts.md');
  const steps = [...section.matchAll(/^(\S+)\$ +(.*)/gm)];
  if (steps.length === 0) throw new Error(`the section "${heading}" has no commands`);
  for (const [, prompt = '', command = ''] of steps) {
    const targets = hosts.filter(({ name }) => prompt === name || prompt === 'both');
    if (targets.length === 0) throw new Error(`the test has no host ${prompt}`);
    const run = (host: DaemonHost): Promise<unknown> =>
      command === 'reboot' ? host.shutDown().then(() => host.boot()) : host.sh(command);
    await Promise.all(targets.map(run));
  }
}

/** Boots two fresh hosts, and makes them peers as docs/setup/two-hosts.md describes. */
export async function setUpPeers(hosts: Hosts): Promise<void> {
  await Promise.all(hosts.map((host) => host.boot()));
  hosts[0].putFile(
    'etc/dmiod/dmiod.toml',
    findDocumented(/(?<=```toml\n)[^`]*/, 'setup/two-hosts.md'),
  );
  await followSection(hosts, 'Set up the hosts');
}
