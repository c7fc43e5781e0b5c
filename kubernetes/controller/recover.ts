/**
 * Implements `dmiod-csi recover`, which ../recover.sh runs after the loss or the restore of the cluster's objects.
 *
 * A label can be outdated, so it never lists a leg. The volume is created without a status, and starts
 * only if the superblocks show that no absent leg can be newer, or after `accept-data-loss`. For the
 * same reason, the labels cannot tell that a volume will start, so the command waits until it has.
 *
 * A DmiodVolume that is older than the labels is replaced. No other existing object is changed.
 */
import { setTimeout as sleep } from 'node:timers/promises';

import { checkFormat } from '../../core/control/formats.ts';
import { Api } from '../api/client.ts';
import { ACCEPT_DATA_LOSS, GROUP } from '../api/resources.ts';
import { legLabelSchema, type LegLabel, type Volume } from '../api/resources.ts';
import { summarize } from '../rules/cluster.ts';
import { isLabelNewer, isOutdated } from '../rules/outdated.ts';
import { isDisposable, isNodeReady } from '../rules/volume.ts';
import * as binding from './binding.ts';
import { findPodVolumes } from './controller.ts';

/**
 * This annotation lets a second run print the missing objects again, and spares all other volumes.
 * Its value is EPOCH.GENERATION of the newest label that existed when the volume was created.
 */
const RECOVERED = `${GROUP}/recovered`;
const POLL_MS = 200;
/** The time that agents get to correct their reports, which a restore of etcd has set back too. */
const REPORT_WAIT_MS = 15_000;

export interface RecoverOptions {
  readonly acceptMissingLegs: boolean;
  /** In seconds. */
  readonly timeout: number;
}

type FoundLeg = LegLabel & { readonly node: string };
type Version = Pick<LegLabel, 'epoch' | 'generation'>;

/**
 * Creates the missing and outdated DmiodVolumes, and prints their missing objects for `kubectl apply`. Returns true
 * if no file was skipped, and every volume of the cluster has started and has its claim.
 * @param input one line for each leg file, with the node's present name, a space and the label,
 *   or NODE:FILE if the label is missing
 */
export async function recover(input: string, options: RecoverOptions): Promise<boolean> {
  const unlabeled = input.match(/^\S+$/gm) ?? [];
  for (const file of unlabeled) console.error(`Skipping ${file}, which has no label`);
  const labels = [...input.matchAll(/^(\S+) (.*)$/gm)]
    .map(([, node = '', json = '']) => parseLabel(node, json))
    .sort((a, b) => compareVersions(b, a));
  if (labels.length === 0) throw new Error("no node has a leg. Check the chart's value dataDir");
  return (await new Recovery(options).run(labels)) && unlabeled.length === 0;
}

function parseLabel(node: string, json: string): FoundLeg {
  const value: unknown = JSON.parse(json);
  checkFormat(`a leg label on ${node}`, value);
  return { ...legLabelSchema.parse(value), node };
}

function compareVersions(a: Version, b: Version): number {
  return a.epoch - b.epoch || a.generation - b.generation;
}

/** Returns true if the object is marked as outdated, or has never started and comes from no label as new as this. */
function isSuperseded(volume: Volume, label: LegLabel): boolean {
  const { metadata, status } = volume;
  if (isOutdated(volume)) return true;
  if (status.inSync.length > 0 || status.staged || !status.provisioned || isDisposable(volume))
    return false;
  const [epoch = 0, generation = 0] =
    metadata.annotations?.[RECOVERED]?.split('.').map(Number) ?? [];
  return compareVersions(label, { epoch, generation }) > 0;
}

class Recovery {
  private readonly api = new Api();
  private readonly options: RecoverOptions;
  private readonly startMs = performance.now();
  /** The volumes that this run or an earlier one has created, starting with the newest label. */
  private readonly recovered: Volume[] = [];
  /** The volumes that need the administrator, so that waiting for them would not help. */
  private readonly failed = new Set<string>();

  constructor(options: RecoverOptions) {
    this.options = options;
  }

  /** @param labels starting with the newest */
  async run(labels: readonly FoundLeg[]): Promise<boolean> {
    const { api } = this;
    const ignore = () => undefined;
    await Promise.all([
      api.watch(ignore),
      api.watchPersistentVolumes(ignore),
      api.watchClaims(ignore),
    ]);
    // These legs were replaced or deleted while their nodes were away, which their labels cannot know.
    const dropped = new Set(await api.readDroppedLegs());
    const current = labels.filter(({ volume, id }) => !dropped.has(`${volume}.${id}`));
    for (const newest of current) {
      const found = current.filter(({ volume }) => volume === newest.volume);
      if (newest === found[0]) await this.recoverVolume(newest, found);
    }
    for (const object of await this.buildMissingObjects()) console.log(JSON.stringify(object));
    await this.waitForVolumes();
    return this.failed.size === 0;
  }

  private async recoverVolume(newest: FoundLeg, found: readonly FoundLeg[]): Promise<void> {
    const { api } = this;
    const { volume: name, epoch, generation } = newest;
    const existing = await api.findVolume(name);
    // A takeover through the old object gives a label the highest epoch, but leaves it the old legs.
    const newer = existing && found.find((label) => isLabelNewer(label, existing));
    const source = newer ?? newest;
    const { spec } = source;
    if (existing === undefined || newer !== undefined || isSuperseded(existing, newest)) {
      const advice = await this.describeUse(name, existing);
      // The new record would depose the mirror that still serves the pods.
      if (advice !== undefined) {
        this.fail(name, `is IN USE. ${advice}`);
        return;
      }
      if (existing !== undefined) await api.deleteVolume(await api.readVolume(name));
    }
    const legs = spec.legs.map((leg) => {
      return { ...leg, node: found.find(({ id }) => id === leg.id)?.node ?? leg.node };
    });
    await api.createVolume(name, { ...spec, legs }, { [RECOVERED]: `${epoch}.${generation}` });
    const volume = await api.findVolume(name);
    if (volume === undefined || isDisposable(volume)) {
      console.error(`${name} had been deleted, so the driver deletes its legs`);
      return;
    }
    if (volume.metadata.annotations?.[RECOVERED] === undefined) return;
    this.recovered.push(volume);
    if (volume.status.inSync.length === 0) await this.checkLegs(source, found);
  }

  /** Says which pods to stop, or returns undefined if nothing uses the volume. */
  private async describeUse(name: string, existing?: Volume): Promise<string | undefined> {
    // The pods of a restored cluster are as outdated as its volumes.
    const pods = existing === undefined ? await this.listRunningPods(name) : [];
    if (pods.length > 0) return `Stop these pods, and try again: ${pods.join(', ')}`;
    for (;;) {
      const nodes = [...this.api.getNodes().values()];
      const user = nodes.find((node) => node.isReady && node.status.attachedVolumes.includes(name));
      if (user === undefined) return undefined;
      if (performance.now() > this.startMs + REPORT_WAIT_MS)
        return `Stop the pods that use it on node ${user.name}, and try again`;
      await sleep(POLL_MS);
    }
  }

  private async listRunningPods(name: string): Promise<string[]> {
    const pv = this.api.persistentVolumes.get(name);
    const namespace = pv?.spec?.claimRef?.namespace;
    if (pv === undefined || namespace === undefined) return [];
    const pods = await this.api.listPods({ namespace, fieldSelector: 'status.phase=Running' });
    return pods
      .filter((pod) => findPodVolumes(pod, [pv]).length > 0)
      .map(({ metadata }) => `${namespace}/${metadata?.name}`);
  }

  /** Fails a volume that lacks an in-sync leg, or chooses another leg if that is permitted. */
  private async checkLegs(newest: FoundLeg, found: readonly FoundLeg[]): Promise<void> {
    const { volume, spec, inSync, epoch } = newest;
    const missing = spec.legs.filter(
      ({ id }) => inSync.includes(id) && !found.some((l) => l.id === id),
    );
    if (missing.length === 0) return;
    const lack = `the legs from ${missing.map(({ node }) => node).join(', ')}`;
    const chosen = found.find(({ id }) =>
      found.every((l) => l.epoch !== epoch || l.inSync.includes(id)),
    );
    if (chosen === undefined) {
      const reason = `because the others are STALE. See: kubectl describe dmiodvolume ${volume}`;
      this.fail(volume, `WAITS for ${lack}, ${reason}`);
      return;
    }
    if (!this.options.acceptMissingLegs) {
      const reason = 'which may have newer data. If they are lost, add --accept-missing-legs';
      this.fail(volume, `WAITS for ${lack}, ${reason}`);
      return;
    }
    await this.api.updateSpec(volume, ({ metadata }) => {
      metadata.annotations = { ...metadata.annotations, [ACCEPT_DATA_LOSS]: chosen.id };
      return {};
    });
    const loss = `without any writes that only ${lack} had`;
    this.report(volume, `is going to start from the leg on ${chosen.node}, ${loss}`);
  }

  private async buildMissingObjects(): Promise<object[]> {
    const { api, recovered } = this;
    const objects: object[] = [];
    const namespaces = new Set<string>();
    const owners = new Map([...api.claims].map(([key, { spec }]) => [key, spec?.volumeName]));
    for (const volume of recovered) {
      const { name } = volume.metadata;
      const { claim, deleted, volumeSnapshots = {} } = volume.spec;
      for (const [snapshot, reference] of Object.entries(volumeSnapshots)) {
        const id = binding.parseReference(reference);
        if (await api.hasVolumeSnapshot(id)) continue;
        namespaces.add(id.namespace);
        objects.push(...binding.buildSnapshot(volume, snapshot, reference));
      }
      const pv = api.persistentVolumes.get(name);
      // A PersistentVolume with a claim's UID has been bound, so a missing claim has been deleted.
      if (deleted || pv?.spec?.claimRef?.uid !== undefined) continue;
      if (pv === undefined) objects.push(...binding.buildPersistentVolume(volume));
      if (claim === undefined) continue;
      if (!owners.has(claim)) {
        owners.set(claim, name);
        namespaces.add(binding.parseReference(claim).namespace);
        objects.push(...binding.buildClaim(volume));
      }
      const owner = owners.get(claim) ?? name;
      if (owner !== name)
        this.fail(
          name,
          `has NO CLAIM, because that name belongs to ${owner}. Delete the volume that you do not need, and try again`,
        );
    }
    const missing = [...namespaces].filter((name) => !api.namespaces.has(name));
    return [...missing.map((name) => binding.buildNamespace(name, recovered)), ...objects];
  }

  /** Waits for all volumes that the cluster knows of, for as long as further ones start. */
  private async waitForVolumes(): Promise<void> {
    const { api, failed } = this;
    const recovered = this.recovered.map(({ metadata }) => metadata.name);
    const waiting = new Set([...recovered, ...api.persistentVolumes.keys()]);
    for (const [name, volume] of api.volumes)
      if (volume.status.provisioned && !isDisposable(volume)) waiting.add(name);
    for (const name of failed) waiting.delete(name);
    let progressMs = performance.now();
    while (waiting.size > 0) {
      await sleep(POLL_MS);
      for (const name of waiting) {
        const problem = this.findProblem(name);
        if (problem === undefined) {
          waiting.delete(name);
          this.report(name, 'has started');
          progressMs = performance.now();
        } else if (performance.now() > progressMs + 1000 * this.options.timeout) {
          waiting.delete(name);
          this.fail(name, `has NOT STARTED. ${problem}`);
        }
      }
    }
  }

  /** Returns why the volume has no running mirror, or undefined if it has one or needs none. */
  private findProblem(name: string): string | undefined {
    const volume = this.api.volumes.get(name);
    if (volume === undefined) return 'No node has one of its legs. Bring back the missing nodes';
    // The cache may still have the object that this run has replaced.
    const created = this.recovered.find(({ metadata }) => metadata.name === name) ?? volume;
    const nodes = this.api.getNodes();
    const { state, message } = summarize(volume, nodes);
    if (state === 'Unavailable') return message;
    // Only a mirror that serves I/O reports its size.
    const isRunning = volume.status.sizeBytes > 0 && isNodeReady(nodes, volume.status.primary);
    if (created.metadata.uid === volume.metadata.uid && (isRunning || state === 'Deleting'))
      return undefined;
    return `No node runs its mirror. See: kubectl describe dmiodvolume ${name}`;
  }

  private fail(name: string, text: string): void {
    this.failed.add(name);
    this.report(name, text);
  }

  private report(name: string, text: string): void {
    const volume = this.recovered.find(({ metadata }) => metadata.name === name);
    const { claim } = (volume ?? this.api.volumes.get(name))?.spec ?? {};
    console.error(`${name}${claim === undefined ? '' : ` (${claim})`} ${text}`);
  }
}
