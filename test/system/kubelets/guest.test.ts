// Scenarios that need a real nbd device. They share one cluster, because the guest starts slowly.
import { existsSync } from 'node:fs';

import { Cluster, GUEST, NODES } from './cluster.ts';
import { Writer } from './writer.ts';

const cluster = new Cluster({ image: 'guest', nodeGraceSeconds: 50 });
const options = { size: '320Mi', pauseSeconds: 1 };
const ext4 = new Writer(cluster, 'ext4', options);
const xfs = new Writer(cluster, 'xfs', { ...options, storageClass: 'xfs' });
const block = new Writer(cluster, 'block', { ...options, isBlock: true });
const writers = [ext4, xfs, block];
let hasFinished = false;

beforeAll(async () => {
  await cluster.start();
  await cluster.startGuest();
  await cluster.apply({
    apiVersion: 'storage.k8s.io/v1',
    kind: 'StorageClass',
    metadata: { name: 'xfs' },
    provisioner: 'csi.dmiod.io',
    volumeBindingMode: 'WaitForFirstConsumer',
    allowVolumeExpansion: true,
    parameters: { 'csi.storage.k8s.io/fstype': 'xfs' },
  });
});
afterAll(() => cluster.stop(!hasFinished));

/** Waits for further writes, and checks that each pod has started once and has had no error. */
async function expectUndisturbed(): Promise<void> {
  await Promise.all(writers.map((writer) => writer.waitForWrites()));
  expect(writers.flatMap((writer) => writer.countEvents('found'))).toEqual([1, 1, 1]);
  expect(writers.flatMap((writer) => writer.countEvents('failed'))).toEqual([0, 0, 0]);
}

it('keeps pods away from the nodes without the nbd module', async () => {
  const condition = '{.items[*].status.conditions[?(@.type=="CanAttach")].status}';
  const expected = existsSync('/sys/module/nbd') ? 'True True True True' : 'False False False True';
  expect(await cluster.kubectl('get', 'dmiodnodes', `-o=jsonpath=${condition}`)).toBe(expected);
  if (expected.startsWith('True')) await cluster.scheduleOn(GUEST);
  await ext4.start();
  expect(ext4.node).toBe(GUEST);
  // The stand-in for the provisioner gives a PersistentVolume no node affinity.
  await cluster.scheduleOn(GUEST);
});

it('provides ext4, XFS and a raw block volume on nbd devices', async () => {
  for (const writer of [xfs, block]) await writer.start();
  expect(await ext4.run('grep /v0 /proc/mounts')).toMatch(/^\/dev\/nbd\d+ \/v0 ext4 /);
  expect(await xfs.run('grep /v0 /proc/mounts')).toMatch(/^\/dev\/nbd\d+ \/v0 xfs /);
  // 0x2b is the major number of the nbd driver.
  expect(await block.run('stat -c %t /v0')).toBe('2b\n');
});

it('expands each volume while its pod writes', async () => {
  await cluster.waitUntilHealthy();
  const patch = JSON.stringify({ spec: { resources: { requests: { storage: '640Mi' } } } });
  await cluster.kubectl('patch', 'pvc', ...writers.flatMap((w) => w.claimNames), '-p', patch);
  await cluster.waitUntil('the claims have grown', async () =>
    (await cluster.listClaims()).every(({ status }) => status?.capacity?.['storage'] === '640Mi'),
  );
  for (const writer of [ext4, xfs]) {
    expect(Number(await writer.run("df -Pm /v0 | awk 'END { print $2 }'"))).toBeGreaterThan(500);
  }
  expect(Number(await block.run('blockdev --getsize64 /v0'))).toBe(640 * 2 ** 20);
  await expectUndisturbed();
});

it('replaces the node pods one after another without an I/O error', async () => {
  const oldPod = await cluster.findNodePod(GUEST);
  await cluster.kubectl('--namespace=dmiod', 'rollout', 'restart', 'daemonset/dmiod-node');
  await cluster.waitForDriver();
  expect((await cluster.findNodePod(GUEST))?.metadata?.uid).not.toBe(oldPod?.metadata?.uid);
  await cluster.waitUntilHealthy();
  await expectUndisturbed();
});

it('unmounts the volumes of a deposed primary, and stages them there again', async () => {
  // Only the guest can stage a volume, so the pods stay pending while other nodes take over.
  await cluster.control('disconnect', GUEST);
  await cluster.waitUntil('other nodes have taken over', async () =>
    (await cluster.listVolumes()).every(({ status }) => NODES.includes(status.primary)),
  );
  await cluster.scheduleOn();
  await cluster.control('reconnect', GUEST);
  await cluster.waitUntilHealthy();
  await cluster.waitUntil('the guest has unmounted and detached the volumes', async () => {
    const script = 'grep /dev/nbd /proc/mounts; cat /sys/block/nbd*/pid || true';
    return (await cluster.runInDriver(GUEST, 'agent', `set +e; ${script}`)) === '';
  });

  const allowed = cluster.scheduleOn(GUEST);
  await Promise.all(writers.map((writer) => writer.restartBy(() => allowed)));
  expect(writers.flatMap((writer) => writer.findLostWrites())).toEqual([]);
});

it('unmounts a filesystem when the node shuts down without a drain', async () => {
  const { metadata, spec } = await ext4.readVolume();
  await cluster.runInDriver(
    GUEST,
    'agent',
    'nsenter -t 1 -m systemd-run --on-active=2 --timer-property=AccuracySec=1 systemctl poweroff',
  );
  await cluster.waitUntil(
    'the guest is off',
    async () => (await cluster.runOnNode('n0', 'pgrep -f "[u]mid=" || true')) === '',
  );
  const leg = spec.legs.find(({ node }) => node !== GUEST);
  const script = `dumpe2fs -h /var/lib/dmiod-csi/legs/${metadata.name}.${leg?.id}`;
  expect(await cluster.runOnNode(leg?.node ?? '', script)).not.toContain('needs_recovery');
  hasFinished = true;
});
