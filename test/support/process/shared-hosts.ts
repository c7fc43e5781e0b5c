// Lets the tests of a file share the daemons of the hosts "a" and "b", because starting a daemon and its threads
// costs more than most of those tests.
//
// Before each test, all devices, files and log lines of the previous test are removed. A host is replaced by a new
// one if its daemon is down or paused, or if its state directory still has a trace of a device. A change of the
// configuration replaces all hosts. Tests of `dmio leave-peers` need move-fixture.ts instead, because a daemon
// remembers for a minute that its peer is shutting down.
import { existsSync, readdirSync, readFileSync, rmSync, writeFileSync } from 'node:fs';
import { join, parse } from 'node:path';

import { call } from '../../../cli/client/connection.ts';
import { ignore } from '../../../core/base/expected-errors.ts';
import { isControlError } from '../../../core/control/error.ts';
import { createTempDir } from '../util/temp-dir.ts';
import { HOST_OPTIONS } from './move-fixture.ts';
import {
  killHosts,
  killHostsExcept,
  mirrorDisks,
  MoveHost,
  type HostOptions,
} from './move-hosts.ts';

/** Forwarders use mirrors, and mirrors use linear devices. A device that has not started has no target. */
const REMOVAL_ORDER = ['forward', null, 'mirror', 'linear'];
/** The directories of daemon/state/README.md that have a file for a device. */
const DEVICE_DIRS = ['devices', 'sets', 'transfers', 'incidents', 'owners', 'outdated'];
const DAEMON_FILES = /^(state|dmiod\.toml|\w+\.sock(\.\w+)?)$/;

/** Returns the content of a host's config file, given the default content. */
type ConfigEdit = (text: string, hostName: string) => string;

const readConfig = ({ dir }: MoveHost): string => readFileSync(join(dir, 'dmiod.toml'), 'utf8');

/** Create one instance per test file or `describe` block, because the constructor registers hooks. */
export class SharedHosts {
  readonly dir = createTempDir();
  private readonly options: HostOptions;
  private readonly editConfig: ConfigEdit;
  /** The hosts that can be shared, each with its original config file. */
  private readonly hosts = new Map<MoveHost, string>();

  constructor(options = HOST_OPTIONS, editConfig: ConfigEdit = (text) => text) {
    this.options = options;
    this.editConfig = editConfig;
    beforeEach(() => this.reset());
    afterAll(killHosts);
  }

  /** Returns the running hosts "a" and "b", whose only device is an empty "disk". */
  start(): Promise<[MoveHost, MoveHost]> {
    return Promise.all([this.provide('a'), this.provide('b')]);
  }

  /** Like `startPair` of move-hosts.ts. */
  async startPair(createArgs?: string): Promise<[MoveHost, MoveHost]> {
    const hosts = await this.start();
    await mirrorDisks(...hosts, createArgs);
    return hosts;
  }

  /** Starts a further host for the current test. */
  add(name: string): Promise<MoveHost> {
    const host = new MoveHost(join(this.dir, name), this.options);
    writeFileSync(join(host.dir, 'dmiod.toml'), this.editConfig(readConfig(host), name));
    return host.start();
  }

  /** Removes all hosts, for a test that configures its own. */
  discard(): Promise<void> {
    return this.keepOnly([]);
  }

  private async provide(name: string): Promise<MoveHost> {
    const kept = this.hosts.keys().find((host) => host.name === name);
    if (kept !== undefined) return kept;
    const host = await this.add(name);
    this.hosts.set(host, readConfig(host));
    return host;
  }

  private async reset(): Promise<void> {
    const isEdited = [...this.hosts].some(([host, config]) => readConfig(host) !== config);
    await this.keepOnly(isEdited ? [] : await clearHosts([...this.hosts.keys()]));
  }

  private async keepOnly(kept: readonly MoveHost[]): Promise<void> {
    await killHostsExcept(kept);
    for (const host of this.hosts.keys()) if (!kept.includes(host)) this.hosts.delete(host);
    removeFiles(this.dir, (name) => kept.some((host) => [host.name, 'peers.key'].includes(name)));
  }
}

/** Removes the devices, files and log lines of a test, and returns the hosts that are then as good as new. */
export async function clearHosts(hosts: readonly MoveHost[]): Promise<MoveHost[]> {
  if (hosts.some(({ daemon }) => daemon?.stderr.includes('config file reloaded') === true))
    return [];
  const running = hosts.filter(isRunning);
  for (const target of REMOVAL_ORDER)
    await Promise.all(running.map((host) => removeDevices(host, target)));
  await Promise.all(running.map(forgetOwners));
  const clean = running.filter((host) =>
    DEVICE_DIRS.every((dir) => listState(host, dir).length === 0),
  );
  for (const host of clean) {
    removeFiles(host.dir, (name) => DAEMON_FILES.test(name));
    host.createDiskFile();
    await host.exportDisk();
    if (host.daemon !== undefined) host.daemon.stderr = '';
  }
  return clean;
}

/** Returns false if the daemon has exited or is paused. */
function isRunning({ daemon }: MoveHost): boolean {
  const path = `/proc/${daemon?.pid}/status`;
  return existsSync(path) && /^Name:\s+dmiod$[^]*^State:\s+[RSD]/m.test(readFileSync(path, 'utf8'));
}

/** Ignores errors, because a forced removal reports a failed final flush although it removes the device. */
async function removeDevices({ control }: MoveHost, target: string | null): Promise<void> {
  const { devices } = await call(control, 'ls', {});
  for (const { name } of devices.filter((device) => device.target === target))
    await call(control, 'remove', { name, force: true }).catch(ignore(isControlError));
}

/** The epoch of an export and the mark of an outdated leg outlive the device. */
async function forgetOwners(host: MoveHost): Promise<void> {
  const args = { force: true, resetEpoch: true, acceptDataLoss: true };
  const files = ['owners', 'outdated'].flatMap((dir) => listState(host, dir));
  for (const name of new Set(files.map((file) => parse(file).name)))
    await call(host.control, 'clear-owner', { name, ...args }).catch(ignore(isControlError));
}

function listState({ dir }: MoveHost, subdirectory: string): string[] {
  const path = join(dir, 'state', subdirectory);
  return existsSync(path) ? readdirSync(path) : [];
}

function removeFiles(dir: string, isKept: (name: string) => boolean): void {
  for (const name of readdirSync(dir))
    if (!isKept(name)) rmSync(join(dir, name), { recursive: true, force: true });
}
