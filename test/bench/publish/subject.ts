// A subject is a running candidate of the published benchmark, with its own leg files.
//
// `npm run bench` starts and warms up a server for every trial, which takes longer than the
// measurement itself. To fit into ten minutes, the published benchmark keeps all subjects of a
// section running, and the client visits them in turn.
import { existsSync, mkdtempSync, rmSync, truncateSync, writeFileSync } from 'node:fs';
import { join } from 'node:path';

import { call } from '../../../cli/client/connection.ts';
import type { CommandArgs, CommandName, CommandResults } from '../../../core/control/messages.ts';
import { flush } from '../block-writer.ts';
import { buildFioArgs, parseFioReport } from '../fio.ts';
import { dropCacheArgv, readIntoCache, type FolioSize } from '../leg-files.ts';
import { readPeakMemoryMib } from '../proc.ts';
import type { RunContext } from '../run-context.ts';
import { startServer, type RunningServer } from '../running-server.ts';
import { controlSocketPath, formatUri } from '../servers.ts';
import type { Load, LoadResult } from '../types.ts';
import type { CandidateSpec } from './candidates.ts';

/** Only guards against a hang. */
export const TIMEOUT_MS = 300_000;

/** The name of dmiod's device. */
export const DEVICE = 'data';

/** A running server. A subject of dmiod has no device until `createMirror` is called. */
export class Subject {
  readonly spec: CandidateSpec;
  readonly sizeBytes: number;
  private readonly context: RunContext;
  private readonly dir: string;
  private readonly running: RunningServer;
  /** How the legs were last loaded into the page cache. */
  private folios: FolioSize | null = null;

  private constructor(
    context: RunContext,
    spec: CandidateSpec,
    state: { readonly sizeBytes: number; readonly dir: string; readonly running: RunningServer },
  ) {
    this.context = context;
    this.spec = spec;
    this.sizeBytes = state.sizeBytes;
    this.dir = state.dir;
    this.running = state.running;
  }

  /** Starts the server. Servers other than dmiod export new sparse files of `sizeBytes`. */
  static async start(
    context: RunContext,
    spec: CandidateSpec,
    sizeBytes: number,
  ): Promise<Subject> {
    const { processes, data, sockets } = context;
    const { server, copies } = spec;
    const dir = mkdtempSync(join(data, 'legs-'));
    const legs = listLegs(dir, DEVICE, copies);
    for (const leg of server.isOurs ? [] : legs) {
      writeFileSync(leg, '');
      truncateSync(leg, sizeBytes);
    }
    const target = { processes, server, legs, sizeBytes, dir: sockets };
    const running = await startServer({ ...target, transport: 'unix', cpu: null });
    return new Subject(context, spec, { sizeBytes, dir, running });
  }

  get legs(): string[] {
    return listLegs(this.dir, DEVICE, this.spec.copies);
  }

  /** The path of the NBD socket. */
  get socket(): string {
    return this.running.address.path;
  }

  get exportName(): string {
    return this.spec.server.exportName;
  }

  /** Sends a control command to dmiod. */
  call<C extends CommandName>(command: C, args: CommandArgs<C>): Promise<CommandResults[C]> {
    return call(controlSocketPath(this.running.address), command, args);
  }

  /** Creates a mirror on new sparse files, as `dmio create` does, and waits until it is in sync. */
  async createMirror(name = DEVICE): Promise<void> {
    const { sizeBytes, spec } = this;
    const mirror = listLegs(this.dir, name, spec.copies);
    await this.call('create', { name, mirror, sizeBytes, ...spec.create });
    await this.call('wait', { name, timeoutMs: TIMEOUT_MS });
  }

  /** Removes the mirror and deletes its legs. */
  async removeMirror(): Promise<void> {
    await this.call('remove', { name: DEVICE, force: true });
    for (const leg of this.legs) rmSync(leg);
  }

  /**
   * @throws Error if a mirror of dmiod has lost a leg or a snapshot, because the mirror then does
   *   less work than the results claim.
   */
  async assertHealthy(): Promise<void> {
    if (!this.spec.server.isOurs) return;
    for (const { name, state } of (await this.call('status', {})).devices)
      if (state !== 'in-sync') throw new Error(`the mirror ${name} is ${state}`);
    for (const { name, checkpoints } of (await this.call('snapshot-ls', {})).devices)
      if (checkpoints.some(({ dropCause }) => dropCause !== null))
        throw new Error(`the mirror ${name} dropped a snapshot`);
  }

  /** Runs fio for `seconds`, or until `load.maxBytes` is reached. */
  async runFio(load: Omit<Load, 'connections' | 'client'>, seconds: number): Promise<LoadResult> {
    const { connections = 1 } = this.spec;
    const depth = Math.ceil(load.depth / connections);
    const uri = formatUri(this.running.address, this.exportName);
    const job = { ...load, depth, connections, client: 'fio' } as const;
    return parseFioReport(await this.run(buildFioArgs(job, uri, this.sizeBytes, seconds)));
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
    if (this.spec.server.files === 'direct') return;
    if (folios !== this.folios) await this.evict();
    for (const leg of this.legs) readIntoCache(leg, folios);
    this.folios = folios;
  }

  /** Returns the server's peak resident memory since its start. */
  readPeakMemoryMib(): number {
    return readPeakMemoryMib(this.running.pid);
  }

  /** Stops the server and deletes its legs. */
  async stop(): Promise<void> {
    try {
      await this.running.stop();
    } finally {
      rmSync(this.dir, { recursive: true });
    }
  }
}

function listLegs(dir: string, device: string, copies: number): string[] {
  return Array.from({ length: copies }, (_, i) => join(dir, `${device}-${i}.img`));
}

/** Starts one subject, calls `use`, and always stops the subject. */
export async function withSubject<T>(
  context: RunContext,
  spec: CandidateSpec,
  sizeBytes: number,
  use: (subject: Subject) => Promise<T>,
): Promise<T> {
  const subject = await Subject.start(context, spec, sizeBytes);
  try {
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
