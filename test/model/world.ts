// Everything that exists during the run of one seed: the daemons, their storage and the model.
import { randomBytes } from 'node:crypto';
import { mkdtempSync, rmdirSync, writeFileSync } from 'node:fs';
import { tmpdir } from 'node:os';
import { join } from 'node:path';
import { setTimeout as sleep } from 'node:timers/promises';

import type { Prng } from '../support/util/prng.ts';
import type { CommandResults } from '../../core/control/commands.ts';
import type { DeviceStatus, EventStatus } from '../../core/control/status.ts';
import type { InjectedError } from './actions/step-faults.ts';
import type { Content } from './content.ts';
import { Device, type Facts } from './device.ts';
import { Host } from './host.ts';
import type { Setup } from './setup.ts';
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

/** The storage that a fault affects. */
export type Victim = Leg | 'state' | 'backups';

/** A fault that lasts until it is ended, at the latest by the end of the round. */
export interface ActiveFault {
  readonly victims: readonly Victim[];
  /** True if calls on the legs block instead of failing. */
  readonly isBlocking: boolean;
  readonly end: Undo;
}

export interface Backup {
  readonly image: string;
  readonly checkpointId: string;
  readonly sectors: number;
  isHeld: boolean;
}

/** What one host says about its devices. */
interface HostReport {
  readonly host: Host;
  readonly statuses: readonly DeviceStatus[];
  readonly stores: CommandResults['snapshot-ls']['devices'];
  readonly events: readonly EventStatus[];
}

export class World {
  readonly dir = mkdtempSync(join(tmpdir(), 'dmiod-model-'));
  readonly storage = new Storage(this.dir);
  readonly hosts: readonly [Host, Host];
  readonly devices: readonly Device[];
  /** The device to which an action on a whole host is attributed. */
  readonly plain: Device;
  readonly faults = new Set<ActiveFault>();
  /** Everything that has had a fault since the current step began. `dmio` was killed if it is listed. */
  readonly victims = new Set<Victim | 'dmio'>();
  /** The served legs that have had a fault. After a failed flush, their export needs a restart. */
  readonly brokenExports = new Set<Leg>();
  /** The legs that another program has changed, deleted or released while they were out of their mirror. */
  readonly changedLegs = new Set<Leg>();
  readonly setup: Setup;
  /** The content of each checkpoint by ID. Backups and replicas keep the ID of their source. */
  readonly contents = new Map<string, Content>();
  /** The images that must exist, oldest first, by directory. */
  readonly backups = new Map<string, Backup[]>();
  /** The error that the current step has injected, which the next step may inject a little later. */
  lastError: InjectedError | undefined;
  /** The number of the current step, which makes names unique. */
  step = 0;
  /** What the test is waiting for, with the number of seconds that it has waited. */
  readonly waits = new Set<{ readonly describe: () => string; seconds: number }>();
  /** A daemon reuses the sequence numbers of events that a power cut has lost, so the content is the key. */
  private readonly seenEvents = new Set<string>();
  private removeTmpfs: Undo | undefined;

  constructor(programs: string, setup: Setup) {
    const { dir } = this;
    const { environment } = this.storage.interceptor;
    const options = { ...setup, dir, programs, environment };
    const hosts = { a: new Host('a', options), b: new Host('b', options) };
    this.setup = setup;
    this.hosts = [hosts.a, hosts.b];
    this.devices = Object.entries(DEVICES).map(
      ([name, { host, kind }]) => new Device(name, hosts[host], kind),
    );
    this.plain = this.devices.find(({ isMirror }) => !isMirror) as Device;
  }

  async open(): Promise<void> {
    const { dir } = this;
    // A tmpfs makes the flushes of the loop devices independent of the load on the machine's disk.
    this.removeTmpfs = await changeSystem(
      `mount -t tmpfs -o mode=700 tmpfs ${dir}`,
      `umount -l ${dir} && rmdir ${dir}`,
    );
    writeFileSync(join(dir, 'keys'), `pair:${randomBytes(32).toString('hex')}\n`, { mode: 0o600 });
    await this.storage.open();
    await Promise.all(this.hosts.map((host) => host.start()));
  }

  async close(): Promise<void> {
    this.storage.interceptor.setHandler(null);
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

  /** Differs for each device that has had this name, because each needs its own directory. */
  getBackupDirectory({ name, creations }: Device): string {
    return join(this.storage.backupFilesystem.path, `${name}.${creations}`);
  }

  /** Kills every running `dmio`. */
  killPrograms(): void {
    this.onFault('dmio');
    for (const program of this.hosts.flatMap(({ programs }) => [...programs]))
      program.signal('SIGKILL');
  }

  async waitForPrograms(): Promise<void> {
    await Promise.all(
      this.hosts.flatMap(({ programs }) => [...programs].map(({ exited }) => exited)),
    );
  }

  getOtherHost(host: Host): Host {
    return this.hosts[host === this.hosts[0] ? 1 : 0];
  }

  isFaulty(victim: Victim): boolean {
    return [...this.faults].some(({ victims }) => victims.includes(victim));
  }

  isBlocked(leg: Leg): boolean {
    return [...this.faults].some(({ victims, isBlocking }) => isBlocking && victims.includes(leg));
  }

  /** Returns true if a fault must spare the leg. */
  isSpared(leg: Leg, isOnlyErrors: boolean): boolean {
    return this.devices.some((device) => device.dependsOn(leg, isOnlyErrors));
  }

  /** Records that a fault is about to affect `victim`. */
  onFault(victim: Victim | 'dmio'): void {
    this.victims.add(victim);
    for (const device of victim === 'state' ? this.devices : []) {
      device.mayBeStopped = true;
    }
    // An export does not start without its record.
    for (const leg of victim === 'state' ? this.storage.legs.values() : [])
      if (leg.server?.isDown === true) this.brokenExports.add(leg);
    if (typeof victim === 'string') return;
    if (victim.kind === 'served') this.brokenExports.add(victim);
    for (const device of this.devices) if (device.anchor === victim) device.setAtRisk(true);
  }

  getLegsOn(filesystem: Filesystem): readonly Leg[] {
    return [...this.storage.legs.values()].filter((leg) => leg.file?.filesystem === filesystem);
  }

  /** Returns a new leg of a random kind that has no fault, and shares no filesystem with `others`. */
  async createLeg(
    prng: Prng,
    { isShared, isDirect }: Pick<Device, 'isShared' | 'isDirect'>,
    others: readonly Leg[],
  ): Promise<Leg> {
    const { storage } = this;
    const isUsable = (filesystem: Filesystem): boolean =>
      !this.getLegsOn(filesystem).some((leg) => this.isFaulty(leg) || others.includes(leg));
    const choices = [() => storage.createMemoryLeg('remote')];
    if (!isShared) choices.push(() => storage.createMemoryLeg('disk'));
    // The page cache would hide the faults of the disk below a FUSE leg.
    if (isDirect) choices.push(() => storage.createMemoryLeg('fuse'));
    // A served leg disappears with its daemon, so a mirror needs another kind as its anchor.
    const mayBeServed = others.some(({ kind }) => kind !== 'served') && !this.isFaulty('state');
    const servers = this.hosts.filter((host) => !others.some(({ server }) => server === host));
    for (const filesystem of storage.legFilesystems.filter(isUsable)) {
      if (!isShared) choices.push(() => Promise.resolve(storage.createFileLeg(filesystem)));
      if (mayBeServed && servers.length > 0)
        choices.push(() => storage.createServedLeg(filesystem, prng.pick(servers)));
    }
    return prng.pick(choices)();
  }

  /** Compares the status of every device with the model. No command may be running. */
  async observe(): Promise<void> {
    const reports = await Promise.all(
      this.hosts.map((host) => this.waitFor(`the status of ${host.name}`, this.readReport(host))),
    );
    for (const device of this.devices) this.observeDevice(device, reports);
  }

  private async readReport(host: Host): Promise<HostReport> {
    const { queries } = host;
    let statuses: readonly DeviceStatus[];
    do {
      // A mirror that has waited for fencing since its start has not loaded its snapshots yet.
      await host.confirmFencing(({ snapshots }) => snapshots === null);
      statuses = (await queries.call('status', {})).devices;
    } while (statuses.some(({ state }) => state === 'starting') && (await sleep(10, true)));
    const stores = (await queries.call('snapshot-ls', {})).devices;
    // The events come last, so that they explain every change that the other replies show.
    const { events } = await queries.call('events', {});
    const isNew = ({ time, kind, device, leg, details }: EventStatus): boolean =>
      this.seenEvents.size <
      this.seenEvents.add([time, kind, device, leg, details['name'], details['sector']].join())
        .size;
    return { host, statuses, stores, events: events.filter(isNew) };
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
      forwarder?.status.state !== 'failed' ||
        forwarder.status.legs.length > 0 ||
        server?.status.state === 'failed' ||
        device.mayBeStopped,
      `the forwarder of ${device.name} has failed: ${forwarder?.status.reason}`,
    );
    device.host = server?.host ?? device.host;
    device.forwarder = forwarder?.host ?? null;
    device.observeExistence(server?.status ?? null);
    if (server === undefined || !device.isRunning) return;
    const { status, stores } = server;
    const facts = device.isMirror ? this.observeLegs(device, status) : { file: String(status.leg) };
    device.observe(status, stores.find(isOwn)?.checkpoints ?? [], facts, this.contents);
  }

  private observeLegs(device: Device, status: DeviceStatus): Facts {
    const facts: Record<string, string> = {};
    // A crash during a superblock update can leave any leg a generation behind, and that leg is resynced.
    const anchor = status.legs.find(({ leg }) => leg === device.anchor?.name);
    if (device.hasJustCrashed && anchor?.state === 'resyncing') device.setAtRisk(true);
    device.hasJustCrashed = false;
    const isAnchored = device.content.damage.size === 0 && !device.isAtRisk;
    device.legs = status.legs.map(({ leg: name, state, failedByHand }) => {
      const leg = this.storage.legs.get(name);
      if (leg === undefined) throw new Violation(`${device.name} has the unknown leg ${name}`);
      check(
        leg !== device.anchor || state === 'in-sync' || !isAnchored,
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
