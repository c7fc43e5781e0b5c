// A real etcd with TLS and client certificates, set up as in docs/setup/two-hosts.md.
// This module does not depend on Jest, so that the pair model can use it too.
import assert from 'node:assert/strict';
import { spawn, type ChildProcess } from 'node:child_process';
import { once } from 'node:events';
import {
  closeSync,
  cpSync,
  mkdirSync,
  openSync,
  readFileSync,
  rmSync,
  writeFileSync,
} from 'node:fs';
import { join } from 'node:path';

import type { WitnessConfig } from '../../../daemon/nbd/remote/peers.ts';
import { checkWitness } from '../../../daemon/witness/check.ts';
import { pollUntil } from '../util/poll.ts';
import { getPeerAddress } from './peers.ts';
import { runAsync } from './run.ts';

/** All members of this process share one loopback address, at which these ports are free. */
let nextPort = 12_000;
/** Saves CPU time, because a witness mostly renders its /metrics page, which produces much garbage. */
const GO_SETTINGS = ['GOGC=400', 'GOMAXPROCS=1'];

async function runOk(dir: string, command: string, ...args: string[]): Promise<void> {
  const { code, stderr } = await runAsync(dir, command, ...args);
  assert.equal(code, 0, stderr);
}

/** Creates the self-signed certificate NAME.crt and its key NAME.key. */
export async function createCertificate(dir: string, name: string, ip: string): Promise<void> {
  const key = `-newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout ${name}.key`;
  const names = `-subj /O=${name} -addext subjectAltName=IP:${ip}`;
  await runOk(dir, 'openssl', ...`req -x509 ${key} ${names} -out ${name}.crt`.split(' '));
}

/** The members of one etcd cluster. Certificates, data directories and logs are in `dir`. */
export class Etcd {
  readonly dir: string;
  readonly members: readonly EtcdMember[];
  readonly config: WitnessConfig;

  /** Does not start etcd. Without `requiresCertificate`, any client is admitted. */
  constructor(dir: string, { memberCount = 1, requiresCertificate = true } = {}) {
    this.dir = dir;
    this.members = Array.from({ length: memberCount }, () => new EtcdMember(this));
    this.config = {
      urls: this.members.map(({ url }) => url),
      caFile: join(dir, 'witness.crt'),
      ...(requiresCertificate && {
        certFile: join(dir, 'hosts.crt'),
        keyFile: join(dir, 'hosts.key'),
      }),
    };
  }

  /** The lines for `[peers]`. */
  formatConfig({ urls, caFile, certFile, keyFile } = this.config): string {
    const files = Object.entries({ ca: caFile, cert: certFile, key: keyFile })
      .filter(([, file]) => file !== undefined)
      .map(([kind, file]) => `witness-${kind}-file = "${file}"\n`);
    return `witness = ${JSON.stringify(urls)}\n${files.join('')}`;
  }

  /** Creates the certificates, and starts all members. */
  async create(): Promise<this> {
    const { dir } = this;
    mkdirSync(dir, { recursive: true });
    const names = ['witness', 'hosts'];
    await Promise.all(names.map((name) => createCertificate(dir, name, getPeerAddress('d'))));
    const pems = names.map((name) => readFileSync(join(dir, `${name}.crt`), 'utf8'));
    writeFileSync(join(dir, 'trusted.crt'), pems.join(''));
    await this.start();
    return this;
  }

  /** Starts the members that are not running, and waits until all accept writes. */
  async start(): Promise<void> {
    for (const member of this.members) member.spawn();
    let checks: Awaited<ReturnType<typeof checkWitness>> = [];
    const isReady = async (): Promise<boolean> => {
      checks = await checkWitness(this.config);
      return checks.every(({ result }) => result === 'ok');
    };
    await pollUntil(isReady, { intervalMs: 100, description: () => JSON.stringify(checks) });
  }

  async kill(): Promise<void> {
    await Promise.all(this.members.map((member) => member.kill()));
  }

  signal(signal: 'SIGSTOP' | 'SIGCONT'): void {
    for (const member of this.members) member.signal(signal);
  }

  /** Restarts etcd without any data. */
  async wipe(): Promise<void> {
    await this.replaceData(() => undefined);
  }

  /** Runs `etcdctl snapshot save`. The result restarts etcd from that snapshot. */
  async saveSnapshot(): Promise<() => Promise<void>> {
    const file = `snapshot-${nextPort++}`;
    await this.ctl('snapshot', 'save', file);
    return () =>
      this.replaceData((member) => this.ctl('snapshot', 'restore', file, ...member.identityArgs));
  }

  /** Copies the data directories as a disk snapshot would. The result restarts etcd from that copy. */
  copyData(): () => Promise<void> {
    const suffix = `.copy-${nextPort++}`;
    this.signal('SIGSTOP');
    // The preallocated next segment of the log has 64 MB, and etcd creates it again.
    const options = { recursive: true, filter: (path: string) => !path.endsWith('.tmp') };
    for (const { dataDir } of this.members) cpSync(dataDir, dataDir + suffix, options);
    this.signal('SIGCONT');
    return () => this.replaceData(({ dataDir }) => cpSync(dataDir + suffix, dataDir, options));
  }

  /** Runs an `etcdctl` command that must succeed, against the first member. */
  async ctl(...args: string[]): Promise<void> {
    await runOk(this.dir, 'etcdctl', ...this.formatCtlArgs(this.config.urls.slice(0, 1)), ...args);
  }

  async findLeader(): Promise<EtcdMember> {
    const args = [...this.formatCtlArgs(this.config.urls), 'endpoint', 'status'];
    let leader: EtcdMember | undefined;
    await pollUntil(async () => {
      const rows = (await runAsync(this.dir, 'etcdctl', ...args)).stdout.split('\n');
      // The columns are the URL, the ID, the version, the size, and whether the member is the leader.
      const [url] = rows.map((row) => row.split(', ')).find((row) => row[4] === 'true') ?? [];
      leader = this.members.find((member) => member.url === url);
      return leader !== undefined;
    });
    return leader as EtcdMember;
  }

  private formatCtlArgs(urls: readonly string[]): string[] {
    const tls = ['--cacert=witness.crt', '--cert=hosts.crt', '--key=hosts.key'];
    return [...tls, '--dial-timeout=60s', '--command-timeout=60s', `--endpoints=${urls.join()}`];
  }

  private async replaceData(fill: (member: EtcdMember) => Promise<void> | void): Promise<void> {
    await this.kill();
    for (const member of this.members) {
      rmSync(member.dataDir, { recursive: true, force: true });
      await fill(member);
    }
    await this.start();
  }
}

class EtcdMember {
  readonly name = `m${nextPort}`;
  readonly url = `https://${getPeerAddress('d')}:${nextPort++}`;
  readonly peerUrl = `http://${getPeerAddress('d')}:${nextPort++}`;
  private readonly cluster: Etcd;
  private child: ChildProcess | undefined;

  constructor(cluster: Etcd) {
    this.cluster = cluster;
  }

  get dataDir(): string {
    return join(this.cluster.dir, this.name);
  }

  /** The options that both `etcd` and `etcdctl snapshot restore` need. */
  get identityArgs(): string[] {
    const all = this.cluster.members.map(({ name, peerUrl }) => `${name}=${peerUrl}`);
    return [
      `--name=${this.name}`,
      `--data-dir=${this.dataDir}`,
      `--initial-advertise-peer-urls=${this.peerUrl}`,
      `--initial-cluster=${all.join()}`,
    ];
  }

  spawn(): void {
    if (this.child !== undefined) return;
    const { dir, config } = this.cluster;
    const args = [
      ...this.identityArgs,
      `--listen-peer-urls=${this.peerUrl}`,
      `--listen-client-urls=${this.url}`,
      `--advertise-client-urls=${this.url}`,
      '--cert-file=witness.crt',
      '--key-file=witness.key',
      ...(config.certFile === undefined
        ? []
        : ['--client-cert-auth', '--trusted-ca-file=trusted.crt']),
    ];
    const log = openSync(`${this.dataDir}.log`, 'a');
    // With --pdeathsig, etcd does not outlive a test process that is killed.
    const command = ['--pdeathsig', 'KILL', 'env', ...GO_SETTINGS, 'etcd', ...args];
    this.child = spawn('setpriv', command, { cwd: dir, stdio: ['ignore', log, log] });
    closeSync(log);
  }

  signal(signal: NodeJS.Signals): void {
    this.child?.kill(signal);
  }

  async kill(): Promise<void> {
    const { child } = this;
    this.child = undefined;
    if (child?.kill('SIGKILL') === true) await once(child, 'exit');
  }
}
