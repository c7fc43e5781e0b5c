/*
 * `dmio detach` disconnects a local /dev/nbdN from a device of the daemon, and can unmount the
 * filesystems on that /dev/nbdN first.
 */

import { basename } from 'node:path';
import { setTimeout as sleep } from 'node:timers/promises';
import { Option, type Command } from 'commander';
import { ControlError, escapeControlChars } from '../../core/control/error.ts';
import type { DetachReport } from '../../core/control/status.ts';
import { splitSnapshotName } from '../../core/control/name.ts';
import { reflow } from '../../core/control/reflow.ts';
import { CommandContext, parseCountOption, withExample } from '../client/context.ts';
import { listAttachedSnapshots, recordUnmounts } from '../client/mounted-snapshots.ts';
import { checkCanPersist, disableAtBoot, isEnabledAtBoot } from './persistent.ts';
import { unmountSnapshotsOn } from './snapshot-mount.ts';
import { tryReadDir, tryReadFile } from '../../daemon/host/os/try-read.ts';
import { runProgramSync } from '../../daemon/host/os/programs.ts';

/**
 * Delay between attempts with `--unmount`. Retries are needed at shutdown, when the processes that
 * use the filesystem are being stopped at the same time.
 */
const RETRY_MS = 250;
const DEFAULT_TIMEOUT_SECONDS = 60;
const HOLDER_POLL_MS = 1000;
/** The time that a container or service which is already stopping gets to exit. */
const NAMESPACE_GRACE_MS = 2000;
const MAX_LISTED_HOLDERS = 8;

interface DetachOptions {
  all?: boolean;
  force?: boolean;
  persistent?: boolean;
  unmount?: boolean;
  timeout?: number;
  /** Unmounts whatever can be unmounted, because a refusal would leave the filesystems dirty. */
  shutdown?: boolean;
}

/**
 * Registers `dmio detach`, which takes either one target (a device name or a /dev/nbdN) or `--all`,
 * and prints each /dev/nbdN that was detached. With `--all`, the command detaches the devices
 * concurrently, and reports only the first error if any of them fails.
 */
export function addDetach(program: Command): void {
  const command = program
    .command('detach')
    .summary('detach a device from /dev/nbdN')
    .description(
      reflow(`
        Disconnect a /dev/nbdN that was set up by "dmio attach". The device keeps running and stays
        available to other NBD clients. The command fails if the /dev/nbdN is mounted or otherwise in
        use.

        With --unmount, nothing is unmounted while a process has a file open on one of the filesystems.
        If a container or a service would keep one mounted in its own mount namespace, the command names
        the processes and fails without waiting for the timeout.
      `),
    )
    .argument(
      '[NAME|/dev/nbdN]',
      'a device name, to detach all of its attachments, or a single /dev/nbdN',
    )
    .option('--all', 'detach everything that was attached with "dmio attach"')
    .option(
      '--force',
      'disconnect without a flush even if the device is in use; its I/O then fails',
    )
    .option('--persistent', 'also stop attaching the device at boot')
    .option(
      '--unmount',
      'first unmount filesystems and stop LVM, LUKS and md devices on top, and retry while they are busy',
    )
    .option(
      '--timeout <SECONDS>',
      'with --unmount, how long to keep retrying (default: 60)',
      parseCountOption,
    )
    .addOption(new Option('--shutdown').hideHelp());
  withExample(command, 'dmio detach data', 'dmio detach data --unmount --persistent');
  command.action(async (target: string | undefined, options: DetachOptions) => {
    if ((target === undefined) !== (options.all === true)) {
      command.error('error: specify either one device or --all');
    }
    if (options.persistent === true && target?.startsWith('/') !== false) {
      command.error('error: --persistent requires a device name');
    }
    if (options.force === true && options.unmount === true) {
      command.error('error: --force cannot be used with --unmount');
    }
    if (options.timeout !== undefined && options.unmount !== true) {
      command.error('error: --timeout requires --unmount');
    }
    const context = new CommandContext(command);
    const detached =
      options.persistent === true
        ? await detachPersistently(context, target ?? '', options)
        : await detachAll(
            context,
            target === undefined ? await listManagedAttachments(context) : [target],
            options,
          );
    context.print(
      { detached },
      detached.map((device) => `detached ${device}`),
    );
  });
}

/** Registers the hidden command `dmio leave-peers`, which dmiod-peers.service runs at shutdown. */
export function addLeavePeers(program: Command): void {
  const command = program
    .command('leave-peers', { hidden: true })
    .description("detach all volumes, hand them over or stop them, and withdraw this host's legs");
  command.action(async () => {
    const context = new CommandContext(command);
    try {
      const { devices } = await context.call('status', {});
      const attached = devices
        .filter(({ forward, legs }) => forward ?? legs.some(({ leg }) => leg.startsWith('peer://')))
        .flatMap((volume) => volume.attached);
      await detachAll(context, attached, { unmount: true, shutdown: true });
    } finally {
      context.printWarnings((await context.call('leave-peers', {})).warnings);
    }
  });
}

async function detachAll(
  context: CommandContext,
  targets: readonly string[],
  options: DetachOptions,
): Promise<readonly string[]> {
  // A snapshot that is in use at shutdown stays protected.
  const snapshots = options.shutdown === true ? [] : await listAttachedSnapshots(context);
  const reports = targets.map((target) =>
    options.unmount === true
      ? unmountAndDetach(context, target, options)
      : context.call('detach', { target, force: options.force }),
  );
  // Let every target finish before an error ends the process.
  await Promise.allSettled(reports);
  await recordUnmounts(context, snapshots);
  return (await Promise.all(reports)).flatMap((report) => report.detached);
}

/**
 * Detaches a device and stops attaching it at boot. A device that is set up for boot need not be
 * attached or exist, so that the setup can also be undone after `dmio remove`.
 */
async function detachPersistently(
  context: CommandContext,
  name: string,
  options: DetachOptions,
): Promise<readonly string[]> {
  checkCanPersist(name, context.control);
  const detached = await detachAll(context, [name], options).catch((error: unknown) => {
    const isDetached = error instanceof ControlError && error.code === 'no-device';
    if (isDetached && isEnabledAtBoot(name)) return [];
    throw error;
  });
  disableAtBoot(name);
  return detached;
}

/**
 * Returns each /dev/nbdN that `dmio attach` set up. Devices that were connected manually with
 * nbd-client are left alone.
 */
async function listManagedAttachments(context: CommandContext): Promise<readonly string[]> {
  const { attached } = await context.call('attached', {});
  return attached.filter(({ byHand }) => !byHand).map(({ device }) => device);
}

/**
 * Unmounts the filesystems on `target` (a device name or a /dev/nbdN) and detaches the target,
 * repeating both steps while the target is busy. Errors of umount are ignored. Nothing is unmounted
 * from a manual attachment, which is a /dev/nbdN that a user connected with nbd-client.
 *
 * This process runs umount itself, because the daemon may be in a different mount namespace.
 * @throws ControlError with code `busy` after the timeout or as `waitForHolders`, or any other error
 *   from the daemon immediately.
 */
async function unmountAndDetach(
  context: CommandContext,
  target: string,
  { timeout = DEFAULT_TIMEOUT_SECONDS, shutdown = false }: DetachOptions,
): Promise<DetachReport> {
  const deadlineMs = performance.now() + timeout * 1000;
  const listAttachments = async () =>
    (await context.call('attached', {})).attached.filter(
      // The daemon does not detach manual attachments, so their filesystems must stay mounted.
      ({ device, name, byHand }) => !byHand && (device === target || name === target),
    );
  // Without a running device, umount would block for the whole dead-connection timeout.
  const isDead = async ({ name, connections }: { name: string; connections: number }) =>
    connections === 0 && (await hasFailed(context, name));
  const before = await listAttachments();
  for (const attachment of shutdown ? [] : before)
    if (!(await isDead(attachment))) await waitForHolders(attachment.device, deadlineMs);
  for (;;) {
    const attached = await listAttachments();
    let forced: DetachReport | undefined;
    for (const attachment of attached) {
      const { device, name, mounts } = attachment;
      if (await isDead(attachment))
        forced = await context.call('detach', { target: device, force: true });
      if (shutdown) stopLoopDevices(device, mounts);
      // Unmount in reverse order, because a later mount can cover an earlier one. If umount fails,
      // the detach below reports that the device is busy.
      for (const path of [...mounts].reverse()) runProgramSync('umount', [path]);
      if (splitSnapshotName(name).snapshot !== null) await unmountSnapshotsOn(device);
      stopStackedDevices(device);
    }
    if (forced !== undefined) {
      const reason = 'its device has failed, so recent writes may be lost';
      throw new ControlError(
        'io',
        `${forced.detached.join(', ')} was detached, but ${reason}. Check the filesystem before you mount it again`,
      );
    }
    try {
      return await context.call('detach', { target });
    } catch (error) {
      const isBusy = error instanceof ControlError && error.code === 'busy';
      if (!isBusy) throw error;
      if (performance.now() >= deadlineMs) {
        const left = attached.flatMap(({ mounts }) => mounts);
        const gone = before.flatMap(({ mounts }) => mounts).filter((path) => !left.includes(path));
        if (gone.length === 0) throw error;
        throw new ControlError('busy', `unmounted ${gone.join(', ')}, but ${error.message}`);
      }
    }
    await sleep(RETRY_MS);
  }
}

/**
 * Waits until no process is known to keep a filesystem on `device` in use, so that the command does not
 * unmount some filesystems and then fail.
 * @throws ControlError with code `busy` at the deadline, or soon if another mount namespace is the cause
 */
async function waitForHolders(device: string, deadlineMs: number): Promise<void> {
  const { findMountHolders } = await import('../../daemon/host/os/mount-holders.ts');
  const startMs = performance.now();
  for (;;) {
    const { inOtherNamespaces, withOpenFiles } = findMountHolders(`/sys/block/${basename(device)}`);
    const isElsewhere = inOtherNamespaces.length > 0;
    const holders = isElsewhere ? inOtherNamespaces : withOpenFiles;
    if (holders.length === 0) return;
    const limitMs = isElsewhere ? startMs + NAMESPACE_GRACE_MS : Infinity;
    if (performance.now() >= Math.min(deadlineMs, limitMs)) {
      const more = holders.length - MAX_LISTED_HOLDERS;
      const names = `${holders.slice(0, MAX_LISTED_HOLDERS).join(', ')}${more > 0 ? ` and ${more} more` : ''}`;
      const reason = isElsewhere
        ? `is also mounted in another mount namespace, by ${names}. Stop that container or service`
        : `is in use by ${names}. End that use`;
      throw new ControlError(
        'busy',
        `cannot detach ${device}, and nothing was unmounted: its filesystem ${escapeControlChars(reason)}, and try again`,
      );
    }
    await sleep(HOLDER_POLL_MS);
  }
}

async function hasFailed(context: CommandContext, name: string): Promise<boolean> {
  const { devices } = await context.call('status', { name: splitSnapshotName(name).device });
  return devices.some(({ state }) => state === 'failed');
}

/**
 * Unmounts and stops the device-mapper and md devices that are stacked on `device`, such as logical
 * volumes, from the top down. Nothing else stops those at shutdown. If `device` is a loop device, it is
 * stopped too. Errors are ignored.
 */
function stopStackedDevices(device: string): void {
  const run = (program: string, ...args: string[]): string => runProgramSync(program, args).stdout;
  // lsblk lists each device before the devices that are stacked on it.
  const lines = run('lsblk', '--raw', '--noheadings', '--output=KNAME', device).split('\n');
  for (const name of lines.filter((line) => /^(dm-\d+|md\d+|loop.+)$/.test(line)).reverse()) {
    const path = `/dev/${name}`;
    run('umount', '--all-targets', path);
    if (name.startsWith('md')) run('mdadm', '--stop', path);
    else if (name.startsWith('dm-')) run('dmsetup', 'remove', path);
    else if (/^loop\d+$/.test(name)) run('losetup', '--detach', path);
  }
}

/**
 * Unmounts and detaches the loop devices on `device`, or on a file below one of its `mounts`. systemd
 * detaches loop devices only after the daemon has stopped. Errors are ignored.
 */
function stopLoopDevices(device: string, mounts: readonly string[]): void {
  for (const name of tryReadDir('/sys/block')) {
    const file = tryReadFile(`/sys/block/${name}/loop/backing_file`) ?? '';
    const isOnDevice = file.replace(/p\d+$/, '') === device;
    if (isOnDevice || mounts.some((path) => file.startsWith(`${path}/`)))
      stopStackedDevices(`/dev/${name}`);
  }
}
