// A simulated host that runs dmiod at its default paths, so that documented commands run unchanged.
import { mkdirSync, readFileSync } from 'node:fs';
import { dirname, join } from 'node:path';

import { call } from '../../../cli/client/connection.ts';
import type { DeviceStatus } from '../../../core/control/status.ts';
import { DMIO, DMIOD } from '../../support/process/test-process.ts';
import { ROOT } from '../../support/root.ts';
import { ClusterHost, type NetworkSwitch } from './host.ts';

const ADDRESSES = { 'node-a': '192.0.2.1', 'node-b': '192.0.2.2', witness: '192.0.2.3' } as const;
/** The directories that the documented commands write to. The rest of /etc is read-only. */
const WRITABLE_DIRS = ['etc/dmiod', 'etc/etcd', 'etc/systemd/system', 'srv'];
export type HostName = keyof typeof ADDRESSES;

export const readShipped = (file: string): string =>
  readFileSync(join(ROOT, 'systemd', file), 'utf8');

export class DaemonHost extends ClusterHost {
  constructor(dir: string, name: HostName, network: NetworkSwitch) {
    super(dir, name, ADDRESSES[name], network);
    for (const [program, path] of Object.entries({ dmio: DMIO, dmiod: DMIOD }))
      this.putFile(
        `usr/bin/${program}`,
        `#!/bin/sh\nexec ${process.execPath} ${path} "$@"\n`,
        0o755,
      );
    for (const shim of ['scp', 'ssh', 'systemctl'])
      this.putFile(
        `usr/bin/${shim}`,
        readFileSync(join(ROOT, 'test/system/cluster/shims', shim)),
        0o755,
      );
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
  }

  /** Powers the host on, and starts dmiod. */
  async boot(): Promise<void> {
    await this.powerOn();
    await this.startDaemon();
  }

  /** Stops dmiod while the network is still up, as systemd does, and powers the host off. */
  async shutDown(): Promise<void> {
    await this.stopDaemon();
    await this.powerOff();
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
