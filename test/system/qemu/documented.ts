// Takes commands and XML from the documentation, so that the tests run what the pages show.
import { readFileSync } from 'node:fs';
import { join } from 'node:path';

import type { DaemonHost } from '../cluster/daemon-host.ts';
import { waitUntil } from '../cluster/host.ts';
import { ROOT } from '../../support/root.ts';

const VOLUME_PAGES = ['setup/two-hosts.md', 'tasks/volumes.md'];

/** Returns the first match in pages of docs/. @throws Error if there is none */
export function findDocumented(pattern: RegExp, pages = ['tasks/virtual-machines.md']): string {
  const markdown = pages.map((page) => readFileSync(join(ROOT, 'docs', page), 'utf8')).join('');
  const [text] = pattern.exec(markdown) ?? [];
  if (text === undefined) throw new Error(`no match for ${String(pattern)} in ${pages.join(', ')}`);
  return text;
}

/** Returns the first command of VOLUME_PAGES that starts with `start`. */
export function findMoveCommand(start: string): string {
  return findDocumented(new RegExp(`(?<=\\$  )${start}.*`), VOLUME_PAGES);
}

type Hosts = readonly [DaemonHost, DaemonHost];

/** Runs each command of a section of VOLUME_PAGES on the hosts that its prompt names. */
export async function followSection(hosts: readonly DaemonHost[], heading: string): Promise<void> {
  const section = findDocumented(new RegExp(`# ${heading}\n[^]*?\n##`), VOLUME_PAGES);
  const steps = [...section.matchAll(/^(\S+)\$ +(.*)/gm)];
  if (steps.length === 0) throw new Error(`the section "${heading}" has no commands`);
  for (const [, prompt = '', command = ''] of steps) {
    const targets = hosts.filter(
      ({ name }) => prompt === name || (prompt === 'both' && name !== 'witness'),
    );
    if (targets.length === 0) throw new Error(`the test has no host ${prompt}`);
    const run = (host: DaemonHost): Promise<unknown> =>
      command === 'reboot' ? host.shutDown().then(() => host.boot()) : host.sh(command);
    await Promise.all(targets.map(run));
  }
}

/** Boots two fresh hosts, and makes them peers as docs/setup/two-hosts.md describes. */
export async function setUpPeers(hosts: Hosts): Promise<void> {
  await Promise.all(hosts.map((host) => host.boot()));
  hosts[0].putFile('etc/dmiod/dmiod.toml', findDocumented(/(?<=```toml\n)[^`]*/, VOLUME_PAGES));
  await followSection(hosts, 'Set up the hosts');
}

/** Makes a new machine the witness as a section of VOLUME_PAGES describes, and waits until it is ready. */
export async function addWitness(
  hosts: Hosts,
  witness: DaemonHost,
  heading = 'Add a witness',
): Promise<void> {
  // The machine of the test already has the package.
  witness.putFile('usr/bin/apt-get', '#!/bin/sh\n', 0o755);
  await witness.powerOn();
  await Promise.all(hosts.map((host) => host.waitForSsh(witness)));
  await followSection([...hosts, witness], heading);
  await waitForWitness(hosts);
}

/** Waits until both hosts reach their witness, and the volume "vm1" needs no attention. */
export async function waitForWitness(hosts: Hosts): Promise<void> {
  for (const host of hosts) {
    await waitUntil('the witness is ready', async () => {
      const isReloaded = /^ok +witness /m.test(await host.sh('dmio doctor'));
      return isReloaded && (await host.status()).conditions.length === 0;
    });
  }
}
