// A long-running qemu-io process, which has the NBD client of a virtual machine without the cost of a guest.
import { spawn, type ChildProcessWithoutNullStreams } from 'node:child_process';
import { once } from 'node:events';

import { pollUntil } from '../util/poll.ts';
import { CHILD_ENV } from './run.ts';

const PROMPT = 'qemu-io> ';

/** Holds an export open for writing, and reconnects at its next request after a lost connection. */
export class QemuIo {
  private readonly child: ChildProcessWithoutNullStreams;
  private readonly exited: Promise<unknown>;
  private hasExited = false;
  private output = '';

  private constructor(server: string, name: string, flags: readonly string[]) {
    const options = `driver=nbd,${server},export=${name},reconnect-delay=300`;
    // One pipe for both streams keeps an error message ahead of the next prompt.
    const args = ['-c', 'exec qemu-io "$@" --image-opts "$0" 2>&1', options, ...flags];
    this.child = spawn('sh', args, { env: CHILD_ENV });
    this.child.stdout.on('data', (data: Buffer) => (this.output += data.toString()));
    this.exited = once(this.child, 'close').then(() => (this.hasExited = true));
  }

  /**
   * Opens the export on a Unix socket or a loopback port.
   * @throws Error with QEMU's message if the export cannot be opened for writing
   */
  static async open(
    socket: string | number,
    name: string,
    ...flags: readonly string[]
  ): Promise<QemuIo> {
    const server =
      typeof socket === 'string'
        ? `server.type=unix,server.path=${socket}`
        : `server.type=inet,server.host=127.0.0.1,server.port=${socket}`;
    const client = new QemuIo(server, name, flags);
    await client.readAnswer();
    return client;
  }

  get pid(): number {
    return this.child.pid ?? 0;
  }

  /** Runs a command such as `write -P 1 0 4k`, and returns its output. */
  run(command: string): Promise<string> {
    this.child.stdin.write(`${command}\n`);
    return this.readAnswer();
  }

  /** Ends the process in an orderly way, as the shutdown of a guest does. */
  async close(): Promise<void> {
    this.child.stdin.end();
    await this.exited;
  }

  async kill(): Promise<void> {
    this.child.kill('SIGKILL');
    await this.exited;
  }

  private async readAnswer(): Promise<string> {
    await pollUntil(() => this.hasExited || this.output.endsWith(PROMPT));
    if (this.hasExited) throw new Error(this.output);
    const answer = this.output.slice(0, -PROMPT.length);
    this.output = '';
    return answer;
  }
}
