// Two hosts, set up as docs/pair.md says and from the files of systemd/pair, and the switch for their power.
import { randomBytes } from 'node:crypto';
import { chmodSync, mkdirSync, readFileSync } from 'node:fs';
import { createServer, type Server } from 'node:net';
import { join } from 'node:path';

import type { DeviceStatus, StatusReport } from '../../core/control/status.ts';
import { ROOT } from '../support/root.ts';
import { DMIO, DMIOD } from '../support/process/test-process.ts';
import { ClusterHost, NetworkSwitch, waitUntil } from './host.ts';

export const SIZE_BYTES = 24 * 2 ** 20;
/** From here on only a whole copy touches the disks. */
export const UNTOUCHED_OFFSET = 16 * 2 ** 20;
/** A burst of writes marks up to 496 regions around it, which are copied after a crash: these end below that. */
const REGION_BYTES = 32 * 2 ** 10;
/** Behind the data: for the mirror's metadata. */
const METADATA_BYTES = 4 * 2 ** 20;

export const AGENT = '/usr/lib/ocf/resource.d/dmiod/device';

function readShippedFile(file: string): string {
  return readFileSync(join(ROOT, 'systemd/pair', file), 'utf8');
}

/** As cluster.xml has them. */
export const LEGS =
  /name="legs" value="(.*)"/.exec(readShippedFile('cluster.xml'))?.[1]?.replaceAll('&amp;', '&') ??
  '';
export const QUOTED_LEGS = LEGS.replaceAll(/\S+/g, "'$&'");

/** Logs who calls it: Pacemaker gives each action of an agent a process group of its own. */
const DMIO_SCRIPT = `#!/bin/sh
unset NODE_EXTRA_CA_CERTS
read -r _ _ _ _ group _ </proc/self/stat
echo "$(date +%s%3N) $group $*" >>/var/log/dmio.log
exec ${process.execPath} ${DMIO} "$@"
`;

export class HostPair {
  readonly hosts: readonly [ClusterHost, ClusterHost];
  readonly fencings: { readonly host: ClusterHost; readonly atMs: number }[] = [];
  private readonly dir: string;
  private readonly network: NetworkSwitch;
  private readonly powerSwitch: Server;

  private constructor(dir: string, network: NetworkSwitch) {
    this.dir = dir;
    this.network = network;
    // The addresses of corosync.conf. They exist behind `network` only.
    this.hosts = [
      new ClusterHost(dir, 'node-a', '192.0.2.1', network),
      new ClusterHost(dir, 'node-b', '192.0.2.2', network),
    ];
    this.powerSwitch = createServer((agent) => {
      agent.on('error', () => undefined); // Its own host was switched off.
      agent.once(
        'data',
        (message) => void this.fence(message.toString()).then(() => agent.end('off')),
      );
    }).listen(join(dir, 'power.sock'));
  }

  static async create(dir: string): Promise<HostPair> {
    return new HostPair(dir, await NetworkSwitch.start());
  }

  /** Both run dmiod, and their disks are a mirror that nobody serves. */
  async setUp(tokenMs: number | null): Promise<void> {
    const [first] = this.hosts;
    const key = `pair:${randomBytes(32).toString('hex')}\n`;
    const authkey = randomBytes(256);
    for (const host of this.hosts) {
      this.install(host);
      const corosync = readShippedFile('corosync.conf').replace(
        'to_syslog',
        'timestamp: on\n\tto_stderr',
      );
      const token = (line: string): string => (tokenMs === null ? line : `token: ${tokenMs}`);
      host.putFile('etc/corosync/corosync.conf', corosync.replace(/token: \d+/, token));
      host.putFile('etc/corosync/authkey', authkey, 0o400);
      host.putFile('etc/dmiod/keys', key, 0o600);
      const config = readShippedFile('dmiod.toml').replace(
        '/dev/disk/by-id/CHANGE-ME',
        '/run/disk/nbd',
      );
      host.putFile('etc/dmiod/dmiod.toml', config);
      const disk = Buffer.alloc(SIZE_BYTES + METADATA_BYTES);
      // Holes are not copied: only with data does a whole copy show.
      if (host === first) randomBytes(SIZE_BYTES - UNTOUCHED_OFFSET).copy(disk, UNTOUCHED_OFFSET);
      host.putFile('disk.img', disk);
    }
    await Promise.all(this.hosts.map((host) => this.startDaemon(host)));
    const sizeArgs = `--size ${SIZE_BYTES} --region-size ${REGION_BYTES}`;
    await first.sh(`dmio create data --mirror ${QUOTED_LEGS} ${sizeArgs}`);
    await first.sh('dmio wait data --in-sync && dmio remove data');
  }

  async startCluster(): Promise<void> {
    for (const host of this.hosts) {
      // The command of the docs, but on the file: a new cluster would look for a leader for 20 s.
      const cib = '/var/lib/pacemaker/cib/cib.xml';
      await host.sh(`cibadmin --empty >${cib} && CIB_file=${cib} ${cibLoadCommand('cluster.xml')}`);
      await host.sh('chown -R hacluster:haclient /var/lib/pacemaker /var/log/pacemaker');
    }
    for (const host of this.hosts) this.startPacemaker(host);
  }

  /** What systemd does on a real one. */
  async boot(host: ClusterHost): Promise<void> {
    await this.startDaemon(host);
    this.startPacemaker(host);
  }

  startPacemaker(host: ClusterHost): void {
    host.startInBackground(
      'corosync -f >>/var/log/corosync.log 2>&1 & ' +
        'until corosync-cmapctl totem.version >/dev/null 2>&1; do sleep 0.2; done; ' +
        'pacemakerd >/dev/null 2>&1; wait',
    );
  }

  peer(host: ClusterHost): ClusterHost {
    return this.hosts[host === this.hosts[0] ? 1 : 0];
  }

  /** Null: the host does not have the mirror. */
  async status(host: ClusterHost): Promise<DeviceStatus | null> {
    const { code, stdout } = await host.run('dmio --json status data');
    return code === 0 ? ((JSON.parse(stdout) as StatusReport).devices[0] ?? null) : null;
  }

  /** Bytes that were read or written on both disks from `UNTOUCHED_OFFSET` on, since the last call. */
  takeCopiedBytes(): number {
    const requests = /(?:Read|Write|Zero) id=\d+ offset=(0x\w+) count=(0x\w+)/g;
    let bytes = 0;
    for (const host of this.hosts) {
      for (const [, offset, count] of host.getFile('log/disk.log').toString().matchAll(requests)) {
        const end = Math.min(Number(offset) + Number(count), SIZE_BYTES);
        bytes += Math.max(0, end - Math.max(Number(offset), UNTOUCHED_OFFSET));
      }
      host.putFile('log/disk.log', '');
    }
    return bytes;
  }

  /** When the last action of the agent began that assembled the mirror or let it go on alone; 0: none did. */
  findActionStartMs(host: ClusterHost, fromMs: number, toMs: number): number {
    const calls = host
      .getFile('log/dmio.log')
      .toString()
      .split('\n')
      .map((line) => line.split(' '))
      .filter(([atMs]) => Number(atMs) <= toMs);
    const last = calls.findLast(
      (message) => message.includes('assemble') || message.includes('confirm-fenced'),
    );
    const first = calls.find(([atMs, group]) => Number(atMs) >= fromMs && group === last?.[1]);
    return Number(first?.[0] ?? 0);
  }

  async close(): Promise<void> {
    this.powerSwitch.close();
    await Promise.all(this.hosts.map((host) => host.powerOff()));
    this.network.close();
  }

  private async startDaemon(host: ClusterHost): Promise<void> {
    const countReadyLines = (): number =>
      host.getFile('log/dmiod.log').toString().split('"ready"').length;
    const before = countReadyLines();
    await host.powerOn();
    host.startInBackground(`exec ${process.execPath} ${DMIOD} 2>>/var/log/dmiod.log`);
    await waitUntil(`dmiod runs on ${host.name}`, () => countReadyLines() > before);
  }

  private install(host: ClusterHost): void {
    const fence = join(ROOT, 'dist/test/cluster/fence-agent.js');
    const powerSwitch = join(this.dir, 'power.sock');
    const script = `#!/bin/sh\nexec ${process.execPath} ${fence} ${powerSwitch}\n`;
    host.putFile('usr/sbin/fence_ipmilan', script, 0o755);
    // The agent looks there first.
    host.putFile('usr/local/bin/dmio', DMIO_SCRIPT, 0o755);
    host.putFile('usr/bin/dmio', DMIO_SCRIPT, 0o755);
    host.putFile(AGENT, readShippedFile('device'), 0o755);
    host.putFile(
      'etc/hosts',
      this.hosts.map(({ address, name }) => `${address} ${name}\n`).join(''),
    );
    const dirs = ['cib', 'pengine', 'cores', 'blackbox'].map((name) => `lib/pacemaker/${name}`);
    for (const dir of [...dirs, 'lib/corosync', 'log/pacemaker']) {
      mkdirSync(join(host.dir, dir), { recursive: true });
    }
    host.putFile('log/dmiod.log', '');
    chmodSync(host.dir, 0o755);
  }

  /** A host that is off stays off until the test boots it. */
  private async fence(message: string): Promise<void> {
    const [requester, victim] = message
      .split(' ')
      .map((n) => this.hosts.find(({ name }) => name === n));
    if (victim === undefined) throw new Error(`a fence agent says: ${message}`);
    if (requester?.isOn !== true) return;
    await victim.powerOff();
    this.fencings.push({ host: victim, atMs: Date.now() });
  }
}

/** The command that stands at the top of a file of systemd/pair. */
export function cibLoadCommand(file: string): string {
  const [, command = 'false'] = /(cibadmin .*) -->/.exec(readShippedFile(file)) ?? [];
  return `sh -c 'cd ${join(ROOT, 'systemd/pair')} && ${command}'`;
}
