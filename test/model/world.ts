// Everything that exists during the run of one seed: the daemons, their storage and the model.
import { mkdirSync, mkdtempSync, rmdirSync } from 'node:fs';
import { tmpdir } from 'node:os';
import { join } from 'node:path';
import { setTimeout as sleep } from 'node:timers/promises';

import type { Prng } from '../../core/base/prng.ts';
import type { CommandResults } from '../../core/control/messages.ts';
import type { DeviceStatus, EventStatus } from '../../core/control/status.ts';
import { ask } from '../../daemon/devices/handover/messages.ts';
import type { Content } from './content.ts';
import { Device, type Facts } from './device.ts';
import { Host } from './host.ts';
import { changeSystem, type Filesystem, type Undo } from './storage/filesystem.ts';
import { Storage, type Leg } from './storage/legs.ts';
import { check, Violation } from './violation.ts';

/** The devices, with the host on which each one starts. */
const DEVICES = {
  m1: { host: 'a', kind: 'mirror' },
  m2: { host: 'a', kind: 'mirror' },
  m3: { host: 'b', kind: 'shared mirror' },
  plain: { host: 'a', kind: 'plain' },
} as const;
export const DEVICE_NAMES: readonly string[] = Object.keys(DEVICES);

/** A fault that lasts until it is ended, at the latest by the end of the round. */
export interface ActiveFault {
  readonly legs: readonly Leg[];
  /** True if calls on the legs block instead of failing. */
  readonly isBlocking: boolean;
  readonly end: Undo;
}

export interface Backup {
  readonly image: string;
  readonly checkpointId: string;
  readonly sectors: number;
}

/** What one host says about its devices. */
interface HostReport {
  readonly host: Host;
  readonly statuses: readonly DeviceStatus[];
  readonly stores: CommandResults['snapshot-ls']['devices'];
  readonly tables: CommandResults['table']['devices'];
  readonly infos: CommandResults['info']['devices'];
  readonly events: readonly EventStatus[];
}

export class World {
  readonly dir = mkdtempSync(join(tmpdir(), 'dmiod-model-'));
  readonly storage = new Storage(this.dir);
  readonly hosts: readonly [Host, Host];
  readonly devices: readonly Device[];
  readonly faults = new Set<ActiveFault>();
  /** The content of each checkpoint by ID. Backups and replicas keep the ID of their source. */
  readonly contents = new Map<string, Content>();
  /** The images that must exist, oldest first, by directory. */
  readonly backups = new Map<string, Backup[]>();
  /** The number of the current step, which makes names unique. */
  step = 0;
  /** What the test is waiting for, with the number of seconds that it has waited. */
  readonly waits = new Set<{ readonly describe: () => string; seconds: number }>();
  private readonly lastEvents = new Map<Host, number>();
  private removeTmpfs: Undo | undefined;

  constructor(programs: string) {
    const hosts = { a: new Host('a', this.dir, programs), b: new Host('b', this.dir, programs) };
    this.hosts = [hosts.a, hosts.b];
    this.devices = Object.entries(DEVICES).map(
      ([name, { host, kind }]) => new Device(name, hosts[host], kind),
    );
  }

  async open(): Promise<void> {
    const { dir } = this;
    // A tmpfs makes the flushes of the loop devices independent of the load on the machine's disk.
    this.removeTmpfs = await changeSystem(
      `mount -t tmpfs -o mode=700 tmpfs ${dir}`,
      `umount -l ${dir} && rmdir ${dir}`,
    );
    mkdirSync(join(dir, 'backups'));
    await this.storage.open();
    await Promise.all(this.hosts.map((host) => host.start()));
  }

  async close(): Promise<void> {
    const stopped = this.hosts.map((host) => host.stop('SIGKILL'));
    await this.endFaults(({ isBlocking }) => isBlocking);
    await Promise.all(stopped);
    await this.storage.close();
    if (this.removeTmpfs === undefined) rmdirSync(this.dir);
    await this.removeTmpfs?.();
  }

  /** Waits for `work`. The run fails with the description if that takes too long. */
  async waitFor<T>(description: string | (() => string), work: Promise<T>): Promise<T> {
    const describe = typeof description === 'string' ? () => description : description;
    const wait = { describe, seconds: 0 };
    this.waits.add(wait);
    return work.finally(() => this.waits.delete(wait));
  }

  async endFaults(isSelected: (fault: ActiveFault) => boolean = () => true): Promise<void> {
    for (const fault of [...this.faults].filter(isSelected))
      if (this.faults.delete(fault)) await fault.end();
  }

  getOtherHost(host: Host): Host {
    return this.hosts[host === this.hosts[0] ? 1 : 0];
  }

  isFaulty(leg: Leg): boolean {
    return [...this.faults].some(({ legs }) => legs.includes(leg));
  }

  isBlocked(leg: Leg): boolean {
    return [...this.faults].some(({ legs, isBlocking }) => isBlocking && legs.includes(leg));
  }

  getLegsOn(filesystem: Filesystem): readonly Leg[] {
    return [...this.storage.legs.values()].filter((leg) => leg.filesystem === filesystem);
  }

  /** Returns a new leg of a random kind that has no fault, and shares no filesystem with `others`. */
  createLeg(
    prng: Prng,
    { isShared, isDirect }: Pick<Device, 'isShared' | 'isDirect'>,
    others: readonly Leg[],
  ): Promise<Leg> {
    if (isShared) return this.storage.createLeg('remote');
    const filesystems = this.storage.legFilesystems.filter(
      (filesystem) =>
        !this.getLegsOn(filesystem).some((leg) => this.isFaulty(leg) || others.includes(leg)),
    );
    // The page cache would hide the faults of the disk below a FUSE leg.
    const fuse = isDirect ? (['fuse', 'fuse'] as const) : [];
    return this.storage.createLeg(prng.pick([...filesystems, ...fuse, 'remote']));
  }

  /** Compares the status of every device with the model. No command may be running. */
  async observe(): Promise<void> {
    for (const device of this.devices.filter((one) => one.getValues('server').size > 1))
      await this.waitFor(`a host to serve ${device.name}`, this.waitForServer(device));
    const reports: HostReport[] = [];
    for (const host of this.hosts)
      reports.push(await this.waitFor(`the status of host ${host.name}`, this.readReport(host)));
    for (const device of this.devices) this.observeDevice(device, reports);
  }

  /** Waits for the end of an interrupted move. A host does not answer while it changes its role. */
  private async waitForServer({ name }: Device): Promise<void> {
    for (;;) {
      const answers = this.hosts.map((host) => ask(host.getUri(name), { action: 'identify' }));
      if ((await Promise.all(answers)).some(({ state }) => state.role === 'serve')) return;
      await sleep(20);
    }
  }

  private async readReport(host: Host): Promise<HostReport> {
    const { devices: statuses } = await host.call('status', {});
    const stores = (await host.call('snapshot-ls', {})).devices;
    const tables = (await host.call('table', {})).devices;
    const infos = (await host.call('info', {})).devices;
    // The events come last, so that they explain every change that the other replies show.
    const { events, lastSeq } = await host.call('events', { after: this.lastEvents.get(host) });
    this.lastEvents.set(host, lastSeq);
    return { host, statuses, stores, tables, infos, events };
  }

  private observeDevice(device: Device, reports: readonly HostReport[]): void {
    const isOwn = ({ name }: { name: string }): boolean => name === device.name;
    for (const event of reports.flatMap(({ events }) => events))
      if (event.device === device.name) device.onEvent(event);
    const found = reports.flatMap((report) =>
      report.statuses.filter(isOwn).map((status) => ({ ...report, status })),
    );
    const [server, ...others] = found.filter(({ status }) => status.role !== 'forward');
    const forwarder = found.find(({ status }) => status.role === 'forward');
    check(others.length === 0, `both hosts serve ${device.name}`);
    check(
      forwarder?.status.state !== 'failed',
      `the forwarder of ${device.name} has failed: ${forwarder?.status.reason}`,
    );
    device.host = server?.host ?? device.host;
    device.forwarder = forwarder?.host ?? null;
    device.observeExistence(server?.status ?? null);
    if (server === undefined) return;
    const { status, stores, tables, infos } = server;
    const facts = device.isMirror
      ? this.observeLegs(device, status)
      : {
          table: String(tables.find(isOwn)?.lines.join('\n')),
          tables: String(infos.find(isOwn)?.tables),
        };
    device.observe(status, stores.find(isOwn)?.checkpoints ?? [], facts, this.contents);
  }

  private observeLegs(device: Device, status: DeviceStatus): Facts {
    const facts: Record<string, string> = {};
    device.legs = status.legs.map(({ leg: name, state, failedByHand }) => {
      const leg = this.storage.legs.get(name);
      if (leg === undefined) throw new Violation(`${device.name} has the unknown leg ${name}`);
      check(
        leg !== device.anchor || state === 'in-sync' || device.content.damage.size > 0,
        `${device.name}: ${leg.label} has had no fault, but is ${state}`,
      );
      const isReplaced = status.legs.some(({ replaces }) => replaces === name);
      facts[`leg ${leg.label}`] = failedByHand ? 'failed-manually' : 'member';
      if (isReplaced) facts[`replaced ${leg.label}`] = 'true';
      return leg;
    });
    return facts;
  }
}
