// A subject is a running candidate with its own leg files.
//
// Starting and warming up a server takes longer than a trial. A section therefore keeps all of its
// subjects running, and the client visits them in turn.
import { existsSync, mkdirSync, mkdtempSync, rmSync } from 'node:fs';
import { connect, type NetConnectOpts } from 'node:net';
import { dirname, join } from 'node:path';

import { call } from '../../cli/client/connection.ts';
import type { CommandArgs, CommandName, CommandResults } from '../../core/control/commands.ts';
import { pollUntil } from '../support/util/poll.ts';
import { flush } from './block-writer.ts';
import type { CandidateSpec } from './candidates.ts';
import type { BenchProcess } from './child-processes.ts';
import { buildFioArgs, parseFioReport, type Load, type LoadResult } from './fio.ts';
import { configurePair, createDisk, createSparseFile, mountFilesystem } from './layouts.ts';
import { dropCacheArgv, readIntoCache, type FolioSize } from './page-cache.ts';
import { readCpuSeconds, readPeakMemoryMib } from './proc.ts';
import type { RunContext } from './run-context.ts';
import { DEVICE, PAIR_HOSTS, type Pair } from './servers.ts';

/** Only guards against a hang. */
export const TIMEOUT_MS = 300_000;

/** A running server. A subject of dmiod has no device until `createMirror` is called. */
export class Subject {
  readonly spec: CandidateSpec;
  readonly sizeBytes: number;
  /** The path of the NBD socket. */
  readonly socket: string;
  private readonly control: string;
  private readonly context: RunContext;
  /** The directory of the legs. */
  private readonly dir: string;
  /** A pair has two servers. */
  private readonly servers: BenchProcess[] = [];
  private readonly disks: string[] = [];
  private readonly cleanups: (() => unknown)[] = [];
  /** How the legs were last loaded into the page cache. */
  private folios: FolioSize | null = null;

  constructor(context: RunContext, spec: CandidateSpec, sizeBytes: number) {
    this.context = context;
    this.spec = spec;
    this.sizeBytes = sizeBytes;
    this.dir = mkdtempSync(join(context.data, 'legs-'));
    const dir = mkdtempSync(join(context.sockets, 's-'));
    this.socket = join(dir, 'sock');
    this.control = join(dir, 'control');
  }

  get legs(): string[] {
    return this.listLegs(DEVICE);
  }

  private get legDirs(): string[] {
    return PAIR_HOSTS.slice(0, this.spec.copies).map((host) => join(this.dir, host));
  }

  private listLegs(device: string): string[] {
    return this.legDirs.map((dir, i) => this.disks[i] ?? join(dir, `${device}.img`));
  }

  get exportName(): string {
    return this.spec.server.exportName;
  }

  /**
   * Creates the storage and starts the servers. Servers other than dmiod export new sparse files.
   * @throws Error if a server exits before it sends the NBD greeting.
   */
  async start(): Promise<void> {
    const { layout, server } = this.spec;
    const defer = (cleanup: () => unknown): void => void this.cleanups.unshift(cleanup);
    for (const dir of this.legDirs) {
      mkdirSync(dir);
      if (layout === 'filesystems') mountFilesystem(dir, this.sizeBytes, defer);
      if (layout === 'disks') this.disks.push(createDisk(`${dir}.disk`, this.sizeBytes, defer));
      else if (!server.isDmiod) createSparseFile(join(dir, `${DEVICE}.img`), this.sizeBytes);
    }
    const pair = layout === 'pair' ? configurePair(this.dir) : undefined;
    if (pair !== undefined)
      await this.startServer(mkdtempSync(join(this.context.sockets, 's-')), {
        ...pair,
        self: 'far',
      });
    await this.startServer(dirname(this.socket), pair && { ...pair, self: 'near' });
  }

  private async startServer(dir: string, pair?: Pair & { self: 'near' | 'far' }): Promise<void> {
    const { legs, spec } = this;
    const [socket, control] = [join(dir, 'sock'), join(dir, 'control')];
    const argv = spec.server.buildArgv({ legs, socket, control, dir, pair, dist: spec.dist });
    const server = this.context.processes.start(argv, dir);
    this.servers.push(server);
    this.cleanups.unshift(() => server.stop());
    const isReady = (): Promise<boolean> => {
      this.assertRunning();
      return probeGreeting(pair?.self === 'far' ? pair : { path: socket });
    };
    const description = `${spec.label} sends its greeting`;
    await pollUntil(isReady, { description, timeoutMs: TIMEOUT_MS, intervalMs: 10 });
  }

  private assertRunning(): void {
    for (const server of this.servers)
      if (server.exitStatus !== null)
        throw new Error(
          `${this.spec.label} ended with ${server.exitStatus}: ${server.lastErrorLine()}`,
        );
  }

  /** Sends a control command to dmiod. */
  call<C extends CommandName>(command: C, args: CommandArgs<C>): Promise<CommandResults[C]> {
    return call(this.control, command, args);
  }

  /** Creates a mirror on new sparse files, as `dmio create` does, and waits until it is in sync. */
  async createMirror(name = DEVICE): Promise<void> {
    const { sizeBytes, spec } = this;
    const legs = spec.layout === 'pair' ? { on: [...PAIR_HOSTS] } : { mirror: this.listLegs(name) };
    await this.call('create', { name, ...legs, sizeBytes, ...spec.create });
    await this.call('wait', { name, timeoutMs: TIMEOUT_MS });
  }

  /** Removes the mirror and deletes its legs. */
  async removeMirror(): Promise<void> {
    await this.call('remove', { name: DEVICE, force: true });
    for (const leg of this.legs) rmSync(leg);
  }

  /**
   * @throws Error if the server has exited. Also throws if a mirror of dmiod has lost a leg or a
   *   snapshot, because the mirror then does less work than the results claim.
   */
  async assertHealthy(): Promise<void> {
    this.assertRunning();
    if (!this.spec.server.isDmiod) return;
    for (const { name, state, target } of (await this.call('status', {})).devices)
      if (target === 'mirror' && state !== 'in-sync')
        throw new Error(`the mirror ${name} is ${state}`);
    for (const { name, checkpoints } of (await this.call('snapshot-ls', {})).devices)
      if (checkpoints.some(({ dropCause }) => dropCause !== null))
        throw new Error(`the mirror ${name} dropped a snapshot`);
  }

  /** Runs fio for `seconds`, or until `load.maxBytes` is reached. */
  runFio(load: Load, seconds: number): Promise<LoadResult> {
    return this.startFio(load, seconds).result;
  }

  /** Like `runFio`, but also returns the fio process. */
  startFio(load: Load, seconds: number): { client: BenchProcess; result: Promise<LoadResult> } {
    const { processes } = this.context;
    const uri = `nbd+unix:///${this.exportName}?socket=${this.socket}`;
    const target = { uri, sizeBytes: this.sizeBytes };
    const client = processes.start(buildFioArgs(load, target, seconds), this.dir);
    const output = processes.waitForOutput(client, 1000 * seconds + TIMEOUT_MS);
    return { client, result: output.then(parseFioReport) };
  }

  /** Runs a program to completion and returns its stdout. */
  run(argv: readonly string[]): Promise<string> {
    return this.context.processes.run(argv, this.dir, TIMEOUT_MS);
  }

  /** Flushes the export, so that its writeback does not slow down the next trial. */
  flush(): Promise<void> {
    return flush(this.socket, this.exportName);
  }

  /** Syncs the filesystem, so that a trial does not pay for deleting the files of an earlier one. */
  async syncFileSystem(): Promise<void> {
    await this.run(['sync', '--file-system', this.dir]);
  }

  /** Syncs the legs that exist, and evicts them from the page cache. */
  async evict(): Promise<void> {
    for (const leg of this.legs.filter(existsSync)) await this.run(dropCacheArgv(leg));
    this.folios = null;
  }

  /**
   * Loads the legs into the page cache, unless the server uses O_DIRECT. Call this before every
   * trial, because some kernels reclaim pages that have been idle for seconds.
   */
  async loadCache(folios: FolioSize): Promise<void> {
    if (this.spec.layout === 'disks') return;
    if (folios !== this.folios) await this.evict();
    for (const leg of this.legs) readIntoCache(leg, folios);
    this.folios = folios;
  }

  /** Returns the server's peak resident memory since its start. */
  readPeakMemoryMib(): number {
    return this.servers.reduce((sum, { pid }) => sum + readPeakMemoryMib(pid), 0);
  }

  /** Returns the CPU time that the server has used since its start. */
  readCpuSeconds(): number {
    return this.servers.reduce((sum, { pid }) => sum + readCpuSeconds(pid), 0);
  }

  /** Stops the server and deletes its legs. */
  async stop(): Promise<void> {
    for (const cleanup of this.cleanups) await cleanup();
    rmSync(this.dir, { recursive: true });
  }
}

/** Returns whether the server accepts a connection and sends data. In NBD, the server speaks first. */
async function probeGreeting(address: NetConnectOpts): Promise<boolean> {
  const socket = connect(address);
  try {
    return await new Promise((resolve) => {
      socket.once('data', () => resolve(true));
      socket.once('error', () => resolve(false));
      socket.once('close', () => resolve(false));
    });
  } finally {
    socket.destroy();
  }
}

/** Starts one subject, calls `use`, and always stops the subject. */
export async function withSubject<T>(
  context: RunContext,
  spec: CandidateSpec,
  sizeBytes: number,
  use: (subject: Subject) => Promise<T>,
): Promise<T> {
  const subject = new Subject(context, spec, sizeBytes);
  try {
    await subject.start();
    return await use(subject);
  } finally {
    await subject.stop();
  }
}

/** Starts one subject for each of `specs`, calls `use`, and always stops the subjects. */
export function withSubjects<T>(
  context: RunContext,
  specs: readonly CandidateSpec[],
  sizeBytes: number,
  use: (subjects: readonly Subject[]) => Promise<T>,
): Promise<T> {
  const [spec, ...others] = specs;
  if (spec === undefined) return use([]);
  return withSubject(context, spec, sizeBytes, (first) =>
    withSubjects(context, others, sizeBytes, (rest) => use([first, ...rest])),
  );
}
