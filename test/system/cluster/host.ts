// Simulates the hosts and the network of the cluster test with Linux namespaces. Each host has its
// own processes, network, hostname, /run, /var/lib and disk (see boot.sh). The namespaces are
// anonymous, so they disappear with their processes and a killed test leaves nothing behind.
import { spawn, type ChildProcessWithoutNullStreams } from 'node:child_process';
import { once } from 'node:events';
import { chmodSync, mkdirSync, readFileSync, rmSync, writeFileSync } from 'node:fs';
import { writeFile } from 'node:fs/promises';
import { dirname, join } from 'node:path';
import { createInterface } from 'node:readline';

import { ROOT } from '../../support/root.ts';
import { CHILD_ENV, runAsync, runOrThrow, type RunResult } from '../../support/process/run.ts';
import { pollUntil } from '../../support/util/poll.ts';

/** Only catches hangs, so it is generous enough for a busy machine. */
const TIMEOUT_MS = 120_000;

let nextPort = 1;

/** Polls `condition` with the cluster test's timeout. `description` names the awaited state. */
export function waitUntil(
  description: string,
  condition: () => boolean | Promise<boolean>,
  intervalMs = 100,
): Promise<void> {
  return pollUntil(condition, { description, timeoutMs: TIMEOUT_MS, intervalMs });
}

/**
 * Starts unshare(1) and waits until the program prints the line `booted`. Returns the running
 * process and the earlier lines of its stdout, joined without separators.
 * @throws Error if the output ends before that line.
 */
async function unshare(...args: string[]): Promise<[ChildProcessWithoutNullStreams, string]> {
  const child = spawn('unshare', args, { env: CHILD_ENV });
  // Ignore errors on the process's stdin, because writes to it fail once the host is powered off.
  child.stdin.on('error', () => undefined);
  let [stdout, stderr] = ['', ''];
  child.stderr.on('data', (part: Buffer) => (stderr += part.toString()));
  for await (const line of createInterface(child.stdout)) {
    if (line === 'booted') return [child, stdout];
    stdout += line;
  }
  throw new Error(`hosts need root and a kernel with namespaces, overlayfs and FUSE: ${stderr}`);
}

/** A bridge in a network namespace of its own, which leaves the machine's network untouched. */
export class NetworkSwitch {
  /** An idle process that keeps the namespace alive until its stdin is closed. */
  private readonly holder: ChildProcessWithoutNullStreams;

  private constructor(holder: ChildProcessWithoutNullStreams) {
    this.holder = holder;
  }

  static async start(): Promise<NetworkSwitch> {
    const script = 'ip link add name switch up type bridge && echo booted && exec cat';
    const [holder] = await unshare('--net', 'sh', '-c', script);
    return new NetworkSwitch(holder);
  }

  /** Runs an ip(8) command in the switch's namespace. */
  async ip(command: string): Promise<void> {
    await runOrThrow('nsenter', ['-t', String(this.holder.pid), '-n', 'ip', ...command.split(' ')]);
  }

  /** Lets the holder process exit, which destroys the namespace and the bridge. */
  close(): void {
    this.holder.stdin.end();
  }
}

/** One simulated host. Its files in `dir` survive power cycles. */
export class ClusterHost {
  readonly name: string;
  /** A change takes effect at the next boot. */
  address: string;
  readonly dir: string;
  private readonly network: NetworkSwitch;
  /**
   * The running host's unshare process and the PID of its init process as the test sees it, or null
   * while the host is off.
   */
  private init: { readonly child: ChildProcessWithoutNullStreams; readonly pid: number } | null;
  /**
   * The name of the host's veth port on the switch. The name changes at each boot, because the
   * kernel removes the previous port asynchronously.
   */
  private switchPort = '';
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

  /**
   * The path through which the test can reach the NBD socket of the host's daemon. The path changes
   * at each boot, and does not exist while the host is off.
   */
  get socket(): string {
    return `/proc/${this.init?.pid ?? 0}/root/run/dmiod/nbd.sock`;
  }

  /** The arguments with which nsenter(1) runs a program on this host. */
  get nsenterArgs(): readonly string[] {
    return ['-t', String(this.init?.pid ?? 0), '-n', '-m', '-u', '-i', '-p'];
  }

  /**
   * Writes a file in the host's directory. The subdirectories usr/ and etc/ overlay the machine's
   * /usr and /etc, and lib/ and log/ become the host's /var/lib and /var/log.
   */
  putFile(path: string, content: string | Uint8Array, mode = 0o644): void {
    const fullPath = join(this.dir, path);
    mkdirSync(dirname(fullPath), { recursive: true });
    writeFileSync(fullPath, content);
    chmodSync(fullPath, mode);
  }

  /** Reads a file in the host's directory. This also works while the host is off. */
  getFile(path: string): Buffer {
    return readFileSync(join(this.dir, path));
  }

  /** Boots the host and connects it to the switch. No services are started. */
  async powerOn(): Promise<void> {
    await this.poweringOff;
    const namespaces = ['--net', '--mount', '--uts', '--ipc', '--pid', '--kill-child'];
    const boot = join(ROOT, 'test/system/cluster/boot.sh');
    const [child, pid] = await unshare(...namespaces, 'sh', boot, this.dir, this.name);
    this.init = { child, pid: Number(pid) };
    this.switchPort = `port-${nextPort++}`;
    await this.network.ip(`link add ${this.switchPort} type veth peer name eth0 netns ${pid}`);
    await this.network.ip(`link set ${this.switchPort} master switch up`);
    await this.sh(`ip addr add ${this.address}/24 dev eth0 && ip link set eth0 up`);
  }

  /**
   * Simulates a power loss by killing all processes of the host. The network is cut first, so that
   * the other host sees no TCP FIN or RST. If the host is already off, only waits for the earlier
   * power-off to complete.
   */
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

  /** Detaches the host from the bridge. Packets are lost, but both hosts keep their carrier. */
  disconnectNetwork(): Promise<void> {
    return this.network.ip(`link set ${this.switchPort} nomaster`);
  }

  reconnectNetwork(): Promise<void> {
    return this.network.ip(`link set ${this.switchPort} master switch`);
  }

  /** Makes all I/O on the host's disk fail with EIO until `repairDisk` is called. */
  failDisk(): Promise<void> {
    return writeFile(join(this.dir, 'broken'), '');
  }

  repairDisk(): void {
    rmSync(join(this.dir, 'broken'), { force: true });
  }

  /**
   * Has the host's init process start a shell command in the background. Does nothing if the host
   * is off.
   */
  startInBackground(command: string): void {
    this.init?.child.stdin.write(`${command}\n`);
  }

  /**
   * Runs a shell command on the host to completion, and returns its exit code and output even if
   * the command fails.
   */
  run(command: string): Promise<RunResult> {
    return runAsync('/', 'nsenter', ...this.nsenterArgs, 'sh', '-c', command);
  }

  /** Runs a shell command on the host and returns its stdout. Throws if the command fails. */
  async sh(command: string): Promise<string> {
    const { code, stdout, stderr } = await this.run(command);
    if (code === 0) return stdout;
    throw new Error(`${this.name}: ${command}: exit ${String(code)}\n${stdout}${stderr}`);
  }
}
