// A simulated host that runs dmiod at its default paths, so that documented commands run unchanged.
import { execFileSync } from 'node:child_process';
import { existsSync, mkdirSync, readFileSync } from 'node:fs';
import { basename, dirname, join } from 'node:path';

import { call } from '../../../cli/client/connection.ts';
import type { DeviceStatus } from '../../../core/control/status.ts';
import { DMIO, DMIOD } from '../../support/process/test-process.ts';
import { ROOT } from '../../support/root.ts';
import { ClusterHost, waitUntil, type NetworkSwitch } from './host.ts';

const ADDRESSES = { 'node-a': '192.0.2.1', 'node-b': '192.0.2.2', witness: '192.0.2.3' } as const;
/** The directories that the documented commands write to. The rest of /etc is read-only. */
const WRITABLE_DIRS = ['etc/default', 'etc/dmiod', 'etc/etcd', 'etc/systemd/system', 'srv'];
/** One key, which exists only in the directory of the test, identifies all of its hosts and admits root to them. */
const SSH_KEY = '/run/hosts/ssh-key';
const SSH_CONFIG = `IdentityFile ${SSH_KEY}
BatchMode yes
StrictHostKeyChecking no
UserKnownHostsFile /dev/null
LogLevel ERROR
`;
const SSHD_CONFIG = `HostKey ${SSH_KEY}
AuthorizedKeysFile ${SSH_KEY}.pub
StrictModes no
Subsystem sftp internal-sftp
`;
export type HostName = keyof typeof ADDRESSES;

export const readShipped = (file: string): string =>
  readFileSync(join(ROOT, 'systemd', file), 'utf8');

export class DaemonHost extends ClusterHost {
  constructor(dir: string, name: HostName, network: NetworkSwitch) {
    super(dir, name, ADDRESSES[name], network);
    const key = join(dir, basename(SSH_KEY));
    if (!existsSync(key)) execFileSync('ssh-keygen', ['-q', '-t', 'ed25519', '-N', '', '-f', key]);
    for (const [program, path] of Object.entries({ dmio: DMIO, dmiod: DMIOD }))
      this.putFile(
        `usr/bin/${program}`,
        `#!/bin/sh\nexec ${process.execPath} ${path} "$@"\n`,
        0o755,
      );
    const systemctl = readFileSync(join(ROOT, 'test/system/cluster/shims/systemctl'));
    this.putFile('usr/bin/systemctl', systemctl, 0o755);
    this.putFile('usr/lib/dmiod/setup', readShipped('setup'), 0o755);
    this.putFile('etc/ssh/ssh_config', SSH_CONFIG);
    this.putFile('etc/ssh/sshd_config', SSHD_CONFIG);
    const hosts = Object.entries(ADDRESSES).map(([host, address]) => `${address} ${host}\n`);
    this.putFile('etc/hosts', `127.0.0.1 localhost\n${hosts.join('')}`);
    this.putFile('etc/dmiod/dmiod.toml', readShipped('dmiod.toml'));
    this.putFile('usr/lib/systemd/system/dmiod.socket', readShipped('dmiod.socket'));
    this.putFile('log/dmiod.log', '');
    this.putFile('disk.img', Buffer.alloc(4096));
    for (const path of ['lib', ...WRITABLE_DIRS])
      mkdirSync(join(this.dir, path), { recursive: true });
  }

  override async powerOn(): Promise<void> {
    await super.powerOn();
    const mounts = WRITABLE_DIRS.map((path) => `mount --bind ${this.dir}/${path} /${path}`);
    await this.sh([...mounts, `ln -s ${dirname(this.dir)} /run/hosts`].join(' && '));
    await this.sh('mkdir /run/sshd && /usr/sbin/sshd');
  }

  /** Powers the host on, and starts dmiod. */
  async boot(): Promise<void> {
    await this.powerOn();
    await this.startDaemon();
  }

  /** Hands over the volumes and stops dmiod with the network still up, as systemd does, and powers the host off. */
  async shutDown(): Promise<void> {
    await this.sh('dmio leave-peers');
    await this.stopDaemon();
    await this.powerOff();
  }

  /**
   * Waits until this host reaches a machine that has just booted. An ARP lookup that began while that machine
   * was off can still fail, and takes all connections that wait for it along.
   */
  waitForSsh({ address }: DaemonHost): Promise<void> {
    const answers = async (): Promise<boolean> =>
      (await this.run(`ssh ${address} true`)).code === 0;
    return waitUntil(`${this.name} reaches ${address}`, answers);
  }

  async startDaemon(): Promise<void> {
    await this.sh('systemctl start dmiod');
  }

  async stopDaemon(): Promise<void> {
    await this.sh('systemctl stop dmiod');
  }

  /** Returns the status of the device "vm1". */
  async status(): Promise<DeviceStatus> {
    const control = join(dirname(this.socket), 'control.sock');
    const { devices } = await call(control, 'status', { name: 'vm1' });
    return devices[0] as DeviceStatus;
  }

  /** Returns a hash of the first 32 MiB of this host's leg of "vm1", which hold the guest's filesystem. */
  hashLeg(): Promise<string> {
    return this.sh('exec </srv/dmiod/vm1.img; head -c 32M | sha1sum');
  }
}
