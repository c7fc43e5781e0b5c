/**
 * Carries out the decisions of rules/node.ts for one volume on this node.
 *
 * The work is divided into lanes that never wait for each other. An unmount, a resize or a snapshot
 * can hang on a suspended mirror, and only the `record` and `role` lanes can end that suspension.
 */
import { ignore, isOperationalError, isSystemError } from '../../core/base/expected-errors.ts';
import { ControlError } from '../../core/control/error.ts';
import { mkdir, readFile } from 'node:fs/promises';
import { dirname, join } from 'node:path';
import { isDeepStrictEqual } from 'node:util';

import type { CheckpointInfo } from '../../core/control/snapshots.ts';
import type { DeviceStatus, LegReport } from '../../core/control/status.ts';
import { REPLICA_LABEL } from '../../core/control/transfers.ts';
import { isPrimary } from '../../core/failover/protocol.ts';
import type { Api } from '../api/client.ts';
import { legLabelSchema } from '../api/resources.ts';
import type { Leg, LegLabel, Nodes, Volume } from '../api/resources.ts';
import { findShortage } from '../rules/cluster.ts';
import { DriverError } from '../rules/error.ts';
import * as rules from '../rules/node.ts';
import { checkNotOutdated, isLabelNewer, isMirrorNewer, isOutdated } from '../rules/outdated.ts';
import * as protocol from '../rules/protocol.ts';
import { computeLegBytes, computeStoreBytes, describeMissingLegs } from '../rules/volume.ts';
import {
  computeMaxStoreBytes,
  computeMinStoreBytes,
  getAvailableListedLegs,
  isDisposable,
  isNew,
  isOnFullDisk,
  mayFormat,
  toExportName,
  usesStore,
} from '../rules/volume.ts';
import { explainError, ifChanged, log, waitFor, type Scheduler } from '../runtime.ts';
import {
  findDeviceMount,
  hasCode,
  hasFilesystemFailed,
  ignoreCode,
  probeExt4,
  run,
  type Attacher,
  type Daemon,
} from './host.ts';
import { deleteLegPath, extendLegPath } from '../../daemon/host/files/leg-path.ts';
import { TEMPORARY_SUFFIX, writeFileAtomic } from '../../daemon/state/atomic-file.ts';

/** The memory of a store grows with its number of chunks. */
const CHUNK_BYTES = 65_536;
const PSK_IDENTITY = 'dmiod';

export interface AgentOptions {
  readonly nodeName: string;
  readonly host: string;
  readonly port: number;
  readonly dataDir: string;
  readonly kubeletDir: string;
  readonly control: string;
  readonly nbdSocket: string;
  readonly pskFile: string;
  readonly readyFile: string;
  readonly dmio: string;
}

export interface AgentContext {
  readonly options: AgentOptions;
  readonly api: Api;
  readonly daemon: Daemon;
  readonly attacher: Attacher;
  readonly scheduler: Scheduler;
  /** The label of each leg file on this node, by the name of that file. */
  readonly labels: Map<string, LegLabel>;
  /** False until the first inspection of the disk has filled `labels`, or has failed. */
  isDiskChecked: boolean;
}

/**
 * The tasks of one lane run one at a time.
 *
 *     outdated  marks an object that is older than a label or the mirror on this node
 *     stage     the CSI calls that attach and mount the mirror
 *     role      starts and stops the mirror, and corrects `staged`
 *     file ID   creates, labels, grows and deletes a leg file of this node
 *     record    lists the in-sync legs, and then confirms the loss of the others
 *     failure   reports that the mirror or its filesystem has failed
 *     probe     makes a filesystem notice that its journal has aborted
 *     leg ID    adds, re-adds and retires a leg of the mirror
 *     content   copies the source of a new volume, and later creates and removes snapshots
 *     resize    grows the mirror, and grows or shrinks its snapshot store
 *     scrub     starts the monthly scrub
 *     report    copies the mirror's status into that of the volume
 */
type Lane =
  | ('outdated' | 'stage' | 'role' | `file ${string}`)
  | ('record' | 'failure' | 'probe' | `leg ${string}`)
  | ('content' | 'resize' | 'scrub' | 'report');

/** One row of the tables in `LocalVolume`. `isNeeded` is judged from cached objects. */
type LaneTask = readonly [lane: Lane, isNeeded: boolean, run: () => Promise<unknown>];
type PrimaryView = rules.View & { readonly mirror: DeviceStatus };
export interface DiskHealth {
  /** Why the node cannot store legs, or an empty string. */
  readonly problem: string;
  /** True if the legs work, but have missed writes without knowing that. */
  readonly isRolledBack?: true;
}
export type Devices = ReadonlyMap<string, DeviceStatus>;

/** Returns a lane's key for the scheduler. All volumes share `scrub`, so that a node runs one scrub at a time. */
export function toLaneKey(volume: string, lane: Lane): string {
  return lane === 'scrub' ? lane : `${volume} ${lane}`;
}

export function getLegDir({ dataDir }: AgentOptions): string {
  return join(dataDir, 'legs');
}

/** Below the limit, dmiod lets the writes to a full store wait until the driver has enlarged the store. */
function toStoreArgs(volume: Volume, snapshotSpaceBytes = computeStoreBytes(volume)) {
  return { snapshotSpaceBytes, snapshotLimitBytes: computeMaxStoreBytes(volume) };
}

function getLabelPath({ dataDir }: AgentOptions, exportName: string): string {
  return join(dataDir, 'labels', `${exportName}.json`);
}

/**
 * Runs the accesses to the data directory one at a time. If the disk hangs, they would otherwise occupy all
 * threads of Node.js, and no pod could mount or unmount anything.
 */
function accessDisk<T>({ scheduler }: AgentContext, access: () => Promise<T>): Promise<T> {
  return scheduler.enqueue('disk', access);
}

/** Makes `labels` match these leg files. Reads each label once, because only this process writes labels. */
export async function loadLabels({ labels, options }: AgentContext, files: readonly string[]) {
  for (const file of labels.keys()) if (!files.includes(file)) labels.delete(file);
  for (const file of files.filter((name) => !labels.has(name))) {
    // A missing or damaged label proves nothing, and is written again if the volume expects the leg.
    const label = await readFile(getLabelPath(options, file), 'utf8')
      .then((text) => legLabelSchema.safeParse(JSON.parse(text)).data)
      .catch(ignore((error) => isSystemError(error) || error instanceof SyntaxError));
    if (label !== undefined && !labels.has(file)) labels.set(file, label);
  }
}

/** Deletes the export and the label of a leg, so that neither an adoption nor a recovery uses its file. */
export async function withdrawLeg(context: AgentContext, name: string): Promise<void> {
  const label = getLabelPath(context.options, name);
  for (const file of [label, label + TEMPORARY_SUFFIX])
    await accessDisk(context, () => deleteLegPath(file));
  context.labels.delete(name);
  await context.daemon.remove(name);
}

/** Deletes everything that this node has of a leg. */
export async function deleteLegFile(context: AgentContext, name: string): Promise<void> {
  await withdrawLeg(context, name);
  await accessDisk(context, () => deleteLegPath(join(getLegDir(context.options), name)));
  await ignoreCode('no-device', context.daemon.call('clear-owner', { name, resetEpoch: true }));
}

/** This node's part of a volume. The object has no state, so that the agent can crash at any time. */
export class LocalVolume implements protocol.Ports {
  readonly node: string;
  private readonly name: string;
  private readonly context: AgentContext;

  constructor(context: AgentContext, name: string) {
    this.context = context;
    this.name = name;
    this.node = context.options.nodeName;
  }

  /** Starts the tasks that the cached volume and the daemon's devices call for. */
  schedule(volume: Volume, nodes: Nodes, devices: Devices, disk: DiskHealth): void {
    const mirror = devices.get(this.name);
    // A new assembly leaves out the legs of this node.
    if (
      disk.isRolledBack === true &&
      mirror?.legs.some((leg) => this.isOwnActiveLeg(leg)) === true
    ) {
      this.context.scheduler.start(toLaneKey(this.name, 'role'), () => this.removeMirror());
      return;
    }
    if (isOutdated(volume)) return;
    if (this.isNewerThan(volume, mirror)) {
      this.context.scheduler.start(toLaneKey(this.name, 'outdated'), () =>
        this.markOutdated(mirror),
      );
      return;
    }
    const view = this.toView(volume, nodes, mirror, this.isStaging());
    const tasks = disk.problem === '' ? this.listFileTasks(view, devices) : [];
    tasks.push(['role', rules.planRole(view) !== undefined, () => this.updateRole()]);
    if (volume.status.primary === this.node) tasks.push(this.toFailureTask(view));
    if (mirror !== undefined && isPrimary(volume, this.node, mirror.epoch))
      tasks.push(...this.listPrimaryTasks({ ...view, mirror }, devices));
    for (const [lane, isNeeded, run] of tasks)
      if (isNeeded) this.context.scheduler.start(toLaneKey(this.name, lane), run);
  }

  /** Returns true if a label on this node, or the mirror, comes from a later state than `volume`. */
  private isNewerThan(volume: Volume, mirror?: DeviceStatus, labels = this.listLabels()): boolean {
    if (mirror !== undefined && isMirrorNewer(mirror, volume)) return true;
    return labels.some((label) => isLabelNewer(label, volume));
  }

  private listLabels(): LegLabel[] {
    return [...this.context.labels.values()].filter(({ volume }) => volume === this.name);
  }

  /** Marks the object if the server's version is older too, and returns that version. */
  private markOutdated(mirror: DeviceStatus | undefined): Promise<Volume> {
    // A label that is written during the request could be newer than the server's answer.
    const labels = this.listLabels();
    return this.update((volume) =>
      !isOutdated(volume) && this.isNewerThan(volume, mirror, labels)
        ? { newerNode: this.node }
        : undefined,
    );
  }

  private isOwnActiveLeg({ leg, state }: DeviceStatus['legs'][number]): boolean {
    return state === 'in-sync' && leg.startsWith('nbd+unix:');
  }

  private listFileTasks(view: rules.View, devices: Devices): LaneTask[] {
    const { volume } = view;
    const toFileTask = (leg: Leg): LaneTask => {
      const device = devices.get(toExportName(volume, leg));
      const change =
        rules.planLegFile(view, leg, device) ?? (device && this.planLabel(volume, leg));
      return [`file ${leg.id}`, change !== undefined, () => this.updateLegFile(leg)];
    };
    return volume.spec.legs.filter(({ node }) => node === this.node).map(toFileTask);
  }

  private toFailureTask(view: rules.View): LaneTask {
    const { attacher, scheduler } = this.context;
    const { volume, mirror } = view;
    const device = mirror && attacher.find(mirror);
    const failure = rules.describeFailure(view);
    const change = ({ status }: Volume) =>
      ifChanged(status, { failure, filesystemFailed: hasFilesystemFailed(device) });
    const report = async () => {
      // Every takeover stops the mirror briefly, which deserves no warning.
      if (failure === '' || scheduler.isStuck(toLaneKey(this.name, 'failure')))
        await protocol.updateAsPrimary(this, volume.status.epoch, change);
    };
    return ['failure', change(volume) !== undefined, report];
  }

  private listPrimaryTasks(view: PrimaryView, devices: Devices): LaneTask[] {
    const { volume, mirror } = view;
    const needsRecord =
      protocol.needsRecord(volume, mirror) && !rules.hasOnlySickLegs(view, mirror);
    const tasks: LaneTask[] = [['record', needsRecord, () => protocol.recordLegs(this)]];
    if (mirror.legStatesToken === null) return tasks;
    const legActions = rules.planLegs(view, mirror);
    for (const { leg } of legActions)
      tasks.push(this.toReportedTask(`leg ${leg.id}`, true, (v) => this.changeLeg(v, leg)));
    if (!rules.isServing(mirror)) return tasks;
    return [...tasks, ...this.listServingTasks(view, devices, legActions.length > 0)];
  }

  private listServingTasks(
    { volume, mirror, nodes }: PrimaryView,
    devices: Devices,
    hasLegChanges: boolean,
  ): LaneTask[] {
    const needsContent = !volume.status.provisioned || rules.needsSnapshotUpdate(volume, mirror);
    const needsResize = rules.planResize(volume, mirror) !== undefined;
    const isScrubbing = [...devices.values()].some(({ scrub }) => scrub?.state === 'running');
    const needsScrub = rules.needsScrub(volume, mirror, Date.now()) && !isScrubbing;
    const cleared = !hasLegChanges && !needsContent && !needsResize && { error: '' };
    const report = (now: Volume) =>
      ifChanged(now.status, { ...rules.reportMirror(now, mirror), ...cleared });
    // dmiod has no event for the progress of a resync.
    const needsReport = report(volume) !== undefined || mirror.resync !== null;
    // If all legs are on full disks, the probe could itself abort the journal. Such a volume is not Healthy.
    const hasSpace = getAvailableListedLegs(volume, nodes).some((leg) => !isOnFullDisk(nodes, leg));
    const { attacher } = this.context;
    return [
      ['probe', hasSpace && attacher.hasFailedIo(mirror), () => probeExt4(attacher.find(mirror))],
      this.toReportedTask('content', needsContent, (v) => this.updateContent(v)),
      this.toReportedTask('resize', needsResize, (v) => this.resize(v)),
      ['scrub', needsScrub, () => this.runAsPrimary((v) => this.scrub(v))],
      ['report', needsReport, () => protocol.updateAsPrimary(this, mirror.epoch, report)],
    ];
  }

  /** Returns a task of the primary whose recurring errors appear in `status.error`. */
  private toReportedTask(
    lane: Lane,
    isNeeded: boolean,
    task: (view: PrimaryView) => Promise<unknown>,
  ): LaneTask {
    const run = (view: PrimaryView) =>
      task(view).catch((error: unknown) => this.reportError(lane, error));
    return [lane, isNeeded, () => this.runAsPrimary(run)];
  }

  /** Removes a mirror whose DmiodVolume is gone, unless a pod still uses it. This deletes no data. */
  async removeOrphan(): Promise<void> {
    const mirror = await this.readMirror();
    if (mirror === undefined || (await this.context.api.findVolume(this.name)) !== undefined)
      return;
    const isUsable = rules.isServing(mirror) && mirror.legs.some((leg) => leg.recovery === null);
    if (!isUsable || this.context.attacher.find(mirror) === undefined) await this.removeMirror();
  }

  /**
   * Makes this node the primary of a staged volume, and waits until the mirror serves I/O. The caller
   * must be in the `stage` lane, which keeps `updateRole` from clearing `staged`.
   */
  async acquire(): Promise<{ volume: Volume; mirror: DeviceStatus }> {
    const { api, scheduler } = this.context;
    const markStaged: protocol.StatusChange = (current) => {
      const { spec, status } = current;
      if (spec.deleted) throw new DriverError('NOT_FOUND', `volume ${this.name} has been deleted`);
      if (isNew(current) || !status.provisioned)
        throw new DriverError('ABORTED', `${this.name} is being created`);
      if (status.lossAccepted)
        throw new DriverError('ABORTED', `${this.name} has not started. See the claim's events`);
      return ifChanged(status, { staged: true });
    };
    const volume = await scheduler.enqueue(toLaneKey(this.name, 'role'), async () => {
      const view = await this.readView();
      protocol.checkMayTakeOver(view.volume, this.node);
      markStaged(view.volume);
      const { epoch = null } = view.mirror ?? {};
      // A restart would fail the I/O of the pods that already use the mirror.
      const isKept = view.isAttached && view.mirror?.state !== 'failed';
      if (isKept ? isPrimary(view.volume, this.node, epoch) : !rules.needsRestart(view))
        return protocol.updateAsPrimary(this, epoch, markStaged);
      if (rules.canStart(view.volume, view.nodes)) return this.takeOver(markStaged);
      const reason = describeMissingLegs(view.volume, view.nodes);
      throw new DriverError('FAILED_PRECONDITION', `cannot start volume ${this.name}: ${reason}`);
    });
    const mirror = await waitFor(
      async () => [await this.readMirror()].find(rules.isServing),
      () =>
        `volume ${this.name} waits: ${describeMissingLegs(api.volumes.get(this.name) ?? volume, api.getNodes())}`,
    );
    // No space has been promised to the snapshot that a restore has received.
    if (volume.spec.source !== undefined && (mirror.snapshots?.count ?? 0) > 0)
      await this.removeSnapshots(({ label }) => label === REPLICA_LABEL);
    return { volume, mirror };
  }

  /** Starts or stops the mirror, or corrects `staged`. The caller must be in the `role` lane. */
  async updateRole(): Promise<void> {
    const view = await this.readView();
    const { epoch } = view.volume.status;
    const action = rules.planRole(view);
    if (action === undefined) return;
    log.info({ volume: this.name, epoch }, action);
    if (action === 'take-over') {
      await this.takeOver(({ status }) => {
        if (status.epoch === epoch) return undefined;
        throw new DriverError('ABORTED', `node ${status.primary} was faster`);
      });
    } else if (action === 'mark-staged' || action === 'mark-unstaged') {
      await protocol.updateAsPrimary(this, epoch, () => ({ staged: action === 'mark-staged' }));
    } else {
      await this.removeMirror();
      if (action === 'release')
        await protocol.updateAsPrimary(this, epoch, () => ({ primary: '' }));
    }
  }

  update(change: protocol.StatusChange): Promise<Volume> {
    return this.context.api.updateStatus(this.name, change);
  }

  readMirror(): Promise<DeviceStatus | undefined> {
    return this.context.daemon.find(this.name);
  }

  removeMirror(): Promise<void> {
    return this.context.daemon.remove(this.name);
  }

  /**
   * Assembles the mirror with the epoch in `volume`. Creates the mirror instead only if the volume
   * is new and no leg has been in sync, because creating it discards what the legs hold.
   */
  async startMirror(volume: Volume, onPeerLoss: 'wait-for-fence' | 'continue'): Promise<void> {
    const { api, daemon } = this.context;
    const { spec, status } = volume;
    const legs = rules.chooseStartLegs(volume, api.getNodes()).map((l) => this.toLegUri(volume, l));
    // The access mode of the claim decides who may write, and only the agent can reach the daemon's socket.
    const options = { onPeerLoss, verifyReads: spec.verifyReads, exclusive: false };
    const common = { name: this.name, epoch: status.epoch, options };
    const store = { ...toStoreArgs(volume), chunkSizeBytes: CHUNK_BYTES };
    const args = { ...common, ...store, mirror: legs, sizeBytes: spec.sizeBytes };
    const create = (force: boolean) =>
      daemon.call('create', { ...args, assumeClean: true, force, replacesMirror: force });
    const mayCreate = isNew(volume) && !Object.values(status.legs).includes('member');
    // dmiod refuses legs that have a superblock from an earlier attempt.
    if (mayCreate && (await ignoreCode('would-lose-data', create(false))) !== undefined) return;
    try {
      // The volume's status records which legs are current.
      await daemon.call('assemble', { ...common, legs, degraded: true });
    } catch (error) {
      // An interrupted `create` can leave superblocks on only some legs.
      const isIncomplete = hasCode(error, 'would-lose-data') || hasCode(error, 'bad-leg');
      if (!isIncomplete || !mayCreate) throw error;
      await create(true);
    }
  }

  async confirmFenced(args: Parameters<protocol.Ports['confirmFenced']>[0]): Promise<void> {
    await this.context.daemon.call('confirm-fenced', { ...args, name: this.name });
    log.info({ volume: this.name, legs: args.legs }, 'continuing without the lost legs');
  }

  async removeLeg(leg: string): Promise<void> {
    await this.context.daemon.call('leg-remove', { name: this.name, leg });
  }

  private isStaging(): boolean {
    return this.context.scheduler.isBusy(toLaneKey(this.name, 'stage'));
  }

  private toView(
    volume: Volume,
    nodes: Nodes,
    mirror: DeviceStatus | undefined,
    isStaging: boolean,
  ) {
    const isAttached = mirror !== undefined && this.context.attacher.find(mirror) !== undefined;
    return { node: this.node, nodes, volume, mirror, isAttached, isStaging };
  }

  /** @throws DriverError with code FAILED_PRECONDITION if the object is outdated */
  private async readView(): Promise<rules.View> {
    const { context } = this;
    await waitFor(
      () => context.isDiskChecked || undefined,
      () => `node ${this.node} has not checked its disk yet`,
    );
    // Ask this first, because a call that ends during the reads may have attached the mirror.
    const isStaging = this.isStaging();
    const volume = await context.api.readVolume(this.name);
    const mirror = await this.readMirror();
    checkNotOutdated(this.isNewerThan(volume, mirror) ? await this.markOutdated(mirror) : volume);
    return this.toView(volume, context.api.getNodes(), mirror, isStaging);
  }

  private async takeOver(prepare: protocol.StatusChange): Promise<Volume> {
    try {
      return await protocol.takeOver(this, Date.now(), (v) => ({ ...prepare(v), resyncing: [] }));
    } catch (error) {
      return this.reportError('role', error);
    }
  }

  /** Runs `task` with freshly read objects, unless this node is no longer the primary. */
  private async runAsPrimary(task: (view: PrimaryView) => Promise<unknown>) {
    const { mirror, ...view } = await this.readView();
    if (mirror === undefined || !isPrimary(view.volume, this.node, mirror.epoch)) return;
    await task({ ...view, mirror });
  }

  /** Shows an error in the status if it keeps recurring, and throws the error. */
  private async reportError(lane: Lane, error: unknown): Promise<never> {
    // A new leg often needs a few attempts, because its node has not created the export yet.
    if (this.context.scheduler.isStuck(toLaneKey(this.name, lane))) {
      await this.update(({ status }) =>
        status.primary === this.node
          ? ifChanged(status, { error: explainError(error) })
          : undefined,
      );
    }
    throw error;
  }

  /** The primary reaches its own leg through NBD too, so that all legs are fenced in the same way. */
  private toUri(node: string, exportName: string): string {
    const { options, api } = this.context;
    if (node === this.node) return `nbd+unix:///${exportName}?socket=${options.nbdSocket}`;
    const address = api.dmiodNodes.get(node)?.status.address ?? '';
    if (address === '') throw new DriverError('ABORTED', `node ${node} has no address`);
    return `nbds://${PSK_IDENTITY}@${address}/${exportName}?tls-psk-file=${options.pskFile}`;
  }

  private toLegUri(volume: Volume, leg: Leg): string {
    return this.toUri(leg.node, toExportName(volume, leg));
  }

  private planLabel(volume: Volume, leg: Leg): LegLabel | undefined {
    const label = rules.buildLabel(volume, leg);
    const current = this.context.labels.get(toExportName(volume, leg));
    return isDeepStrictEqual(label, current) ? undefined : label;
  }

  private async updateLegFile(leg: Leg): Promise<void> {
    const { daemon, options } = this.context;
    const view = await this.readView();
    if (!view.volume.spec.legs.some(({ id, node }) => id === leg.id && node === this.node)) return;
    const name = toExportName(view.volume, leg);
    const path = join(getLegDir(options), name);
    const labelPath = getLabelPath(options, name);
    const device = await daemon.find(name);
    const action = rules.planLegFile(view, leg, device);
    const label = device && this.planLabel(view.volume, leg);
    if (action === undefined && label !== undefined) {
      await accessDisk(this.context, async () => {
        await mkdir(dirname(labelPath), { recursive: true });
        await writeFileAtomic(labelPath, Buffer.from(`${JSON.stringify(label)}\n`));
      });
      this.context.labels.set(name, label);
    }
    if (action === undefined) return;
    log.info({ volume: this.name, leg: leg.id }, `${action} the leg file`);
    if (action === 'delete') return this.deleteLeg(view.volume, leg);
    const sizeBytes = await accessDisk(this.context, () =>
      extendLegPath(path, computeLegBytes(view.volume), action === 'create'),
    );
    if (action === 'grow') await daemon.call('resize', { name, sizeBytes });
    else await daemon.call('create', { name, linear: path, sizeBytes });
  }

  /**
   * Deletes a leg of this node, or stops the deletion of the volume if dmiod finds a held snapshot on a listed leg.
   * `status.hasHolds` cannot decide that, because the primary may not have reported a recent hold.
   */
  private async deleteLeg(volume: Volume, leg: Leg): Promise<void> {
    const name = toExportName(volume, leg);
    try {
      const args = { name, force: true, deleteLegs: true };
      if (volume.status.inSync.includes(leg.id))
        await ignoreCode('no-device', this.context.daemon.call('remove', args));
    } catch (error) {
      if (!hasCode(error, 'would-lose-data')) throw error;
      await this.update(() => ({ hasHolds: true }));
      return;
    }
    const isKept = volume.status.diverged.includes(leg.id) && !isDisposable(volume);
    await (isKept ? withdrawLeg : deleteLegFile)(this.context, name);
    await this.update(({ status }) => ({ legs: { ...status.legs, [leg.id]: 'deleted' } }));
  }

  private async changeLeg(view: PrimaryView, { id }: Leg): Promise<void> {
    const action = rules.planLegs(view, view.mirror).find(({ leg }) => leg.id === id);
    if (action === undefined) return;
    const { kind, leg } = action;
    if (kind === 'mark-diverged') {
      await protocol.updateAsPrimary(this, view.mirror.epoch, (v) => protocol.markDiverged(v, id));
      log.warn({ volume: this.name, leg: id }, 'replacing a diverged leg, whose file is kept');
      return;
    }
    if (kind === 'retire' && rules.mayHaveOnlyGoodCopy(view.mirror, id, Date.now())) {
      if (view.mirror.scrub?.state !== 'running') await this.startScrub(view.mirror);
      return;
    }
    const report = await (kind === 'retire'
      ? protocol.retireLeg(this, id).then(() => undefined)
      : this.attachLeg(kind, this.toLegUri(view.volume, leg)));
    log.info({ volume: this.name, leg: id, outOfSyncBytes: report?.outOfSyncBytes }, kind);
  }

  /**
   * Adds or re-adds a leg. A crash at the start of a full resync can leave a leg file with the volume's data
   * but without a superblock. Such a file can hold nothing else, and no mirror starts from it.
   */
  private async attachLeg(command: 'leg-add' | 'leg-re-add', leg: string): Promise<LegReport> {
    const { daemon } = this.context;
    try {
      return await daemon.call(command, { name: this.name, leg });
    } catch (error) {
      const refusal = error instanceof ControlError ? error.refusal : undefined;
      const reason = refusal?.code === 're-add-refused' ? refusal.reason : refusal?.code;
      if (reason !== 'has-data' && reason !== 'not-the-leg' && reason !== 'leg-has-data')
        throw error;
      return daemon.call(command, { name: this.name, leg, force: true });
    }
  }

  /** Fails until the agents of all legs have grown their files. */
  private async resize({ volume, mirror }: PrimaryView): Promise<void> {
    const action = rules.planResize(volume, mirror);
    if (action === 'shrink-store') return this.shrinkStore(volume, mirror);
    if (action === undefined) return;
    const sizeBytes = action === 'grow' ? volume.spec.sizeBytes : (mirror.sizeBytes ?? undefined);
    const sizes = { sizeBytes, ...toStoreArgs(volume) };
    await this.context.daemon.call('resize', { name: this.name, ...sizes });
  }

  /** Lowers `status.storeBytes` last, because a new leg must be large enough for the mirror. */
  private async shrinkStore(volume: Volume, { epoch }: DeviceStatus): Promise<void> {
    const storeBytes = computeMinStoreBytes(volume);
    await this.context.daemon.call('resize', {
      name: this.name,
      ...toStoreArgs(volume, storeBytes),
    });
    await protocol.updateAsPrimary(this, epoch, (v) => (usesStore(v) ? undefined : { storeBytes }));
  }

  private async scrub({ volume, mirror }: PrimaryView): Promise<void> {
    if (rules.needsScrub(volume, mirror, Date.now())) await this.startScrub(mirror);
  }

  /** Starts or continues a scrub, which repairs a mismatch only if it knows the correct data. */
  private async startScrub(mirror: DeviceStatus): Promise<void> {
    const { daemon } = this.context;
    await daemon.call('scrub', { name: this.name, action: 'start', repair: 'majority' });
    await protocol.updateAsPrimary(this, mirror.epoch, () => ({ scrubTimeMs: Date.now() }));
  }

  private async updateContent(view: PrimaryView): Promise<void> {
    const { volume, mirror } = view;
    if (volume.status.provisioned) return this.updateSnapshots(view);
    // Without a member, a takeover would still require all legs.
    if (volume.status.inSync.length === 0) return;
    const formatMarker = (await this.copySource(volume)) ? '' : volume.spec.createMarker;
    const fields = {
      provisioned: true,
      formatMarker,
      scrubTimeMs: Date.now(),
      hasOtherSnapshots: false,
    };
    await protocol.updateAsPrimary(this, mirror.epoch, () => fields);
  }

  /** Copies the source if there is one, and returns true if the content must never be formatted. */
  private async copySource({ spec: { source } }: Volume): Promise<boolean> {
    const { api, options } = this.context;
    if (source === undefined) return false;
    const { status } = await api.readVolume(source.volume);
    const snapshot = status.snapshots[source.snapshot];
    if (snapshot === undefined || snapshot.lost || snapshot.id === '')
      throw new DriverError('ABORTED', `${source.volume} has no snapshot ${source.snapshot}`);
    const uri = this.toUri(status.primary, `${source.volume}@${snapshot.id}`);
    const args = ['--control', options.control, 'replicate', uri, this.name];
    try {
      await run(options.dmio, ...args);
    } finally {
      // The daemon would otherwise report the replication as failed or overdue.
      await run(options.dmio, ...args, '--forget').catch(ignore(isOperationalError));
    }
    return snapshot.formatted;
  }

  private async listCheckpoints(): Promise<readonly CheckpointInfo[]> {
    const [store] = (await this.context.daemon.call('snapshot-ls', { name: this.name })).devices;
    // A store that is still loading is not listed, which does not mean that snapshots are lost.
    if (store === undefined) throw new DriverError('ABORTED', 'the snapshot store is loading');
    return store.checkpoints;
  }

  /** Leaves a held snapshot alone, until an administrator releases it. */
  private async removeSnapshots(isUnwanted: (checkpoint: CheckpointInfo) => boolean) {
    const checkpoints = await this.listCheckpoints();
    for (const { id } of checkpoints.filter((one) => !one.isHeld && isUnwanted(one))) {
      const args = { name: this.name, snapshot: id, keepBookmark: false, force: true };
      await ignoreCode('no-snapshot', this.context.daemon.call('snapshot-remove', args));
    }
  }

  /** dmiod does not ask the controller before it takes a scheduled snapshot or a backup, so check here. */
  private async removeUnadmittedSnapshots({ volume, nodes }: PrimaryView): Promise<void> {
    // Without the field, the snapshots predate an upgrade or a recovery, and are kept.
    if (usesStore(volume) || volume.status.hasOtherSnapshots === undefined) return;
    const wanted = { ...volume, status: { ...volume.status, hasOtherSnapshots: true } };
    const shortage = findShortage(
      { nodes, volumes: [...this.context.api.volumes.values()] },
      wanted,
    );
    if (shortage === undefined) return;
    await this.removeSnapshots((checkpoint) => {
      if (!rules.isOtherSnapshot(volume, checkpoint) || checkpoint.droppableAs === undefined)
        return false;
      log.warn({ volume: this.name }, `removing snapshot ${checkpoint.name}, because ${shortage}`);
      return true;
    });
  }

  private async updateSnapshots(view: PrimaryView): Promise<void> {
    const { volume, mirror } = view;
    const { daemon, attacher } = this.context;
    const { name } = this;
    const { snapshots: wanted } = volume.spec;
    await this.removeSnapshots(
      (one) =>
        one.label === REPLICA_LABEL ||
        (rules.isOwnCheckpoint(volume, one) && !wanted.includes(one.name)),
    );
    await this.removeUnadmittedSnapshots(view);
    const existing = await this.listCheckpoints();
    const known = rules.reportSnapshots(volume, existing, false);
    for (const snapshot of wanted.filter((item) => !Object.hasOwn(known, item))) {
      const mount = findDeviceMount(attacher.find(mirror));
      if (mount !== undefined) await run('sync', '--file-system', mount.mountPoint);
      await daemon.call('snapshot-create', { name, snapshot, label: rules.DRIVER_LABEL });
    }
    const created = await this.listCheckpoints();
    const hasOtherSnapshots = created.some((one) => rules.isOtherSnapshot(volume, one));
    // Only a marker that has outlived the snapshot proves that the snapshot has no data of a pod.
    await protocol.updateAsPrimary(this, mirror.epoch, (v) =>
      ifChanged(v.status, {
        snapshots: rules.reportSnapshots(volume, created, !mayFormat(v)),
        hasOtherSnapshots,
      }),
    );
  }
}
