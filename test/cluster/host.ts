// A host made of namespaces: its own processes, network, name, /run, /var/lib and disk. No namespace has a name, and
// each ends with the process that made it.
import { spawn, type ChildProcessWithoutNullStreams } from 'node:child_process';
import { once } from 'node:events';
import { chmodSync, mkdirSync, readFileSync, rmSync, writeFileSync } from 'node:fs';
import { writeFile } from 'node:fs/promises';
import { dirname, join } from 'node:path';
import { createInterface } from 'node:readline';

import { ROOT } from '../support/root.ts';
import { CHILD_ENV, runAsync, runOrThrow, type RunResult } from '../support/process/run.ts';
import { pollUntil } from '../support/util/poll.ts';

/** Against what never comes, not a measure of speed. */
const TIMEOUT_MS = 120_000;

export function waitUntil(
  description: string,
  condition: () => boolean | Promise<boolean>,
  intervalMs = 100,
): Promise<void> {
  return pollUntil(condition, { description, timeoutMs: TIMEOUT_MS, intervalMs });
}

/** `unshare ARGS...`, and what it has printed before the line `booted`. */
async function unshare(...args: string[]): Promise<[ChildProcessWithoutNullStreams, string]> {
  const child = spawn('unshare', args, { env: CHILD_ENV });
  child.stdin.on('error', () => undefined); // It has been switched off.
  let [stdout, stderr] = ['', ''];
  child.stderr.on('data', (part: Buffer) => (stderr += part.toString()));
  for await (const line of createInterface(child.stdout)) {
    if (line === 'booted') return [child, stdout];
    stdout += line;
  }
  throw new Error(`hosts need root and a kernel with namespaces, overlayfs and FUSE: ${stderr}`);
}

/** A bridge in a network namespace of its own. Nothing of the machine's network is touched. */
export class NetworkSwitch {
  private readonly holder: ChildProcessWithoutNullStreams;

  private constructor(holder: ChildProcessWithoutNullStreams) {
    this.holder = holder;
  }

  static async start(): Promise<NetworkSwitch> {
    const script = 'ip link add name switch up type bridge && echo booted && exec cat';
    const [holder] = await unshare('--net', 'sh', '-c', script);
    return new NetworkSwitch(holder);
  }

  async ip(command: string): Promise<void> {
    await runOrThrow('nsenter', ['-t', String(this.holder.pid), '-n', 'ip', ...command.split(' ')]);
  }

  close(): void {
    this.holder.stdin.end();
  }
}

export class ClusterHost {
  readonly name: string;
  readonly address: string;
  readonly dir: string;
  private readonly network: NetworkSwitch;
  private init: { readonly child: ChildProcessWithoutNullStreams; readonly pid: number } | null;
  private bootCount = 0;
  private poweringOff = Promise.resolve();

  constructor(dir: string, name: string, address: string, network: NetworkSwitch) {
    this.name = name;
    this.address = address;
    this.dir = join(dir, name);
    this.network = network;
    this.init = null;
  }

  get isOn(): boolean {
    return this.init !== null;
  }

  /** Its NBD socket, seen from outside. */
  get socket(): string {
    return `/proc/${this.init?.pid ?? 0}/root/run/dmiod/nbd.sock`;
  }

  /** A file of its folder. usr/ and etc/ lie over the machine's; lib/ and log/ are its /var/lib and /var/log. */
  putFile(path: string, content: string | Uint8Array, mode = 0o644): void {
    const fullPath = join(this.dir, path);
    mkdirSync(dirname(fullPath), { recursive: true });
    writeFileSync(fullPath, content);
    chmodSync(fullPath, mode);
  }

  getFile(path: string): Buffer {
    return readFileSync(join(this.dir, path));
  }

  async powerOn(): Promise<void> {
    await this.poweringOff;
    const namespaces = ['--net', '--mount', '--uts', '--ipc', '--pid', '--kill-child'];
    const boot = join(ROOT, 'test/cluster/boot.sh');
    const [child, pid] = await unshare(...namespaces, 'sh', boot, this.dir, this.name);
    this.init = { child, pid: Number(pid) };
    this.bootCount += 1;
    await this.network.ip(`link add ${this.switchPort} type veth peer name eth0 netns ${pid}`);
    await this.network.ip(`link set ${this.switchPort} master switch up`);
    await this.sh(`ip addr add ${this.address}/24 dev eth0 && ip link set eth0 up`);
  }

  /** As when the plug is pulled: no connection is closed in a way that the other host could hear. */
  powerOff(): Promise<void> {
    const { init } = this;
    if (init === null) return this.poweringOff;
    this.init = null;
    this.poweringOff = (async () => {
      await this.disconnectNetwork();
      const exited = once(init.child, 'exit');
      process.kill(init.pid, 'SIGKILL');
      await exited;
    })();
    return this.poweringOff;
  }

  /** Both hosts keep their carrier: packets are just lost. */
  disconnectNetwork(): Promise<void> {
    return this.network.ip(`link set ${this.switchPort} nomaster`);
  }

  reconnectNetwork(): Promise<void> {
    return this.network.ip(`link set ${this.switchPort} master switch`);
  }

  failDisk(): Promise<void> {
    return writeFile(join(this.dir, 'broken'), '');
  }

  repairDisk(): void {
    rmSync(join(this.dir, 'broken'), { force: true });
  }

  /** Starts a program that goes on running. */
  startInBackground(command: string): void {
    this.init?.child.stdin.write(`${command}\n`);
  }

  run(command: string): Promise<RunResult> {
    const nsenterArgs = ['-t', String(this.init?.pid ?? 0), '-n', '-m', '-u', '-i', '-p'];
    return runAsync('/', 'nsenter', ...nsenterArgs, 'sh', '-c', command);
  }

  /** What a command prints that must succeed. */
  async sh(command: string): Promise<string> {
    const { code, stdout, stderr } = await this.run(command);
    if (code === 0) return stdout;
    throw new Error(`${this.name}: ${command}: exit ${String(code)}\n${stdout}${stderr}`);
  }

  /** The kernel takes its time to remove that of the boot before. */
  private get switchPort(): string {
    return `${this.name}-${this.bootCount}`;
  }
}
