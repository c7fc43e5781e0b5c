// Starts NBD servers (nbdkit, qemu-nbd, nbd-server and dmiod) that tests use as remote legs.
import { execFileSync, spawn, type ChildProcess } from 'node:child_process';
import { existsSync, readFileSync, rmSync, truncateSync, writeFileSync } from 'node:fs';
import { connect, createServer } from 'node:net';
import { join } from 'node:path';

import { TestCa } from '../nbd/certificates.ts';
import { pollUntil } from '../util/poll.ts';
import { CHILD_ENV, runOrThrow } from './run.ts';
import { DMIO, pauseProcess } from './test-process.ts';

const START_TIMEOUT_MS = 60_000;

/**
 * A server program that a test can start and kill repeatedly. `socket` is the path of the Unix
 * socket, or the loopback TCP port, on which the program will listen.
 */
export class ServerProcess {
  private child: ChildProcess | undefined;
  private readonly dir: string;
  private readonly socket: string | number;
  private readonly command: string;
  private readonly args: readonly string[];

  constructor(dir: string, socket: string | number, command: string, ...args: readonly string[]) {
    this.dir = dir;
    this.socket = socket;
    this.command = command;
    this.args = args;
  }

  /**
   * Removes any old socket file, starts the program with its output discarded, and waits until it
   * accepts connections.
   * @throws Error if the program exits first or the wait times out.
   */
  async start(): Promise<this> {
    if (typeof this.socket === 'string') rmSync(this.socket, { force: true });
    const options = { cwd: this.dir, env: CHILD_ENV, stdio: 'ignore' } as const;
    this.child = spawn(this.command, this.args, options);
    const { child } = this;
    // Probe by connecting, because qemu-nbd creates its socket file before it listens.
    const description = `${this.command} ${this.args.join(' ')} accepts connections`;
    const isServing = async (): Promise<boolean> => {
      if (await isListening(this.socket)) return true;
      if (child.exitCode !== null)
        throw new Error(`${this.command} exited before serving: ${this.args.join(' ')}`);
      return false;
    };
    await pollUntil(isServing, { description, timeoutMs: START_TIMEOUT_MS, intervalMs: 10 });
    return this;
  }

  /** The PID of the most recently started process. */
  get pid(): string {
    return String(this.child?.pid);
  }

  /** Restricts all current and future threads of the server to one CPU. */
  async pinToCpu(cpu: number): Promise<void> {
    await runOrThrow('taskset', ['--all-tasks', '--cpu-list', '--pid', String(cpu), this.pid]);
  }

  /** Sends a signal. For SIGSTOP, returns only when all threads have stopped. */
  signal(signal: NodeJS.Signals): void {
    if (signal === 'SIGSTOP') pauseProcess(Number(this.pid));
    else this.child?.kill(signal);
  }

  /** Kills the server with SIGKILL, if it is running or paused, and waits for its exit. */
  async kill(): Promise<void> {
    const { child } = this;
    if (child === undefined || child.exitCode !== null || child.signalCode !== null) return;
    const exited = new Promise((done) => child.once('exit', done));
    child.kill('SIGKILL');
    child.kill('SIGCONT');
    await exited;
  }
}

/**
 * Returns an nbdkit server for the socket `NAME.sock` in `dir`. The caller must start the server.
 */
export function createNbdkit(dir: string, name: string, ...args: readonly string[]): ServerProcess {
  const socket = join(dir, `${name}.sock`);
  return new ServerProcess(dir, socket, 'nbdkit', '-f', '-U', socket, ...args);
}

/** A running server that exports one file. */
export interface FileServer {
  readonly uri: string;
  stop(): Promise<void>;
}

type FileServerFactory = (dir: string, file: string) => Promise<FileServer>;

/**
 * Returns a function that exports a file with nbdkit's file plugin. `options` come before the
 * plugin's name on the command line, and `parameters` come after the file.
 */
function nbdkitFactory(
  options: readonly string[] = [],
  parameters: readonly string[] = [],
): FileServerFactory {
  return (dir, file) =>
    serveOnSocket(dir, 'nbdkit', '', (socket) => {
      return ['nbdkit', '-f', '-U', socket, ...options, 'file', file, ...parameters];
    });
}

const qemuNbdArgv = (
  socket: string,
  file: string,
  ...extraArgs: readonly string[]
): readonly string[] => [
  ...['qemu-nbd', '--persistent', '--shared=0', '--format=raw', '--discard=unmap'],
  ...[...extraArgs, `--socket=${socket}`, file],
];

/**
 * Functions that export a file, one for each server and configuration that dmiod is tested against.
 * Each starts its server and keeps sockets and keys in `dir`. The caller must stop the server.
 */
export const FILE_SERVERS: Readonly<Record<string, FileServerFactory>> = {
  nbdkit: nbdkitFactory(),
  'nbdkit without structured replies and zeroes': nbdkitFactory(['--no-sr', '--filter=nozero']),
  'nbdkit in blocks of 4096': nbdkitFactory(
    ['--filter=blocksize-policy'],
    [
      ...['blocksize-minimum=4096', 'blocksize-preferred=4096', 'blocksize-maximum=1M'],
      'blocksize-error-policy=error',
    ],
  ),
  'qemu-nbd': (dir, file) => serveOnSocket(dir, 'qemu', '', (socket) => qemuNbdArgv(socket, file)),
  'nbdkit behind TLS': (dir, file) => {
    const authority = new TestCa(join(dir, 'pki'));
    const certificates = authority.issue('server', 'server', '/CN=localhost');
    const clientCerts = authority.issue('client', 'client', '/CN=dmiod');
    const tls = ['--tls=require', `--tls-certificates=${certificates}`, '--tls-verify-peer'];
    const argv = (socket: string) => ['nbdkit', '-f', '-U', socket, ...tls, 'file', file];
    return serveOnSocket(dir, 'nbdkit-tls', '', argv, `&tls-certificates=${clientCerts}`);
  },
  'qemu-nbd behind a pre-shared key': (dir, file) => {
    const keys = join(dir, 'keys.psk');
    writeFileSync(keys, `carol:${'0123456789abcdef'.repeat(4)}\n`, { mode: 0o600 });
    const tls = [`--object=tls-creds-psk,id=tls,endpoint=server,dir=${dir}`, '--tls-creds=tls'];
    const argv = (socket: string) => qemuNbdArgv(socket, file, ...tls);
    return serveOnSocket(dir, 'qemu-tls', '', argv, `&tls-psk-file=${keys}`, 'carol@');
  },
  'nbd-server': (dir, file) => startNbdServer(dir, file, ['flush', 'fua', 'trim']),
  'nbd-server with no more than FLUSH': (dir, file) => startNbdServer(dir, file, ['flush']),
  dmiod: (dir, file) =>
    serveOnSocket(dir, 'dmiod', 'data', (socket) => [
      process.execPath,
      DMIO,
      'serve',
      '--linear',
      file,
      '--socket',
      socket,
    ]),
};

/**
 * Starts a server on the Unix socket `NAME.sock` in `dir`. `argv` builds the command line from the
 * socket's path. A nonempty `query` holds the URI's TLS parameters, starting with `&`, and selects
 * the scheme `nbds`. `user` is the URI's user name, including the `@`.
 */
async function serveOnSocket(
  dir: string,
  name: string,
  exportName: string,
  argv: (socket: string) => readonly string[],
  query = '',
  user = '',
): Promise<FileServer> {
  const socket = join(dir, `${name}.sock`);
  const [command = '', ...args] = argv(socket);
  const server = await new ServerProcess(dir, socket, command, ...args).start();
  const scheme = query === '' ? 'nbd' : 'nbds';
  const uri = `${scheme}+unix://${user}/${exportName}?socket=${socket}${query}`;
  return { uri, stop: () => server.kill() };
}

/**
 * Starts nbd-server on a free loopback port, with `file` as the export `data`. `features` are the
 * boolean options to enable in its configuration, such as `flush`. The server daemonizes and is
 * tracked by its PID file, because its foreground mode (-d) exits after one connection.
 */
async function startNbdServer(
  dir: string,
  file: string,
  features: readonly string[],
): Promise<FileServer> {
  const port = await findFreePort();
  const [config, pid] = [join(dir, `nbd-${port}.conf`), join(dir, `nbd-${port}.pid`)];
  const generic = ['[generic]', 'listenaddr = 127.0.0.1', `port = ${port}`];
  const device = [
    '[data]',
    `exportname = ${file}`,
    ...features.map((feature) => `${feature} = true`),
  ];
  writeFileSync(config, [...generic, ...device, ''].join('\n'));
  // With pipes, this call would never return, because nbd-server 3.27 keeps its output open in the background.
  execFileSync('nbd-server', ['-C', config, '-p', pid], {
    cwd: dir,
    env: CHILD_ENV,
    stdio: 'ignore',
  });
  await pollUntil(() => existsSync(pid) && readFileSync(pid, 'utf8').trim() !== '', {
    description: 'nbd-server writes its PID file',
    timeoutMs: START_TIMEOUT_MS,
  });
  // Wait for a greeting, because nbd-server writes its PID file, then listens, and then generates
  // Diffie-Hellman parameters before it accepts a connection. That takes seconds on a busy machine.
  await pollUntil(() => sendsGreeting(port), {
    description: 'nbd-server sends its greeting',
    timeoutMs: START_TIMEOUT_MS,
  });
  const id = Number(readFileSync(pid, 'utf8'));
  return {
    uri: `nbd://127.0.0.1:${port}/data`,
    stop: async () => {
      process.kill(id, 'SIGTERM');
      await pollUntil(() => !existsSync(`/proc/${id}`), {
        description: 'nbd-server exits',
        timeoutMs: START_TIMEOUT_MS,
      });
    },
  };
}

/**
 * Creates a sparse file of zeros. An existing file loses its content but keeps its inode, so open
 * descriptors see the zeros.
 */
export function createSparseFile(file: string, sizeBytes: number): void {
  writeFileSync(file, '', { flag: 'a' });
  truncateSync(file, 0);
  truncateSync(file, sizeBytes);
}

/**
 * Returns whether a connection to the Unix socket path or loopback TCP port succeeds. The
 * connection is closed at once.
 */
function isListening(endpoint: string | number): Promise<boolean> {
  return new Promise((done) => {
    const options =
      typeof endpoint === 'string' ? { path: endpoint } : { port: endpoint, host: '127.0.0.1' };
    const socket = connect(options, () => {
      socket.destroy();
      done(true);
    });
    socket.on('error', () => done(false));
  });
}

/**
 * Returns whether the server on a loopback TCP port sends data to a new connection. Returns false if
 * the connection fails, or stays silent for START_TIMEOUT_MS.
 */
function sendsGreeting(port: number): Promise<boolean> {
  return new Promise((done) => {
    const socket = connect({ port, host: '127.0.0.1', timeout: START_TIMEOUT_MS });
    socket.on('data', () => {
      done(true);
      socket.destroy();
    });
    socket.on('timeout', () => socket.destroy());
    socket.on('error', () => undefined);
    socket.on('close', () => done(false));
  });
}

/** Returns a loopback TCP port that was unused at the time of the call. */
export function findFreePort(): Promise<number> {
  return new Promise((done) => {
    const server = createServer().listen(0, '127.0.0.1', () => {
      const address = server.address();
      const port = typeof address === 'object' && address !== null ? address.port : 0;
      server.close(() => done(port));
    });
  });
}
