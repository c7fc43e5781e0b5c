// The model of the volume in docs/setup/two-hosts.md, with legs on the hosts a and b, and a third host c without a
// leg. In each step, one or two events strike while the clients of all hosts compete for the volume.
// Afterward, all hosts must report a healthy volume. ../README.md lists the checks.
import { readFileSync, rmSync, writeFileSync } from 'node:fs';
import { dirname, join } from 'node:path';
import { setTimeout as sleep } from 'node:timers/promises';

import { EXIT } from '../../../core/control/error.ts';
import type { DeviceStatus } from '../../../core/control/status.ts';
import { Network } from '../../support/nbd/peer-network.ts';
import { Etcd } from '../../support/process/etcd.ts';
import { MoveHost } from '../../support/process/move-hosts.ts';
import { getPeerAddress } from '../../support/process/peers.ts';
import { runAsync, runOrThrow, type RunResult } from '../../support/process/run.ts';
import { DMIO } from '../../support/process/test-process.ts';
import { pollUntil } from '../../support/util/poll.ts';
import { Prng } from '../../support/util/prng.ts';
import { SECTOR_BYTES } from '../content.ts';
import { Filesystem } from '../storage/filesystem.ts';
import { check, Violation } from '../violation.ts';
import { Clients, SECTORS, type Client } from './clients.ts';

/** The `second` host has a leg. The `third` has one only while the host without a leg serves. */
export const ROLES = ['server', 'second', 'third'] as const;
export type Role = (typeof ROLES)[number];
export type Roles = Readonly<Record<Role, MoveHost>>;

export interface PairOptions {
  readonly seed: number;
  readonly engine: string;
  readonly hasWitness?: boolean;
  /** The time after which a step counts as stuck. */
  readonly timeoutMs?: number;
}

export class Pair {
  readonly options: PairOptions;
  readonly prng: Prng;
  readonly network = new Network();
  /** Runs only with the option `hasWitness`. */
  readonly etcd: Etcd;
  readonly clients: Clients;
  readonly hosts: readonly [MoveHost, MoveHost, MoveHost];
  /** The hosts on which no client can start. */
  readonly stoppedHosts = new Set<MoveHost>();
  private readonly filesystems = new Map<MoveHost, { state: Filesystem; disk: Filesystem }>();
  private readonly witnessBackups: (() => Promise<void>)[] = [];
  private readonly history: string[] = [];
  private readonly waits = new Set<() => string>();
  private readonly startMs = performance.now();
  private roles: Roles;
  private isClosed = false;

  constructor(dir: string, options: PairOptions) {
    const createHost = (name: string): MoveHost =>
      new MoveHost(join(dir, name), { ...options, wrapper: ['setpriv', '--pdeathsig', 'KILL'] });
    this.options = options;
    this.etcd = new Etcd(join(dir, 'etcd'));
    this.prng = new Prng(options.seed);
    this.clients = new Clients(this.prng.u32(), (line) => this.log(line));
    this.hosts = [createHost('a'), createHost('b'), createHost('c')];
    this.roles = { server: this.hosts[0], second: this.hosts[1], third: this.hosts[2] };
  }

  /** Starts the hosts, and creates the volume. */
  open(): Promise<void> {
    const [a, , c] = this.hosts;
    return this.supervise(async () => {
      if (this.options.hasWitness === true) await this.etcd.create();
      await Promise.all(this.hosts.map((host) => this.install(host)));
      await this.succeed(a, 'dmio create data --on a b --size 16M --leg-timeout 5');
      await this.succeed(c, 'dmio create data --forward a');
      await this.audit(false);
    });
  }

  /**
   * Starts a guest on one host and rivals on the others, runs `strike`, and audits the volume.
   * @param followsAdvice makes the audit run the commands that the status prints, which it does not need
   * @throws Violation with the history and the logs
   */
  runStep(
    guestOn: Role,
    strike: (roles: Roles) => Promise<unknown>,
    followsAdvice = false,
  ): Promise<void> {
    const { clients, roles } = this;
    return this.supervise(async () => {
      this.log(`--- host ${roles.server.name} serves`);
      clients.start(roles[guestOn]);
      await this.waitForProgress();
      this.startClients();
      await this.waitFor('each rival has been refused', () =>
        [...clients.all].every(({ state, failures }) => state === 'guest' || failures > 1),
      );
      // With three hosts, a takeover preserves only the rights of which the new server knows. A status updates them.
      if (!clients.hasRivals) await roles.server.status();
      await strike(roles);
      await this.waitForProgress();
      // The guests leave last, because a rival would take their place.
      const others = [...clients.all].filter(({ state }) => state !== 'guest');
      await Promise.all(others.map((client) => client.kill()));
      await Promise.all([...clients.all].map((client) => client.stop()));
      await this.audit(followsAdvice);
      // An unused admission would last into the next step.
      for (const host of clients.admissions > 0 ? this.hosts : [])
        await this.succeed(host, 'dmio clients data --forget');
      clients.admissions = 0;
    });
  }

  async close(): Promise<void> {
    this.isClosed = true;
    await Promise.all([...this.clients.all, ...this.hosts, this.etcd].map((one) => one.kill()));
    this.network.close();
    for (const { state, disk } of this.filesystems.values())
      await Promise.all([state.close(), disk.close()]);
  }

  log(line: string): void {
    this.history.push(`${((performance.now() - this.startMs) / 1000).toFixed(1)} ${line}`);
  }

  hasLeg(host: MoveHost): boolean {
    return host !== this.hosts[2];
  }

  listOthers(host: MoveHost): MoveHost[] {
    return this.hosts.filter((other) => other !== host);
  }

  startClients(): void {
    for (const host of this.hosts)
      if (!this.stoppedHosts.has(host) && !this.isClosed) this.clients.start(host);
  }

  async startDaemon(host: MoveHost): Promise<void> {
    check(!this.isClosed, 'the test has ended');
    this.log(`host ${host.name} starts its daemon`);
    await host.start();
  }

  /** Runs a shell command on a host, exactly as an operator would paste it. */
  async run(host: MoveHost, command: string): Promise<RunResult> {
    const dmio = `dmio() { '${process.execPath}' '${DMIO}' --control '${host.control}' "$@"; }`;
    const line = `${host.name}$ ${command}`;
    const describe = (): string => `"${line}" has ended`;
    this.log(line);
    this.waits.add(describe);
    const result = await runAsync(host.dir, 'sh', '-c', `${dmio}; ${command}`);
    this.waits.delete(describe);
    const output = result.code === 0 ? '' : `: ${result.stdout}${result.stderr}`;
    this.log(`${line}: exit ${result.code}${output.trimEnd()}`);
    return result;
  }

  async succeed(host: MoveHost, command: string): Promise<void> {
    const { code } = await this.run(host, command);
    check(code === 0, `"${command}" has failed on host ${host.name}`);
  }

  /** Returns the commands that `dmio status` prints on a host. */
  async listAdvice(host: MoveHost): Promise<string[]> {
    return (await host.status()).conditions.flatMap(({ command }) => command ?? []);
  }

  /** Kills the daemon and the client of a host, and discards its caches. Cut its links first. */
  async cutPower(host: MoveHost): Promise<void> {
    this.log(`host ${host.name} loses power`);
    this.stoppedHosts.add(host);
    await Promise.all([host.kill(), this.clients.find(host)?.kill()]);
    const { state, disk } = this.getFilesystems(host);
    await Promise.all([state.cutPower(), disk.cutPower()]);
    // The daemon accepts a truncated ledger only if the file is older than the boot.
    await runOrThrow('touch', ['--no-create', '--date=@0', `${state.path}/connections.json`]);
  }

  /** Copies the data of the witness. Returns the function that restores this copy or an earlier one. */
  backUpWitness(): () => Promise<void> {
    this.witnessBackups.push(this.etcd.copyData());
    return this.prng.pick(this.witnessBackups);
  }

  async failDisk(host: MoveHost): Promise<void> {
    await runOrThrow('xfs_io', ['-x', '-c', 'shutdown', this.getFilesystems(host).disk.path]);
  }

  /** Unmounts the disk of a host with `umount -l`, and mounts an empty one. */
  async swapDisk(host: MoveHost): Promise<void> {
    const { disk } = this.getFilesystems(host);
    await disk.close();
    for (const path of [disk.path, `${disk.path}.ext4`]) rmSync(path, { recursive: true });
    await disk.create();
  }

  /** Waits without a timeout, because the step has one. */
  async waitFor(
    description: string | (() => string),
    condition: () => boolean | Promise<boolean>,
  ): Promise<void> {
    const describe = typeof description === 'string' ? () => description : description;
    this.waits.add(describe);
    while (!(await condition())) {
      check(!this.isClosed, 'the test has ended');
      await sleep(100);
    }
    this.waits.delete(describe);
  }

  /**
   * Waits until the guests have had further writes acknowledged. A guest that may be revoked can instead
   * be waiting for its host, provided that another guest writes.
   */
  waitForProgress(): Promise<void> {
    const { clients } = this;
    const before = new Map(clients.guests.map((guest) => [guest, guest.writes]));
    const hasWritten = (guest: Client): boolean => guest.writes >= (before.get(guest) ?? 0) + 5;
    return this.waitFor('a guest writes', () => {
      if (clients.all.size === 0) this.startClients();
      return (
        clients.guests.some(hasWritten) &&
        clients.guests.every((guest) => guest.mayBeRevoked || hasWritten(guest))
      );
    });
  }

  private getFilesystems(host: MoveHost): { state: Filesystem; disk: Filesystem } {
    const found = this.filesystems.get(host) ?? {
      state: new Filesystem(join(host.dir, 'state')),
      disk: new Filesystem(join(host.dir, 'srv')),
    };
    this.filesystems.set(host, found);
    return found;
  }

  private async install(host: MoveHost): Promise<void> {
    const { state, disk } = this.getFilesystems(host);
    await Promise.all([state.create(), disk.create()]);
    const addresses = [`${host.name} = "${getPeerAddress(host.name)}"`];
    for (const { name } of this.listOthers(host))
      addresses.push(`${name} = "${await this.network.addLink(host.name, name)}"`);
    const witness = this.options.hasWitness === true ? this.etcd.formatConfig() : '';
    const keyFile = join(dirname(host.dir), 'peers.key');
    writeFileSync(
      join(host.dir, 'dmiod.toml'),
      `[peers]\nhosts = { ${addresses.join(', ')} }\nkey-file = "${keyFile}"\ndirectory = "srv/dmiod"\n${witness}`,
    );
    await this.startDaemon(host);
  }

  /** Runs `work` until it ends, a client finds a violation, or the time is up. */
  private async supervise(work: () => Promise<void>): Promise<void> {
    const { clients, options } = this;
    let isDone = false;
    const ended = work().finally(() => (isDone = true));
    const watched = pollUntil(() => isDone || clients.failure !== undefined, {
      ...options,
      intervalMs: 50,
      description: () => [...this.waits].map((describe) => describe()).join(', and '),
    });
    try {
      await Promise.race([ended, watched]);
      if (clients.failure !== undefined) throw clients.failure;
    } catch (error) {
      const logs = this.hosts.map(
        ({ name, daemon }) => `host ${name}:\n${daemon?.stderr.slice(-4000)}`,
      );
      const lines = [`seed ${options.seed}: ${String(error)}`, ...this.history.slice(-60), ...logs];
      throw new Violation(lines.join('\n'));
    }
  }

  /** Waits until all hosts report a healthy volume without clients, and compares both legs with the model. */
  private async audit(followsAdvice: boolean): Promise<void> {
    const { hosts, prng } = this;
    const summarize = ({ role, conditions, connections, expectedClients = 0 }: DeviceStatus) =>
      [role, connections + expectedClients, ...conditions.map(({ message }) => message)].join(' ');
    let found: string[] = [];
    await this.waitFor(
      () => `the volume is healthy: ${found.join(' | ')}`,
      async () => {
        await this.followAdvice(prng.pick(hosts), followsAdvice);
        found = await Promise.all(hosts.map((host) => host.status().then(summarize, String)));
        return found.toSorted().join() === 'forward 0,forward 0,serve 0';
      },
    );
    for (const { name, dir } of hosts.filter((host) => this.hasLeg(host))) {
      const data = readFileSync(join(dir, 'srv/dmiod/data.img'));
      const problem = this.clients.content.observe(
        data.subarray(0, SECTORS * SECTOR_BYTES),
        0,
        true,
      );
      check(problem === null, `the leg of host ${name} has wrong data: ${problem}`);
    }
    const server = hosts[found.indexOf('serve 0')] as MoveHost;
    const [second, third] = this.listOthers(server) as [MoveHost, MoveHost];
    this.roles = { server, second, third };
  }

  /** Runs the first printed command while all hosts are up. It must work, unless its cause has ended. */
  private async followAdvice(host: MoveHost, isEager: boolean): Promise<void> {
    // An interrupted resize and a failed scheduled snapshot never end without a command.
    const isRequired = (line: string): boolean =>
      /^dmio (resize data$|snapshot create )/.test(line);
    const command = (await this.listAdvice(host)).find((line) => isEager || isRequired(line));
    if (command === undefined) return;
    const oldSize = command === 'dmio resize data' ? (await host.status()).sizeBytes : undefined;
    const { code } = await this.run(host, command);
    // The printed resize applies only once all legs have grown. For an earlier interruption, the advice is to repeat.
    const hadNoSpace =
      oldSize !== undefined && code === 0 && (await host.status()).sizeBytes === oldSize;
    if (hadNoSpace && (await this.listAdvice(host)).includes(command)) {
      await this.succeed(host, `${command} +1M`);
      return;
    }
    if (command.startsWith('dmio failover')) {
      check(code === EXIT.REFUSED, `"${command}" was not refused, although the host answers`);
      return;
    }
    const isObsolete = async (): Promise<boolean> =>
      !(await this.listAdvice(host)).includes(command);
    check(code === 0 || (await isObsolete()), `the printed command "${command}" does not work`);
  }
}
