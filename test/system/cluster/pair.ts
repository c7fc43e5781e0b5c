// Sets up the two simulated hosts of the cluster test (the "pair") as docs/tasks/pair.md describes, from
// the configuration files that dmiod ships in systemd/pair. Each host exports its disk as one leg
// of the volume `data`. Pacemaker runs dmiod's resource agent and a service (shims/Filesystem) on one
// of the hosts. This module also provides the power switch, a Unix socket through which the fence
// agent powers off a host.
import { randomBytes } from 'node:crypto';
import { chmodSync, mkdirSync, readFileSync } from 'node:fs';
import { createServer, type Server } from 'node:net';
import { join } from 'node:path';

import type { DeviceStatus, StatusReport } from '../../../core/control/status.ts';
import { ROOT } from '../../support/root.ts';
import { DMIO, DMIOD } from '../../support/process/test-process.ts';
import { findDocumented } from '../qemu/documented.ts';
import { ClusterHost, NetworkSwitch, waitUntil } from './host.ts';

/** The size of the mirror. */
export const SIZE_BYTES = 24 * 2 ** 20;
/** The client never accesses the data beyond this offset, so I/O there indicates a full resync. */
export const UNTOUCHED_OFFSET = 16 * 2 ** 20;
/**
 * The amount of data that one entry of the write-intent bitmap covers. Under load, dmiod marks aligned
 * areas of regions as dirty, and resyncs all of them after a crash. Regions are small so that the
 * areas that the client writes to end below UNTOUCHED_OFFSET.
 */
const REGION_BYTES = 32 * 2 ** 10;
/** The space after the data on each disk, for the mirror's metadata. */
const METADATA_BYTES = 4 * 2 ** 20;

/** The path of the resource agent on each host. */
export const AGENT = '/usr/lib/ocf/resource.d/dmiod/device';
const SERVICE_AGENT = '/usr/lib/ocf/resource.d/heartbeat/Filesystem';

function readShippedFile(file: string): string {
  return readFileSync(join(ROOT, 'systemd/pair', file), 'utf8');
}

/** The configuration of docs/setup/two-hosts.md, with a short delay before a leg is re-added. */
const DMIOD_TOML = `re-add-delay = 2\n${findDocumented(/(?<=```toml\n)[^`]*/, ['setup/two-hosts.md'])}`;

/**
 * A wrapper of `dmio` that logs the time, process group and arguments of each call. The process
 * group identifies the agent action, because Pacemaker starts each action in a new group.
 */
const DMIO_SCRIPT = `#!/bin/sh
unset NODE_EXTRA_CA_CERTS
read -r _ _ _ _ group _ </proc/self/stat
echo "$(date +%s%3N) $group $*" >>/var/log/dmio.log
exec ${process.execPath} ${DMIO} "$@"
`;

export class HostPair {
  readonly hosts: readonly [ClusterHost, ClusterHost];
  /** The hosts that the fence agent has powered off so far, each with the time of completion. */
  readonly fencings: { readonly host: ClusterHost; readonly atMs: number }[] = [];
  private readonly dir: string;
  private readonly network: NetworkSwitch;
  private readonly powerSwitch: Server;
  private witness: ClusterHost | null = null;

  private constructor(dir: string, network: NetworkSwitch) {
    this.dir = dir;
    this.network = network;
    // These addresses match corosync.conf, and exist only inside the test's namespaces.
    this.hosts = [
      new ClusterHost(dir, 'node-a', '192.0.2.1', network),
      new ClusterHost(dir, 'node-b', '192.0.2.2', network),
    ];
    this.powerSwitch = createServer((agent) => {
      // Ignore socket errors, because the host that runs the fence agent may itself be powered off.
      agent.on('error', () => undefined);
      agent.once(
        'data',
        (message) => void this.fence(message.toString()).then(() => agent.end('off')),
      );
    }).listen(join(dir, 'power.sock'));
  }

  /** Starts the network and the power switch. Both hosts stay off until `setUp` is called. */
  static async create(dir: string): Promise<HostPair> {
    return new HostPair(dir, await NetworkSwitch.start());
  }

  /**
   * Installs the programs, keys, configuration and disk image of both hosts, and boots them with
   * dmiod but without Pacemaker. Then creates the volume, and waits for its initial
   * resync. `tokenMs` overrides Corosync's token timeout, and null keeps the shipped
   * value.
   */
  async setUp(tokenMs: number | null, { hasWitness = false } = {}): Promise<void> {
    const [first] = this.hosts;
    const witness = hasWitness ? `witness = ["${await this.bootWitness()}"]\n` : '';
    const key = `${randomBytes(32).toString('hex')}\n`;
    const authkey = randomBytes(256);
    for (const host of this.hosts) {
      this.install(host);
      const shipped = readShippedFile('corosync.conf');
      const corosync = shipped.replace('to_syslog', 'timestamp: on\n\tto_stderr');
      const token = (line: string): string => (tokenMs === null ? line : `token: ${tokenMs}`);
      host.putFile('etc/corosync/corosync.conf', corosync.replace(/token: \d+/, token));
      host.putFile('etc/corosync/authkey', authkey, 0o400);
      host.putFile('etc/dmiod/peers.key', key, 0o600);
      host.putFile('etc/dmiod/dmiod.toml', DMIOD_TOML + witness);
      const disk = Buffer.alloc(SIZE_BYTES + METADATA_BYTES);
      // Put data beyond UNTOUCHED_OFFSET. A resync skips holes, so a full resync would otherwise
      // not show in the disks' request logs.
      if (host === first) randomBytes(SIZE_BYTES - UNTOUCHED_OFFSET).copy(disk, UNTOUCHED_OFFSET);
      host.putFile('disk.img', disk);
    }
    await Promise.all(this.hosts.map((host) => this.startDaemon(host)));
    for (const host of this.hosts) await host.sh('dmio create disk --linear /run/disk/nbd');
    const sizeArgs = `--size ${SIZE_BYTES} --region-size ${REGION_BYTES}`;
    await first.sh(
      `dmio create data --on node-a/disk node-b/disk --from peer://node-a/disk ${sizeArgs}`,
    );
    await first.sh('dmio wait data --in-sync');
  }

  /** Loads the cluster configuration and starts Corosync and Pacemaker on both hosts. */
  async startCluster(): Promise<void> {
    for (const host of this.hosts) {
      // Load the resources directly into Pacemaker's configuration file before Pacemaker starts.
      // Loading it into a new running cluster would have to wait 20 s for the election of a leader.
      const steps = [
        'export CIB_file=/var/lib/pacemaker/cib/cib.xml',
        'cibadmin --empty >$CIB_file',
        cibLoadCommand('cluster.xml'),
        cibLoadCommand('file-system.xml'),
        // The hosts share the machine's kernel, so they cannot attach anything.
        'crm_resource -r data --delete-parameter attach',
      ];
      await host.sh(steps.join(' && '));
      await host.sh('chown -R hacluster:haclient /var/lib/pacemaker /var/log/pacemaker');
    }
    for (const host of this.hosts) this.startPacemaker(host);
  }

  /** Powers on a further machine, starts etcd there, and returns its URL. */
  private async bootWitness(): Promise<string> {
    const host = new ClusterHost(this.dir, 'witness', '192.0.2.4', this.network);
    this.witness = host;
    this.install(host);
    host.putFile('disk.img', Buffer.alloc(4096));
    host.putFile('etc/hosts', '127.0.0.1 localhost\n');
    await host.powerOn();
    const url = `http://${host.address}:2379`;
    host.startInBackground(
      `etcd --data-dir /run/etcd --listen-client-urls ${url} --advertise-client-urls ${url} 2>/var/log/etcd.log`,
    );
    return url;
  }

  /** Powers on a host and starts dmiod, Corosync and Pacemaker, as systemd would. */
  async boot(host: ClusterHost): Promise<void> {
    await this.startDaemon(host);
    this.startPacemaker(host);
  }

  /**
   * Starts Corosync in the background, and Pacemaker as soon as Corosync answers. Waits for
   * neither.
   */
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

  /**
   * Returns the volume's status on the host, or null if `dmio status` fails there.
   */
  async status(host: ClusterHost): Promise<DeviceStatus | null> {
    const { code, stdout } = await host.run('dmio --json status data');
    return code === 0 ? ((JSON.parse(stdout) as StatusReport).devices[0] ?? null) : null;
  }

  /**
   * Returns the number of data bytes beyond UNTOUCHED_OFFSET that were read, written or zeroed on
   * both disks since the last call, and clears the disks' request logs.
   */
  takeCopiedBytes(): number {
    const requests = /(?:Read|Write|Zero) id=\d+ offset=(0x\w+) count=(0x\w+)/g;
    let bytes = 0;
    for (const host of this.hosts) {
      for (const [, offset, count] of host.getFile('log/disk.log').toString().matchAll(requests)) {
        const end = Math.min(Number(offset) + Number(count), SIZE_BYTES);
        bytes += Math.max(0, end - Math.max(Number(offset), UNTOUCHED_OFFSET));
      }
    }
    for (const host of this.hosts) host.putFile('log/disk.log', '');
    return bytes;
  }

  /**
   * Returns the start time of the last agent action between `fromMs` and `toMs` that ran `dmio
   * move` or `dmio failover`, or 0 if there was none.
   */
  findActionStartMs(host: ClusterHost, fromMs: number, toMs: number): number {
    const calls = host
      .getFile('log/dmio.log')
      .toString()
      .split('\n')
      .map((line) => line.split(' '))
      .filter(([atMs]) => Number(atMs) <= toMs);
    const last = calls.findLast(
      (message) => message.includes('move') || message.includes('failover'),
    );
    const first = calls.find(([atMs, group]) => Number(atMs) >= fromMs && group === last?.[1]);
    return Number(first?.[0] ?? 0);
  }

  /** Powers off both hosts, and stops the power switch and the network. */
  async close(): Promise<void> {
    this.powerSwitch.close();
    await Promise.all(this.hosts.map((host) => host.powerOff()));
    await this.witness?.powerOff();
    this.network.close();
  }

  /** Powers on the host, starts dmiod, and waits until the daemon logs that it is ready. */
  async startDaemon(host: ClusterHost): Promise<void> {
    const countReadyLines = (): number =>
      host.getFile('log/dmiod.log').toString().split('"ready"').length;
    const before = countReadyLines();
    await host.powerOn();
    host.startInBackground(
      `echo $$ >/run/dmiod.pid; exec ${process.execPath} ${DMIOD} 2>>/var/log/dmiod.log`,
    );
    await waitUntil(`dmiod runs on ${host.name}`, () => countReadyLines() > before);
  }

  /**
   * Writes the fence agent, `dmio`, the resource agents, /etc/hosts, an empty daemon log and the
   * directories of Corosync and Pacemaker into the host's directory.
   */
  private install(host: ClusterHost): void {
    const fence = join(ROOT, 'dist/test/system/cluster/fence-agent.js');
    const powerSwitch = join(this.dir, 'power.sock');
    const script = `#!/bin/sh\nexec ${process.execPath} ${fence} ${powerSwitch}\n`;
    host.putFile('usr/sbin/fence_ipmilan', script, 0o755);
    // Install `dmio` in /usr/local/bin as well as /usr/bin, because the resource agent searches
    // /usr/local/bin first.
    host.putFile('usr/local/bin/dmio', DMIO_SCRIPT, 0o755);
    host.putFile('usr/bin/dmio', DMIO_SCRIPT, 0o755);
    host.putFile(AGENT, readShippedFile('device'), 0o755);
    const service = readFileSync(join(ROOT, 'test/system/cluster/shims/Filesystem'), 'utf8');
    host.putFile(SERVICE_AGENT, service.replace('NODE', process.execPath), 0o755);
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

  /**
   * Handles the message "REQUESTER VICTIM" from the fence agent: powers off the victim and adds it
   * to `fencings`. The victim stays off until the test boots it. A request from a host that is
   * itself off is ignored.
   * @throws Error if the victim is not one of the two hosts.
   */
  private async fence(message: string): Promise<void> {
    const [requester, victim] = message
      .split(' ')
      .map((n) => this.hosts.find(({ name }) => name === n));
    if (victim === undefined) throw new Error(`the fence agent named an unknown host: ${message}`);
    if (requester?.isOn !== true) return;
    await victim.powerOff();
    this.fencings.push({ host: victim, atMs: Date.now() });
  }
}

/**
 * Returns the `cibadmin` command that loads an XML file of systemd/pair into Pacemaker's
 * configuration. The command is taken from a comment in that file, so that the documented command
 * is the one tested. If there is no such comment, the returned command fails.
 */
export function cibLoadCommand(file: string): string {
  const [, command = 'false'] = /(cibadmin .*) -->/.exec(readShippedFile(file)) ?? [];
  return `sh -c 'cd ${join(ROOT, 'systemd/pair')} && ${command}'`;
}
