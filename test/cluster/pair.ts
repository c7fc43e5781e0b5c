// Two hosts, set up as docs/pair.md says and from the files of systemd/pair, and the switch for their power.
import { randomBytes } from 'node:crypto';
import { chmodSync, mkdirSync, readFileSync } from 'node:fs';
import { createServer, type Server } from 'node:net';
import { join } from 'node:path';

import type { DeviceStatus, StatusReport } from '../../core/control/status.ts';
import { ROOT } from '../support/root.ts';
import { DMIO, DMIOD } from '../support/process/test-process.ts';
import { Host, Switch, until } from './host.ts';

export const SIZE_BYTES = 24 * 2 ** 20;
/** From here on only a whole copy touches the disks. */
export const UNTOUCHED_FROM = 16 * 2 ** 20;
/** A burst of writes marks up to 496 regions around it, which are copied after a crash: these end below that. */
const REGION_BYTES = 32 * 2 ** 10;
/** Behind the data: for the mirror's metadata. */
const SPARE_BYTES = 4 * 2 ** 20;

export const AGENT = '/usr/lib/ocf/resource.d/dmiod/device';

function shipped(file: string): string {
  return readFileSync(join(ROOT, 'systemd/pair', file), 'utf8');
}

/** As cluster.xml has them. */
export const LEGS =
  /name="legs" value="(.*)"/.exec(shipped('cluster.xml'))?.[1]?.replaceAll('&amp;', '&') ?? '';
export const QUOTED_LEGS = LEGS.replaceAll(/\S+/g, "'$&'");

/** Logs who calls it: Pacemaker gives each action of an agent a process group of its own. */
const DMIO_SCRIPT = `#!/bin/sh
unset NODE_EXTRA_CA_CERTS
read -r _ _ _ _ group _ </proc/self/stat
echo "$(date +%s%3N) $group $*" >>/var/log/dmio.log
exec ${process.execPath} ${DMIO} "$@"
`;

export class Pair {
  readonly hosts: readonly [Host, Host];
  readonly fencings: { readonly host: Host; readonly atMs: number }[] = [];
  private readonly folder: string;
  private readonly network: Switch;
  private readonly power: Server;

  private constructor(folder: string, network: Switch) {
    this.folder = folder;
    this.network = network;
    // The addresses of corosync.conf. They exist behind `network` only.
    this.hosts = [
      new Host(folder, 'node-a', '192.0.2.1', network),
      new Host(folder, 'node-b', '192.0.2.2', network),
    ];
    this.power = createServer((agent) => {
      agent.on('error', () => undefined); // Its own host was switched off.
      agent.once('data', (words) => void this.fence(words.toString()).then(() => agent.end('off')));
    }).listen(join(folder, 'power.sock'));
  }

  static async make(folder: string): Promise<Pair> {
    return new Pair(folder, await Switch.start());
  }

  /** Both run dmiod, and their disks are a mirror that nobody serves. */
  async setUp(tokenMs: number | null): Promise<void> {
    const [first] = this.hosts;
    const key = `pair:${randomBytes(32).toString('hex')}\n`;
    const authkey = randomBytes(256);
    for (const host of this.hosts) {
      this.install(host);
      const corosync = shipped('corosync.conf').replace('to_syslog', 'timestamp: on\n\tto_stderr');
      const token = (line: string): string => (tokenMs === null ? line : `token: ${tokenMs}`);
      host.put('etc/corosync/corosync.conf', corosync.replace(/token: \d+/, token));
      host.put('etc/corosync/authkey', authkey, 0o400);
      host.put('etc/dmiod/keys', key, 0o600);
      const config = shipped('dmiod.toml').replace('/dev/disk/by-id/CHANGE-ME', '/run/disk/nbd');
      host.put('etc/dmiod/dmiod.toml', config);
      const disk = Buffer.alloc(SIZE_BYTES + SPARE_BYTES);
      // Holes are not copied: only with data does a whole copy show.
      if (host === first) randomBytes(SIZE_BYTES - UNTOUCHED_FROM).copy(disk, UNTOUCHED_FROM);
      host.put('disk.img', disk);
    }
    await Promise.all(this.hosts.map((host) => this.startDaemon(host)));
    const shape = `--size ${SIZE_BYTES} --region-size ${REGION_BYTES}`;
    await first.sh(`dmio create data --mirror ${QUOTED_LEGS} ${shape}`);
    await first.sh('dmio wait data --in-sync && dmio remove data');
  }

  async startCluster(): Promise<void> {
    for (const host of this.hosts) {
      // The command of the docs, but on the file: a new cluster would look for a leader for 20 s.
      const cib = '/var/lib/pacemaker/cib/cib.xml';
      await host.sh(`cibadmin --empty >${cib} && CIB_file=${cib} ${loadCommand('cluster.xml')}`);
      await host.sh('chown -R hacluster:haclient /var/lib/pacemaker /var/log/pacemaker');
    }
    for (const host of this.hosts) this.startPacemaker(host);
  }

  /** What systemd does on a real one. */
  async boot(host: Host): Promise<void> {
    await this.startDaemon(host);
    this.startPacemaker(host);
  }

  startPacemaker(host: Host): void {
    host.start(
      'corosync -f >>/var/log/corosync.log 2>&1 & ' +
        'until corosync-cmapctl totem.version >/dev/null 2>&1; do sleep 0.2; done; ' +
        'pacemakerd >/dev/null 2>&1; wait',
    );
  }

  other(host: Host): Host {
    return this.hosts[host === this.hosts[0] ? 1 : 0];
  }

  /** Null: the host does not have the mirror. */
  async status(host: Host): Promise<DeviceStatus | null> {
    const { code, stdout } = await host.run('dmio --json status data');
    return code === 0 ? ((JSON.parse(stdout) as StatusReport).devices[0] ?? null) : null;
  }

  /** Bytes that were read or written on both disks from `UNTOUCHED_FROM` on, since the last call. */
  copiedBytes(): number {
    const requests = /(?:Read|Write|Zero) id=\d+ offset=(0x\w+) count=(0x\w+)/g;
    let bytes = 0;
    for (const host of this.hosts) {
      for (const [, offset, count] of host.read('log/disk.log').toString().matchAll(requests)) {
        const end = Math.min(Number(offset) + Number(count), SIZE_BYTES);
        bytes += Math.max(0, end - Math.max(Number(offset), UNTOUCHED_FROM));
      }
      host.put('log/disk.log', '');
    }
    return bytes;
  }

  /** When the last action of the agent began that assembled the mirror or let it go on alone; 0: none did. */
  actionBeganMs(host: Host, fromMs: number, toMs: number): number {
    const calls = host
      .read('log/dmio.log')
      .toString()
      .split('\n')
      .map((line) => line.split(' '))
      .filter(([atMs]) => Number(atMs) <= toMs);
    const last = calls.findLast(
      (words) => words.includes('assemble') || words.includes('confirm-fenced'),
    );
    const first = calls.find(([atMs, group]) => Number(atMs) >= fromMs && group === last?.[1]);
    return Number(first?.[0] ?? 0);
  }

  async close(): Promise<void> {
    this.power.close();
    await Promise.all(this.hosts.map((host) => host.powerOff()));
    this.network.close();
  }

  private async startDaemon(host: Host): Promise<void> {
    const readyLines = (): number => host.read('log/dmiod.log').toString().split('"ready"').length;
    const before = readyLines();
    await host.powerOn();
    host.start(`exec ${process.execPath} ${DMIOD} 2>>/var/log/dmiod.log`);
    await until(`dmiod runs on ${host.name}`, () => readyLines() > before);
  }

  private install(host: Host): void {
    const fence = join(ROOT, 'dist/test/cluster/fence-agent.js');
    const power = join(this.folder, 'power.sock');
    const script = `#!/bin/sh\nexec ${process.execPath} ${fence} ${power}\n`;
    host.put('usr/sbin/fence_ipmilan', script, 0o755);
    // The agent looks there first.
    host.put('usr/local/bin/dmio', DMIO_SCRIPT, 0o755);
    host.put('usr/bin/dmio', DMIO_SCRIPT, 0o755);
    host.put(AGENT, shipped('device'), 0o755);
    host.put('etc/hosts', this.hosts.map(({ address, name }) => `${address} ${name}\n`).join(''));
    const folders = ['cib', 'pengine', 'cores', 'blackbox'].map((name) => `lib/pacemaker/${name}`);
    for (const folder of [...folders, 'lib/corosync', 'log/pacemaker']) {
      mkdirSync(join(host.folder, folder), { recursive: true });
    }
    host.put('log/dmiod.log', '');
    chmodSync(host.folder, 0o755);
  }

  /** A host that is off stays off until the test boots it. */
  private async fence(words: string): Promise<void> {
    const [shooter, victim] = words
      .split(' ')
      .map((n) => this.hosts.find(({ name }) => name === n));
    if (victim === undefined) throw new Error(`a fence agent says: ${words}`);
    if (shooter?.isOn !== true) return;
    await victim.powerOff();
    this.fencings.push({ host: victim, atMs: Date.now() });
  }
}

/** The command that stands at the top of a file of systemd/pair. */
export function loadCommand(file: string): string {
  const [, command = 'false'] = /(cibadmin .*) -->/.exec(shipped(file)) ?? [];
  return `sh -c 'cd ${join(ROOT, 'systemd/pair')} && ${command}'`;
}
