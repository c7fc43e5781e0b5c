// Runs a real Kubernetes API server and its etcd on loopback, for tests that need no kubelet. No
// controller runs: a test creates its own Node objects and service accounts, and nothing collects
// garbage or removes the finalizers of claims.
import { spawn } from 'node:child_process';
import { randomBytes } from 'node:crypto';
import { cpSync, mkdirSync, readFileSync, renameSync, rmSync, writeFileSync } from 'node:fs';
import { get } from 'node:https';
import { join } from 'node:path';
import { setTimeout as sleep } from 'node:timers/promises';

import { findFreePort } from '../process/nbd-servers.ts';
import { runOrThrow } from '../process/run.ts';
import { pauseProcess, TestProcess } from '../process/test-process.ts';
import { ensureTool } from './tools.ts';

/** This only catches hangs, so it is generous enough for a busy machine. */
const START_TIMEOUT_MS = 200_000;
/** Trades memory for CPU time, because these Go programs spend much of their start collecting garbage. */
const FEWER_COLLECTIONS = 'GOGC=400';

/** An API server with RBAC. Its only user is an administrator, apart from service accounts. */
export class ApiServer {
  /** The server's self-signed certificate for 127.0.0.1, and its key. A proxy can use them too. */
  readonly certFile: string;
  readonly keyFile: string;
  /** The path of the administrator's kubeconfig file. */
  readonly kubeconfig: string;
  /** The administrator's bearer token. */
  readonly token = randomBytes(16).toString('hex');
  readonly url: string;
  readonly port: number;
  private readonly dir: string;
  private etcd: TestProcess | undefined;
  private server: TestProcess | undefined;

  private constructor(dir: string, port: number) {
    this.dir = dir;
    this.port = port;
    this.url = `https://127.0.0.1:${port}`;
    this.certFile = join(dir, 'api.crt');
    this.keyFile = join(dir, 'api.key');
    this.kubeconfig = join(dir, 'admin.conf');
  }

  /** Starts a server whose files are in `dir`, and waits until it is ready. Call `stop` afterward. */
  static async start(dir: string): Promise<ApiServer> {
    mkdirSync(dir, { recursive: true });
    const api = new ApiServer(dir, await findFreePort());
    try {
      await api.writeCredentials();
      await api.startProcesses();
    } catch (error) {
      await api.stop();
      throw error;
    }
    return api;
  }

  /** Writes a kubeconfig file, for example with a proxy's URL or a service account's token. */
  writeKubeconfig(path: string, { url = this.url, token = this.token } = {}): void {
    const cluster = { server: url, 'certificate-authority': this.certFile };
    const config = {
      apiVersion: 'v1',
      kind: 'Config',
      'current-context': 'test',
      clusters: [{ name: 'test', cluster }],
      users: [{ name: 'test', user: { token } }],
      contexts: [{ name: 'test', context: { cluster: 'test', user: 'test' } }],
    };
    writeFileSync(path, JSON.stringify(config), { mode: 0o600 });
  }

  /** Runs kubectl as the administrator and returns its stdout. Throws if kubectl fails. */
  kubectl(...args: readonly string[]): Promise<string> {
    const flags = ['--kubeconfig', this.kubeconfig, '--cache-dir', join(this.dir, 'cache')];
    return runOrThrow('env', [FEWER_COLLECTIONS, ensureTool('kubectl'), ...flags, ...args]);
  }

  /** Runs Helm as the administrator and returns its stdout. Throws if Helm fails. */
  helm(...args: readonly string[]): Promise<string> {
    const settings = [`HOME=${this.dir}`, `KUBECONFIG=${this.kubeconfig}`, FEWER_COLLECTIONS];
    return runOrThrow('env', [...settings, ensureTool('helm'), ...args]);
  }

  /** Creates or updates the objects with `kubectl apply`. */
  async apply(...items: readonly object[]): Promise<void> {
    const path = join(this.dir, `apply-${randomBytes(4).toString('hex')}.json`);
    writeFileSync(path, JSON.stringify({ apiVersion: 'v1', kind: 'List', items }));
    await this.kubectl('apply', '-f', path);
  }

  /** Starts one of Kubernetes' own controllers, which the caller has to stop. */
  startController(name: string): TestProcess {
    const flags = [`--kubeconfig=${this.kubeconfig}`, '--leader-elect=false', '--secure-port=0'];
    const program = ensureTool('kube-controller-manager');
    return this.startProcess(program, [...flags, `--controllers=${name}`]);
  }

  /** Stops the server's process, so that requests hang until `resume`. */
  pause(): void {
    if (this.server !== undefined) pauseProcess(this.server.pid);
  }

  resume(): void {
    this.server?.signal('SIGCONT');
  }

  /** Copies etcd's data directory at one instant. */
  backUp(): void {
    if (this.etcd !== undefined) pauseProcess(this.etcd.pid);
    cpSync(join(this.dir, 'etcd'), join(this.dir, 'etcd.backup'), { recursive: true });
    this.etcd?.signal('SIGCONT');
  }

  /** Restarts etcd and the server from the copy that `backUp` has made, and uses up that copy. */
  async restore(): Promise<void> {
    await this.stop();
    for (const name of ['etcd', 'etcd:1', 'etcd:2'])
      rmSync(join(this.dir, name), { recursive: true, force: true });
    renameSync(join(this.dir, 'etcd.backup'), join(this.dir, 'etcd'));
    await this.startProcesses();
  }

  async stop(): Promise<void> {
    await Promise.all([this.server?.stop('SIGKILL'), this.etcd?.stop('SIGKILL')]);
  }

  private async writeCredentials(): Promise<void> {
    await runOrThrow('openssl', [
      ...'req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=api'.split(' '),
      ...['-addext', 'subjectAltName=IP:127.0.0.1', '-keyout', this.keyFile, '-out', this.certFile],
    ]);
    writeFileSync(join(this.dir, 'tokens.csv'), `${this.token},admin,admin,system:masters\n`);
    this.writeKubeconfig(this.kubeconfig);
  }

  private async startProcesses(): Promise<void> {
    // etcd wants HOST:PORT even for a Unix socket, and uses that text as the name of the file.
    this.etcd = this.startProcess(ensureTool('etcd'), [
      ...['--data-dir=etcd', '--unsafe-no-fsync', '--logger=zap', '--log-level=warn'],
      ...['--listen-client-urls=unix://etcd:1', '--advertise-client-urls=unix://etcd:1'],
      '--listen-peer-urls=unix://etcd:2',
    ]);
    this.server = this.startProcess(ensureTool('kube-apiserver'), [
      '--etcd-servers=unix://etcd:1',
      ...['--bind-address=127.0.0.1', `--secure-port=${this.port}`],
      // Without these flags, the server needs a default route to find an address of its own.
      ...['--advertise-address=127.0.0.1', '--endpoint-reconciler-type=none'],
      ...['--tls-cert-file=api.crt', '--tls-private-key-file=api.key'],
      ...['--token-auth-file=tokens.csv', '--authorization-mode=RBAC', '--allow-privileged'],
      ...['--service-account-key-file=api.crt', '--service-account-signing-key-file=api.key'],
      ...[`--service-account-issuer=${this.url}`, '--service-cluster-ip-range=10.77.0.0/24'],
      // This plugin refuses pods until a controller has created the default service account.
      '--disable-admission-plugins=ServiceAccount',
    ]);
    // Each request costs a TLS handshake and runs all health checks, so a pause follows a failed one.
    const isReady = async (): Promise<boolean> => (await this.isReady()) || sleep(250, false);
    await this.server.waitUntil(isReady, START_TIMEOUT_MS);
  }

  /** Starts a program that the kernel kills if the test process dies. */
  private startProcess(program: string, args: readonly string[]): TestProcess {
    const child = spawn(
      'setpriv',
      ['--pdeathsig', 'KILL', 'env', FEWER_COLLECTIONS, program, ...args],
      {
        cwd: this.dir,
        stdio: ['ignore', 'pipe', 'pipe'],
      },
    );
    return new TestProcess(this.dir, [], [], child);
  }

  private isReady(): Promise<boolean> {
    const headers = { authorization: `Bearer ${this.token}` };
    const options = { ca: readFileSync(this.certFile), headers, agent: false };
    return new Promise((resolve) => {
      get(`${this.url}/readyz`, options, (reply) => resolve(reply.resume().statusCode === 200)).on(
        'error',
        () => resolve(false),
      );
    });
  }
}
