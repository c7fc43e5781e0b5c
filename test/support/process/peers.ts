// The `[peers]` section for daemons on one machine, which are started with `--host-name`.
import { existsSync, writeFileSync } from 'node:fs';
import { join } from 'node:path';

import { parseConfig } from '../../../daemon/service/config/load.ts';
import { toPeers } from '../../../daemon/service/config/peers.ts';
import { setPeers } from '../../../daemon/nbd/remote/peers.ts';
import { loadPeerKeys } from '../../../daemon/nbd/tls/peer-keys.ts';

const HOSTS = ['a', 'b', 'c', 'd'];

/** Returns a loopback address that no other test process uses, so that a fixed port is free. */
export function getPeerAddress(host: string): string {
  const { pid } = process;
  return `127.${1 + (pid % 250)}.${Math.floor(pid / 250) % 250}.${HOSTS.indexOf(host) + 1}`;
}

/** Writes the key to `keyDir`, and returns the section. A relative `directory` is beside the config file. */
export function formatPeersSection(keyDir: string, directory = 'legs'): string {
  const keyFile = join(keyDir, 'peers.key');
  if (!existsSync(keyFile)) writeFileSync(keyFile, `${'5a'.repeat(32)}\n`, { mode: 0o600 });
  const hosts = HOSTS.map((host) => `${host} = "${getPeerAddress(host)}"`).join(', ');
  return `[peers]\nhosts = { ${hosts} }\nkey-file = "${keyFile}"\ndirectory = "${directory}"\n`;
}

/** Lets this process send requests as the host "d", with `ask` of daemon/devices/peers/messages.ts. */
export function joinPeers(keyDir: string): void {
  const { peers } = parseConfig(join(keyDir, 'dmiod.toml'), formatPeersSection(keyDir));
  setPeers(peers && { ...toPeers(peers, 'd'), keys: loadPeerKeys(peers['key-file']) }, '');
}
