// The workload of the scenarios: a StatefulSet whose pod appends numbers to its volumes, and reports
// each number in a journal once it is durable (see journal.ts).
import { existsSync, readFileSync } from 'node:fs';
import { join } from 'node:path';

import type { Volume } from '../../../kubernetes/api/resources.ts';
import type { Cluster } from './cluster.ts';
import { findLostWrites, type JournalEntry, parseJournal } from './journal.ts';

/** Defines `report STREAM EVENT NUMBER`, which appends a line to the journal of a stream. */
export const REPORT_FUNCTION = `
  run=$(cat /proc/sys/kernel/random/uuid)
  report() { read -r uptime _ < /proc/uptime; echo "$run $NODE $uptime $2 $3" >> /acks/$NAME.$1; }`;

const FILE_FUNCTIONS = `
  read_numbers() { touch /v$1/numbers && cat /v$1/numbers; }
  append() { echo $2 >> /v$1/numbers && sync /v$1/numbers; }`;

/** A raw volume has one number in each sector. */
const BLOCK_FUNCTIONS = `
  read_numbers() { head -c 4194304 /v$1 | tr -d '\\0 '; }
  append() { printf '%511d\\n' $2 | dd of=/v$1 bs=512 seek=$2 conv=fsync,notrunc status=none; }`;

const WRITE_LOOP = `
  write_numbers() {
    read_numbers $1 > /numbers$1
    n=$(wc -l < /numbers$1)
    if seq $n | cmp -s - /numbers$1; then report $1 found $n; else report $1 damaged $n; fi
    while n=$((n + 1)); append $1 $n; do report $1 acked $n; sleep $PAUSE; done
    report $1 failed $n
  }
  trap exit TERM
  for stream in $STREAMS; do write_numbers $stream & done
  sleep infinity & wait $!`;

export interface WriterOptions {
  readonly volumeCount?: number;
  /** The number of journals. The default is one for each volume. */
  readonly streamCount?: number;
  readonly storageClass?: string;
  readonly size?: string;
  readonly isBlock?: boolean;
  readonly pauseSeconds?: number;
  /** The name of another writer, whose claims and journals this writer uses. */
  readonly sharesWith?: string;
  /** Replaces parts of the pod, for another workload that writes the same journals. */
  readonly container?: object;
  readonly pod?: object;
  readonly hostPaths?: readonly string[];
}

/** A StatefulSet with one pod, whose volumes are at /v0, /v1 and so on. */
export class Writer {
  readonly podName: string;
  readonly claimNames: readonly string[];
  private readonly cluster: Cluster;
  private readonly name: string;
  private readonly dataName: string;
  private readonly options: WriterOptions;
  private readonly streams: readonly number[];

  constructor(cluster: Cluster, name: string, options: WriterOptions = {}) {
    const { volumeCount = 1, streamCount = volumeCount, sharesWith = name } = options;
    this.cluster = cluster;
    this.name = name;
    this.dataName = sharesWith;
    this.options = options;
    this.podName = `${name}-0`;
    this.claimNames = Array.from({ length: volumeCount }, (_, index) => `${sharesWith}-${index}`);
    this.streams = Array.from({ length: streamCount }, (_, index) => index);
  }

  /** Creates the StatefulSet and any missing claims, without waiting for the pod. */
  async create(): Promise<void> {
    const { storageClass = 'dmiod', size = '128Mi', isBlock = false } = this.options;
    const spec = {
      storageClassName: storageClass,
      accessModes: ['ReadWriteOnce'],
      volumeMode: isBlock ? 'Block' : 'Filesystem',
      resources: { requests: { storage: size } },
    };
    const existing = (await this.cluster.listClaims()).map(({ metadata }) => metadata?.name);
    const claims = this.claimNames
      .filter((name) => !existing.includes(name))
      .map((name) => ({
        apiVersion: 'v1',
        kind: 'PersistentVolumeClaim',
        metadata: { name },
        spec,
      }));
    const labels = { app: this.name };
    await this.cluster.apply(...claims, {
      apiVersion: 'apps/v1',
      kind: 'StatefulSet',
      metadata: { name: this.name },
      spec: {
        selector: { matchLabels: labels },
        template: { metadata: { labels }, spec: this.buildPodSpec() },
      },
    });
  }

  /** Creates the writer, and waits until it writes. */
  start(): Promise<void> {
    return this.restartBy(() => this.create());
  }

  /** Deletes the StatefulSet and waits until its pod is gone. The claims remain. */
  async stop(): Promise<void> {
    await this.cluster.kubectl('delete', 'statefulset', this.name, '--cascade=foreground');
  }

  /** Moves the pod to `node` in an orderly way. */
  async moveTo(node: string): Promise<void> {
    await this.cluster.scheduleOn(node);
    await this.restartBy(() => this.cluster.kubectl('delete', 'pod', this.podName));
  }

  /** Runs `action`, and waits until a new pod has acknowledged a write in every stream. */
  async restartBy(action: () => Promise<unknown>): Promise<void> {
    const oldRuns = new Set(
      this.readJournals().flatMap((entries) => entries.map(({ run }) => run)),
    );
    await action();
    await this.cluster.waitUntil(`a new pod of ${this.name} writes`, () =>
      this.readJournals().every((entries) =>
        entries.some(({ run, event }) => event === 'acked' && !oldRuns.has(run)),
      ),
    );
  }

  /** Waits until every stream has `count` further acknowledged writes. */
  async waitForWrites(count = 3): Promise<void> {
    const before = this.countEvents('acked');
    await this.cluster.waitUntil(`${this.name} writes`, () =>
      this.countEvents('acked').every((now, stream) => now >= (before[stream] ?? 0) + count),
    );
  }

  /** Returns how often each stream has reported the event. */
  countEvents(name: 'found' | 'acked' | 'failed'): number[] {
    return this.readJournals().map((entries) => entries.filter((e) => e.event === name).length);
  }

  /** The node of the pod that started last. */
  get node(): string {
    return this.readJournals()[0]?.findLast(({ event }) => event === 'found')?.node ?? '';
  }

  findLostWrites(): string[] {
    return this.readJournals().flatMap(findLostWrites);
  }

  readJournals(): JournalEntry[][] {
    return this.streams.map((stream) => {
      const path = join(this.cluster.dir, 'acks', `${this.dataName}.${stream}`);
      return existsSync(path) ? parseJournal(readFileSync(path, 'utf8')) : [];
    });
  }

  /** Returns the DmiodVolume of the first claim. */
  async readVolume(): Promise<Volume> {
    const claims = await this.cluster.listClaims();
    const name = claims.find((c) => c.metadata?.name === this.claimNames[0])?.spec?.volumeName;
    const volume = (await this.cluster.listVolumes()).find((v) => v.metadata.name === name);
    if (volume === undefined) throw new Error(`${this.name} has no volume`);
    return volume;
  }

  /** Runs a shell script in the pod, and returns its stdout. */
  run(script: string): Promise<string> {
    return this.cluster.kubectl('exec', this.podName, '--', 'sh', '-ec', script);
  }

  private buildPodSpec(): object {
    const { isBlock = false, pauseSeconds = 0.2, hostPaths = [] } = this.options;
    const script = REPORT_FUNCTION + (isBlock ? BLOCK_FUNCTIONS : FILE_FUNCTIONS) + WRITE_LOOP;
    const claims = this.claimNames.map((claimName, index) => ({ name: `v${index}`, claimName }));
    const dirs = [
      { name: 'acks', path: '/run/acks', mountPath: '/acks', readOnly: false },
      ...hostPaths.map((path, i) => ({ name: `host${i}`, path, mountPath: path, readOnly: true })),
    ];
    const container = {
      name: 'writer',
      image: 'localhost/busybox:test',
      command: ['sh', '-c', script],
      env: [
        { name: 'NODE', valueFrom: { fieldRef: { fieldPath: 'spec.nodeName' } } },
        { name: 'NAME', value: this.dataName },
        { name: 'STREAMS', value: this.streams.join(' ') },
        { name: 'PAUSE', value: String(pauseSeconds) },
      ],
      volumeMounts: [
        ...dirs.map(({ name, mountPath, readOnly }) => ({ name, mountPath, readOnly })),
        ...(isBlock ? [] : claims).map(({ name }) => ({ name, mountPath: `/${name}` })),
      ],
      volumeDevices: (isBlock ? claims : []).map(({ name }) => ({ name, devicePath: `/${name}` })),
      ...this.options.container,
    };
    const nodeSelectorTerms = [
      { matchExpressions: [{ key: 'no-writers', operator: 'DoesNotExist' }] },
    ];
    return {
      affinity: {
        nodeAffinity: { requiredDuringSchedulingIgnoredDuringExecution: { nodeSelectorTerms } },
      },
      terminationGracePeriodSeconds: 1,
      hostNetwork: true,
      automountServiceAccountToken: false,
      containers: [container],
      volumes: [
        ...dirs.map(({ name, path }) => ({ name, hostPath: { path, type: 'Directory' } })),
        ...claims.map(({ name, claimName }) => ({ name, persistentVolumeClaim: { claimName } })),
      ],
      ...this.options.pod,
    };
  }
}
