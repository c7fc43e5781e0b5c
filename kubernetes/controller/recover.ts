/**
 * Implements `dmiod-csi recover`, which ../recover.sh runs after the loss of the cluster's objects.
 *
 * A label can be outdated, so it never lists a leg. The volume is created without a status, and starts
 * only if the superblocks show that no absent leg can be newer, or after `accept-data-loss`.
 */
import { checkFormat } from '../../core/control/formats.ts';
import { Api } from '../api/client.ts';
import { ACCEPT_DATA_LOSS, DRIVER, GROUP, SHARED_TOPOLOGY } from '../api/resources.ts';
import { legLabelSchema, type LegLabel, type Volume } from '../api/resources.ts';

/** This annotation lets a second run print the objects again, and spares all other volumes. */
const RECOVERED = `${GROUP}/recovered`;

type FoundLeg = LegLabel & { readonly node: string };

/**
 * Creates the missing DmiodVolumes, and prints their other objects for `kubectl apply`. Sets the
 * exit code if a file is skipped or a volume has to wait.
 * @param input one line for each leg file, with the node's present name, a space and the label,
 *   or NODE:FILE if the label is missing
 */
export async function recover(input: string, acceptsMissingLegs: boolean): Promise<void> {
  const api = new Api();
  for (const file of input.match(/^\S+$/gm) ?? []) {
    console.error(`Skipping ${file}, which has no label`);
    process.exitCode = 1;
  }
  const all = [...input.matchAll(/^(\S+) (.*)$/gm)]
    .map(([, node = '', json = '']) => parseLabel(node, json))
    .sort((a, b) => b.epoch - a.epoch || b.generation - a.generation);
  if (all.length === 0) throw new Error("no node has a leg. Check the chart's value dataDir");
  for (const newest of all) {
    const { volume: name, spec } = newest;
    const found = all.filter(({ volume }) => volume === name);
    if (newest !== found[0]) continue;
    const legs = spec.legs.map((leg) => {
      return { ...leg, node: found.find(({ id }) => id === leg.id)?.node ?? leg.node };
    });
    await api.createVolume(name, { ...spec, legs }, { [RECOVERED]: 'true' });
    const volume = await api.readVolume(name);
    if (volume.metadata.annotations?.[RECOVERED] === undefined) continue;
    const hasStarted = volume.status.inSync.length > 0;
    const outcome = hasStarted ? 'exists' : await checkLegs(api, newest, found, acceptsMissingLegs);
    console.error(`${name} (${spec.claim ?? 'no claim'}) ${outcome}`);
    for (const object of [...buildClaim(volume), ...buildSnapshots(volume)])
      console.log(JSON.stringify(object));
  }
}

function parseLabel(node: string, json: string): FoundLeg {
  const value: unknown = JSON.parse(json);
  checkFormat(`a leg label on ${node}`, value);
  return { ...legLabelSchema.parse(value), node };
}

/** Says whether the volume can start, after choosing a leg if that is needed and permitted. */
async function checkLegs(api: Api, newest: FoundLeg, found: FoundLeg[], mayChoose: boolean) {
  const { volume, spec, inSync, epoch } = newest;
  const missing = spec.legs.filter(
    ({ id }) => inSync.includes(id) && !found.some((l) => l.id === id),
  );
  if (missing.length === 0) return 'has all legs that were last known to be in sync';
  const lack = `the legs from ${missing.map(({ node }) => node).join(', ')}`;
  const chosen = found.find(({ id }) =>
    found.every((l) => l.epoch < epoch || l.inSync.includes(id)),
  );
  if (chosen === undefined || !mayChoose) process.exitCode = 1;
  if (chosen === undefined)
    return `WAITS for ${lack}, because the others are STALE. See: kubectl describe dmiodvolume ${volume}`;
  if (!mayChoose)
    return `WAITS for ${lack}, which may have newer data. If they are lost, add --accept-missing-legs`;
  await api.updateSpec(volume, ({ metadata }) => {
    metadata.annotations = { ...metadata.annotations, [ACCEPT_DATA_LOSS]: chosen.id };
    return {};
  });
  return `is going to start from the leg on ${chosen.node}, without any writes that only ${lack} had`;
}

/** Returns the PersistentVolume, and the claim if the volume had one. */
function buildClaim({ metadata: { name }, spec }: Volume): object[] {
  if (spec.deleted || spec.persistentVolume === undefined) return [];
  const { fsType, ...settings } = spec.persistentVolume;
  const { accessModes, storageClassName, volumeMode } = settings;
  const capacity = { storage: String(spec.sizeBytes) };
  // Without a reference, Kubernetes would give a retained volume to any new claim.
  const claimRef = parseReference(spec.claim ?? `kube-system/${name}`);
  const matchExpressions = Object.keys(SHARED_TOPOLOGY).map((key) => ({ key, operator: 'Exists' }));
  const nodeAffinity = { required: { nodeSelectorTerms: [{ matchExpressions }] } };
  const csi = { driver: DRIVER, volumeHandle: name, fsType };
  const metadata = { name, annotations: { 'pv.kubernetes.io/provisioned-by': DRIVER } };
  const claim = { accessModes, storageClassName, volumeMode, resources: { requests: capacity } };
  return [
    build('PersistentVolume', metadata, { ...settings, capacity, claimRef, nodeAffinity, csi }),
    build('Namespace', { name: claimRef.namespace }),
    build('PersistentVolumeClaim', claimRef, { ...claim, volumeName: name }),
  ].slice(0, spec.claim === undefined ? 1 : undefined);
}

function buildSnapshots({ metadata, spec }: Volume): object[] {
  return Object.entries(spec.volumeSnapshots ?? {}).flatMap(([name, reference]) => {
    const volumeSnapshotRef = parseReference(reference);
    const source = { snapshotHandle: `${metadata.name}@${name}` };
    const content = { driver: DRIVER, deletionPolicy: 'Delete', source, volumeSnapshotRef };
    return [
      build('VolumeSnapshotContent', { name }, content),
      build('Namespace', { name: volumeSnapshotRef.namespace }),
      build('VolumeSnapshot', volumeSnapshotRef, { source: { volumeSnapshotContentName: name } }),
    ];
  });
}

function build(kind: string, metadata: object, spec?: object): object {
  const apiVersion = kind.includes('Snapshot') ? 'snapshot.storage.k8s.io/v1' : 'v1';
  return { apiVersion, kind, metadata, spec };
}

function parseReference(text: string) {
  const [namespace, name] = text.split('/');
  return { namespace, name };
}
