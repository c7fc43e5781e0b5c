// The model of the pair in docs/setup/two-hosts.md. A guest does I/O through a random host while random events
// strike. After each event, only the documented commands run, and both hosts must report a healthy volume.
import { once } from 'node:events';
import { existsSync, readFileSync, writeFileSync } from 'node:fs';
import { connect, createServer, type Server, type Socket } from 'node:net';
import { join } from 'node:path';
import { setTimeout as sleep } from 'node:timers/promises';

import { Prng } from '../support/util/prng.ts';
import { COMMAND } from '../../core/nbd/proto.ts';
import { encodeRequest } from '../support/nbd/messages.ts';
import { RawClient } from '../support/nbd/raw-client.ts';
import { killHosts, MoveHost } from '../support/process/move-hosts.ts';
import { getPeerAddress } from '../support/process/peers.ts';
import { runOrThrow } from '../support/process/run.ts';
import { pollUntil } from '../support/util/poll.ts';
import { createTag } from './client.ts';
import { encodeSectors, LiveContent, SECTOR_BYTES } from './content.ts';
import { Filesystem } from './storage/filesystem.ts';
import { check } from './violation.ts';

const SECTORS = 2048;
const [PEER_PORT, RELAY_PORT] = [10810, 10812];
const getLeg = ({ name }: MoveHost): string => `peer://${name}/data.leg`;

/** Relays the connections between the hosts. A partition holds back all data, and all closes too. */
class Network {
  private readonly servers: Server[] = [];
  private readonly sockets = new Set<Socket>();
  private held: (() => void)[] | null = null;

  async relayTo(host: string): Promise<void> {
    const server = createServer({ allowHalfOpen: true, noDelay: true }, (client) => {
      const target = connect({ host, port: PEER_PORT, allowHalfOpen: true, noDelay: true });
      this.relay(client, target);
      this.relay(target, client);
    });
    this.servers.push(server);
    await once(server.listen(RELAY_PORT, host), 'listening');
  }

  private relay(from: Socket, to: Socket): void {
    const deliver = (action: () => void): void => {
      if (this.held === null) action();
      else this.held.push(action);
    };
    this.sockets.add(from.on('close', () => this.sockets.delete(from)));
    from.on('data', (data: Buffer) => deliver(() => to.write(data)));
    from.on('end', () => deliver(() => to.end()));
    from.on('error', () => deliver(() => to.destroy()));
  }

  partition(): void {
    this.held = [];
  }

  /** Delivers everything that was held back, even if its sender has lost power since. */
  heal(): void {
    for (const action of this.held ?? []) action();
    this.held = null;
  }

  close(): void {
    for (const server of this.servers) server.close();
    for (const socket of this.sockets) socket.destroy();
  }
}

/** Like QEMU, the guest resends a request after a lost connection. An error reply is a violation. */
class Guest {
  private completed = 0;
  private isStopping = false;
  private connection: RawClient | undefined;
  private readonly host: MoveHost;
  private readonly ended: Promise<void>;
  private failure: unknown;

  constructor(host: MoveHost, content: LiveContent, prng: Prng) {
    this.host = host;
    this.ended = this.run(content, prng).catch((error: unknown) => void (this.failure = error));
  }

  async waitForProgress(): Promise<void> {
    const goal = this.completed + 10;
    await pollUntil(() => this.completed >= goal || this.failure !== undefined, {
      description: 'the guest runs',
    });
    check(this.failure === undefined, String(this.failure));
  }

  async stop(): Promise<void> {
    this.isStopping = true;
    await this.ended;
    this.connection?.socket.end(encodeRequest({ type: COMMAND.DISC }));
    await this.connection?.closed;
    check(this.failure === undefined, String(this.failure));
  }

  private async run(content: LiveContent, prng: Prng): Promise<void> {
    for (; !this.isStopping; this.completed += 1) {
      const [sector, count, tag] = [prng.below(SECTORS - 16), prng.between(1, 16), createTag()];
      const problem = content.observe(await this.send(COMMAND.READ, sector, count), sector, true);
      check(problem === null, `the guest has read wrong data: ${problem}`);
      await this.send(COMMAND.WRITE, sector, count, encodeSectors(tag, sector, count));
      // No event may lose an acknowledged write, because one host or its cache always survives.
      for (let at = sector; at < sector + count; at += 1) content.onAcknowledged(at, [tag], true);
      if (prng.ratio(1, 8)) await this.send(COMMAND.FLUSH, 0, 0);
      await sleep(20);
    }
  }

  private async send(
    type: number,
    sector: number,
    count: number,
    payload?: Uint8Array,
  ): Promise<Buffer> {
    const [offset, length] = [sector * SECTOR_BYTES, count * SECTOR_BYTES];
    const attempt = async () => {
      const client = (this.connection ??= await RawClient.open(
        { kind: 'unix', path: this.host.socket },
        'data',
      ));
      client.send(encodeRequest({ type, offset, length }, payload));
      const { error } = await client.readReply();
      return { error, data: await client.read(type === COMMAND.READ && error === 0 ? length : 0) };
    };
    for (;;) {
      const reply = await attempt().catch(() => null);
      if (reply !== null) {
        check(
          reply.error === 0,
          `the guest's command ${type} has failed with error ${reply.error}`,
        );
        return reply.data;
      }
      check(!this.isStopping, 'the guest has lost its connection');
      this.connection = undefined;
      await sleep(100);
    }
  }
}

interface Step {
  readonly pair: Pair;
  readonly server: MoveHost;
  readonly forwarder: MoveHost;
  /** One of the two, at random. */
  readonly any: MoveHost;
  readonly guest: Guest;
}

/** `guestOn` names the host that survives the event. */
const EVENTS: Record<
  string,
  { guestOn?: 'server' | 'forwarder'; run(step: Step): Promise<unknown> }
> = {
  move: { run: ({ forwarder }) => forwarder.ok('move --all') },
  'kill during a move': {
    run: async ({ pair, forwarder, any }) => {
      const moved = forwarder.dmio('move data');
      await Promise.race([moved, sleep(pair.prng.below(1000))]);
      await any.kill();
      await Promise.all([any.start(), moved]);
    },
  },
  'snapshot and resize': {
    run: async ({ server }) => {
      await server.ok(`snapshot create data@s${createTag()} --label auto --keep 2`);
      await server.ok('resize data +1M');
    },
  },
  'upgrade of the server': {
    run: ({ server }) => server.kill('SIGTERM').then(() => server.start()),
  },
  'shutdown of both': {
    run: async ({ server, forwarder, any }) => {
      await Promise.all([server.kill('SIGTERM'), forwarder.kill('SIGTERM')]);
      await any.start();
      await (any === server ? forwarder : server).start();
    },
  },
  'reboot of the idle host': {
    guestOn: 'server',
    run: async ({ pair, forwarder, guest }) => {
      await forwarder.kill('SIGTERM');
      await pair.cutPower(forwarder);
      await guest.waitForProgress();
      await forwarder.start();
    },
  },
  "failure of the server's disk": { run: (step) => failDisk(step, step.server) },
  "failure of the forwarder's disk": { run: (step) => failDisk(step, step.forwarder) },
  partition: {
    run: async ({ pair, server }) => {
      pair.network.partition();
      await waitForState(server, 'suspended');
      pair.network.heal();
    },
  },
  'loss of the forwarder': {
    guestOn: 'server',
    run: async ({ pair, server, forwarder, guest }) => {
      await pair.cutPower(forwarder);
      await waitForState(server, 'suspended');
      await server.ok('confirm-fenced data');
      await guest.waitForProgress();
      await forwarder.start();
    },
  },
  failover: {
    guestOn: 'forwarder',
    run: async ({ pair, server, forwarder, guest }) => {
      pair.network.partition();
      await pair.cutPower(server);
      await forwarder.ok(`assemble ${getLeg(server)} ${getLeg(forwarder)}`);
      await forwarder.ok('confirm-fenced data');
      await guest.waitForProgress();
      pair.network.heal();
      await server.start();
    },
  },
};

function waitForState(host: MoveHost, state: string): Promise<void> {
  const description = `host ${host.name} reports the state ${state}`;
  return pollUntil(async () => (await host.status()).state === state, {
    description,
    intervalMs: 200,
  });
}

async function failDisk({ pair, server, guest }: Step, host: MoveHost): Promise<void> {
  const [, disk] = pair.getFilesystems(host);
  await runOrThrow('xfs_io', ['-x', '-c', 'shutdown', disk.path]);
  await waitForState(server, 'degraded');
  await guest.waitForProgress();
  // The command reports the failed flush, but removes the export.
  await host.dmio('remove data.leg --force');
  await disk.close();
  await runOrThrow('rm', ['-r', disk.path, `${disk.path}.ext4`]);
  await disk.create();
  await server.ok(`leg replace data ${getLeg(host)} ${getLeg(host)}`);
}

/** Two hosts, each with one filesystem for its state and one for its leg. */
export class Pair {
  readonly prng: Prng;
  readonly network = new Network();
  readonly history: string[] = [];
  private readonly hosts: readonly [MoveHost, MoveHost];
  private readonly filesystems = new Map<
    MoveHost,
    readonly [state: Filesystem, legs: Filesystem]
  >();
  private readonly content = new LiveContent(SECTORS);
  private guest: Guest | undefined;

  constructor(dir: string, seed: number, engine: string) {
    this.prng = new Prng(seed);
    this.hosts = [
      new MoveHost(join(dir, 'a'), { engine }),
      new MoveHost(join(dir, 'b'), { engine }),
    ];
  }

  getFilesystems(host: MoveHost): readonly [state: Filesystem, legs: Filesystem] {
    const found = this.filesystems.get(host) ?? [
      new Filesystem(join(host.dir, 'state')),
      new Filesystem(join(host.dir, 'legs')),
    ];
    this.filesystems.set(host, found);
    return found;
  }

  async cutPower(host: MoveHost): Promise<void> {
    await host.kill();
    for (const filesystem of this.getFilesystems(host)) await filesystem.cutPower();
    // The daemon accepts a truncated ledger only if the file is older than the boot.
    await runOrThrow('touch', ['--no-create', '--date=@0', `${host.dir}/state/connections.json`]);
    // The guests run in the test process, which survives. A new boot ID would show that they have exited.
    const clients = `${host.dir}/state/clients.json`;
    const bootId = readFileSync('/proc/sys/kernel/random/boot_id', 'ascii').trim();
    if (existsSync(clients))
      writeFileSync(clients, readFileSync(clients, 'utf8').replaceAll(bootId, 'earlier-boot'));
  }

  /** Runs every event `rounds` times in a random order. @throws Violation */
  async run(rounds: number): Promise<void> {
    const { hosts, prng } = this;
    await Promise.all([this.boot(hosts[0], 'b'), this.boot(hosts[1], 'a')]);
    await hosts[0].ok('create data --on a b --size 16M --leg-timeout 5');
    const events = Array.from({ length: rounds }, () => Object.entries(EVENTS)).flat();
    for (let roles = await this.audit(); events.length > 0; roles = await this.audit()) {
      for (const [name, event] of events.splice(prng.below(events.length), 1)) {
        const [guestOn, any] = [
          event.guestOn ?? prng.pick(['server', 'forwarder'] as const),
          prng.pick(hosts),
        ];
        this.history.push(
          `${name} (server ${roles.server.name}, any ${any.name}, guest on the ${guestOn})`,
        );
        const guest = (this.guest = new Guest(
          roles[guestOn],
          this.content,
          new Prng(prng.below(1e9)),
        ));
        await guest.waitForProgress();
        await event.run({ pair: this, ...roles, any, guest });
        await guest.waitForProgress();
        await guest.stop();
      }
    }
    await prng.pick(hosts).ok('remove data --delete-legs');
  }

  /** Returns the events so far, and the end of each daemon's log. */
  describe(): string {
    const logs = this.hosts.map(
      ({ name, daemon }) => `host ${name}:\n${daemon?.stderr.slice(-3000)}`,
    );
    return [...this.history, ...logs].join('\n');
  }

  async close(): Promise<void> {
    await Promise.allSettled([this.guest?.stop(), killHosts()]);
    this.network.close();
    for (const filesystem of [...this.filesystems.values()].flat()) await filesystem.close();
  }

  private async boot(host: MoveHost, other: string): Promise<void> {
    for (const filesystem of this.getFilesystems(host)) await filesystem.create();
    const [file, address] = [join(host.dir, 'dmiod.toml'), getPeerAddress(other)];
    const section = readFileSync(file, 'utf8').replace(/^[^[]*/, '');
    writeFileSync(file, section.replace(address, `${address}:${RELAY_PORT}`));
    await this.network.relayTo(address);
    await host.start();
  }

  /** Waits until both hosts report a healthy volume without clients, and compares both legs with the model. */
  private async audit(): Promise<Pick<Step, 'server' | 'forwarder'>> {
    const [a, b] = this.hosts;
    let found = '';
    const summarize = async (host: MoveHost): Promise<string> => {
      const { role, conditions, connections, expectedClients = 0 } = await host.status();
      return [
        role,
        connections + expectedClients,
        ...conditions.map(({ message }) => message),
      ].join(' ');
    };
    const isHealthy = async (): Promise<boolean> => {
      found = (await Promise.all([a, b].map((host) => summarize(host).catch(String)))).join();
      return found === 'serve 0,forward 0' || found === 'forward 0,serve 0';
    };
    await pollUntil(isHealthy, { intervalMs: 200, description: () => `healthy: ${found}` });
    for (const { name, dir } of this.hosts) {
      const data = readFileSync(join(dir, 'legs/data.img')).subarray(0, SECTORS * SECTOR_BYTES);
      const problem = this.content.observe(data, 0, true);
      check(problem === null, `the leg of host ${name} has wrong data: ${problem}`);
    }
    return found.startsWith('serve') ? { server: a, forwarder: b } : { server: b, forwarder: a };
  }
}
