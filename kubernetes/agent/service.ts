/**
 * The CSI Node service, which the kubelet calls to give a pod its volume.
 *
 * Staging makes this node the primary, attaches the mirror and mounts its filesystem. Publishing
 * binds the result into a pod. The kubelet repeats calls, so each step first looks at what the node
 * already has, and the calls that change a volume run one at a time in its `stage` lane.
 */
import { mkdir, rm, rmdir, stat, statfs, writeFile } from 'node:fs/promises';
import { basename, dirname } from 'node:path';
import * as z from 'zod';

import { toTopologyValue } from '../api/names.ts';
import { NODE_TOPOLOGY_KEY, SHARED_TOPOLOGY } from '../api/resources.ts';
import { capability, capacityRange, defineMethod, objectName, required } from '../csi/server.ts';
import type { Capability, Service } from '../csi/server.ts';
import { summarize } from '../rules/cluster.ts';
import { DriverError } from '../rules/error.ts';
import { updateAsPrimary } from '../rules/protocol.ts';
import { FILESYSTEM_FAILED, mayFormat } from '../rules/volume.ts';
import { explainError, log } from '../runtime.ts';
import { findDeviceMount, findMount, formatIfBlank, growFilesystem, run, unmount } from './host.ts';
import { checkExt4, hasFilesystemFailed, hasSignature, readDeviceBytes } from './host.ts';
import { LocalVolume, toLaneKey, type AgentContext } from './volume.ts';
import { ignore, isOperationalError } from '../../core/base/expected-errors.ts';
import { listMounts, type Mount } from '../../daemon/host/os/mounts.ts';
import { toSpace } from '../../daemon/host/os/space.ts';

const CAPABILITIES = [
  'STAGE_UNSTAGE_VOLUME',
  'GET_VOLUME_STATS',
  'VOLUME_CONDITION',
  'EXPAND_VOLUME',
  'SINGLE_NODE_MULTI_WRITER',
];
const UNSTAGE = { volumeId: objectName, stagingTargetPath: required };
const STAGE = { ...UNSTAGE, volumeCapability: capability };
const PUBLISH = { ...STAGE, targetPath: required, readonly: z.boolean().default(false) };
const INSPECT = { volumeId: objectName, volumePath: required };

/** Returns the methods of the service. */
export function createNodeService(context: AgentContext): Service {
  const { scheduler, options } = context;
  const inLane = <T>(name: string, task: () => Promise<T>) =>
    scheduler.enqueue(toLaneKey(name, 'stage'), task);
  return {
    NodeGetInfo: () => ({
      nodeId: options.nodeName,
      accessibleTopology: {
        segments: { [NODE_TOPOLOGY_KEY]: toTopologyValue(options.nodeName), ...SHARED_TOPOLOGY },
      },
    }),
    NodeGetCapabilities: () => ({ capabilities: CAPABILITIES.map((type) => ({ rpc: { type } })) }),
    NodeStageVolume: defineMethod(STAGE, ({ volumeId, stagingTargetPath, volumeCapability }) =>
      inLane(volumeId, async () => {
        await stage(context, volumeId, stagingTargetPath, volumeCapability);
      }),
    ),
    NodeUnstageVolume: defineMethod(UNSTAGE, async ({ volumeId, stagingTargetPath }) => {
      await inLane(volumeId, async () => {
        await unmount(stagingTargetPath);
        await context.attacher.detach(volumeId);
      });
      // The next node can then stage the volume at once. After a failure, a later pass does this.
      await scheduler
        .enqueue(toLaneKey(volumeId, 'role'), () => new LocalVolume(context, volumeId).updateRole())
        .catch((error: unknown) => log.warn({ volume: volumeId }, explainError(error)));
    }),
    NodePublishVolume: defineMethod(PUBLISH, (request) =>
      inLane(request.volumeId, () => publish(context, request)),
    ),
    NodeUnpublishVolume: defineMethod({ volumeId: required, targetPath: required }, (request) =>
      inLane(request.volumeId, () => unpublish(request.targetPath)),
    ),
    NodeGetVolumeStats: defineMethod(INSPECT, async ({ volumeId, volumePath }) => ({
      ...(await measure(volumePath)),
      volumeCondition: describeCondition(context, volumeId),
    })),
    NodeExpandVolume: defineMethod(
      { ...INSPECT, capacityRange: capacityRange.prefault({}) },
      ({ volumePath, capacityRange: range }) => expand(volumePath, range.requiredBytes),
    ),
  };
}

/** Attaches the volume and mounts its filesystem, if it has one. Returns what to bind to a pod. */
async function stage(
  context: AgentContext,
  name: string,
  path: string,
  { mount }: Capability,
): Promise<string> {
  const { attacher } = context;
  const local = new LocalVolume(context, name);
  const { volume, mirror } = await local.acquire();
  let device = attacher.find(mirror);
  if (hasFilesystemFailed(device)) {
    // A new mount would share the failed superblock for as long as a pod has the old mount.
    if (isPublished(path)) throw new DriverError('ABORTED', FILESYSTEM_FAILED);
    device = undefined;
  }
  if (device === undefined) {
    // A mount that is still there belongs to an earlier mirror, and only returns errors.
    await unmount(path);
    await attacher.detach(name);
    device = await attacher.attach(name);
    // The flag of a read-only publication outlives its attachment.
    await run('blockdev', '--setrw', device);
    if (volume.status.filesystemFailed)
      await updateAsPrimary(local, mirror.epoch, () => ({ filesystemFailed: false }));
  }
  if (mount === undefined || findMount(path) === undefined) {
    try {
      if (mayFormat(volume)) {
        if (mount !== undefined) await formatIfBlank(device, mount.fsType);
        await updateAsPrimary(local, mirror.epoch, () => ({ formatMarker: '' }));
      }
      if (mount === undefined) return device;
      await checkAndMount(name, device, path, mount);
    } catch (error) {
      // The kubelet may never unstage a volume that it could not stage.
      await attacher.detach(name).catch(ignore(isOperationalError));
      throw error;
    }
  }
  // A restored volume can be larger than its filesystem, even if an earlier call has mounted it.
  if (!mount.mountFlags.includes('ro'))
    await growFilesystem({ source: device, mountPoint: path, type: mount.fsType });
  return path;
}

async function checkAndMount(
  name: string,
  device: string,
  path: string,
  { fsType, mountFlags }: NonNullable<Capability['mount']>,
): Promise<void> {
  // A restored volume has the UUID of its source, which XFS would refuse.
  const flags = ['defaults', ...mountFlags, ...(fsType === 'xfs' ? ['nouuid'] : [])];
  const isMounted = findDeviceMount(device) !== undefined;
  await mkdir(path, { recursive: true });
  try {
    // XFS checks itself during the mount.
    if (fsType === 'ext4' && !isMounted && !flags.includes('ro')) await checkExt4(device);
    await run('mount', '-t', fsType, '-o', flags.join(','), device, path);
  } catch (error) {
    if (await hasSignature(device)) throw error;
    throw new DriverError(
      'FAILED_PRECONDITION',
      `refusing to run mkfs, because volume ${name} is not new, but its filesystem is unreadable ` +
        `(${explainError(error)}). Repair the filesystem, restore a snapshot, or create another claim`,
    );
  }
}

async function publish(
  context: AgentContext,
  request: z.output<z.ZodObject<typeof PUBLISH>>,
): Promise<void> {
  const { volumeId, stagingTargetPath, targetPath, volumeCapability } = request;
  // The kubelet skips NodeStageVolume if it believes that the volume is still staged, for example
  // when a pod returns to a node that has been deposed meanwhile.
  const source = await stage(context, volumeId, stagingTargetPath, volumeCapability);
  if (findMount(targetPath) !== undefined) return;
  if (volumeCapability.accessMode.mode === 'SINGLE_NODE_SINGLE_WRITER' && isPublished(source))
    throw new DriverError('FAILED_PRECONDITION', `another pod is using volume ${volumeId}`);
  const isBlock = volumeCapability.mount === undefined;
  await mkdir(isBlock ? dirname(targetPath) : targetPath, { recursive: true });
  if (isBlock) await writeFile(targetPath, '', { flag: 'a' });
  const isReadOnly = request.readonly || volumeCapability.accessMode.mode.endsWith('READER_ONLY');
  // A read-only mount of a device node does not prevent writes to the device.
  if (isBlock && ((await run('blockdev', '--getro', source)) === '1') !== isReadOnly) {
    if (isPublished(source))
      throw new DriverError(
        'FAILED_PRECONDITION',
        `all pods of ${volumeId} must agree on readOnly`,
      );
    await run('blockdev', isReadOnly ? '--setro' : '--setrw', source);
  }
  // Making a bind mount read-only clears the flags that are not repeated, such as noexec.
  const flags = isReadOnly ? [...(volumeCapability.mount?.mountFlags ?? []), 'ro'] : [];
  await run('mount', '-o', ['bind', ...flags].join(','), source, targetPath);
}

/** Returns true if `source`, a staging directory or a device node, is bound to another path. */
function isPublished(source: string): boolean {
  const staged = findMount(source);
  return listMounts().some(({ device, mountPoint, root }) =>
    staged === undefined
      ? device === findMount('/dev')?.device && root === `/${basename(source)}`
      : device === staged.device && mountPoint !== staged.mountPoint,
  );
}

/** Returns the CSI message VolumeCondition for a volume that is mounted on this node. */
function describeCondition({ api, options }: AgentContext, name: string): object {
  const volume = api.volumes.get(name);
  if (volume?.status.primary !== options.nodeName || !volume.status.staged)
    return { abnormal: true, message: 'The volume is not attached to this node. Replace the pod' };
  const { state, message } = summarize(volume, api.getNodes());
  return { abnormal: state !== 'Healthy', message };
}

async function unpublish(path: string): Promise<void> {
  await unmount(path);
  const stats = await stat(path).catch(ignore(['ENOENT']));
  await (stats?.isDirectory() === true ? rmdir(path) : rm(path, { force: true }));
}

function requireMount(path: string): Mount {
  const mount = findMount(path);
  if (mount === undefined) throw new DriverError('NOT_FOUND', `no volume is mounted at ${path}`);
  return mount;
}

async function measure(path: string): Promise<object> {
  // stat() fails on an XFS that has shut down.
  if (requireMount(path).type !== 'xfs' && (await stat(path)).isBlockDevice())
    return { usage: [{ unit: 'BYTES', total: await readDeviceBytes(path) }] };
  const stats = await statfs(path);
  const { totalBytes, usedBytes, freeBytes } = toSpace(stats);
  const bytes = { total: totalBytes, used: usedBytes, available: freeBytes };
  const inodes = { total: stats.files, used: stats.files - stats.ffree, available: stats.ffree };
  return {
    usage: [
      { unit: 'BYTES', ...bytes },
      { unit: 'INODES', ...inodes },
    ],
  };
}

async function expand(path: string, requiredBytes: number): Promise<object> {
  const mount = requireMount(path);
  const isBlock = (await stat(path)).isBlockDevice();
  const capacityBytes = await readDeviceBytes(isBlock ? path : mount.source);
  if (capacityBytes < requiredBytes)
    throw new DriverError('ABORTED', `the device at ${path} still has ${capacityBytes} bytes`);
  // The first mount of the device is the staging mount, which is writable even if `path` is not.
  if (!isBlock) await growFilesystem(findDeviceMount(mount.source) ?? mount);
  return { capacityBytes };
}
