/*
 * `dmio detach` disconnects a local /dev/nbdN from a device of the daemon, and can unmount the
 * filesystems on that /dev/nbdN first.
 */

import { spawnSync } from 'node:child_process';
import { setTimeout as sleep } from 'node:timers/promises';
import type { Command } from 'commander';
import { ControlError } from '../../core/control/error.ts';
import type { DetachReport } from '../../core/control/status.ts';
import { reflow } from '../../core/control/reflow.ts';
import { CommandContext, parseCountOption, withExample } from '../context.ts';

/**
 * Delay between attempts with `--unmount`. Retries are needed at shutdown, when the processes that
 * use the filesystem are being stopped at the same time.
 */
const RETRY_MS = 250;
const DEFAULT_TIMEOUT_SECONDS = 60;

interface DetachOptions {
  all?: boolean;
  unmount?: boolean;
  timeout?: number;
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
      `),
    )
    .argument(
      '[NAME|/dev/nbdN]',
      'a device name, to detach all of its attachments, or a single /dev/nbdN',
    )
    .option('--all', 'detach everything that was attached with "dmio attach"')
    .option('--unmount', 'unmount filesystems first, and retry while they are busy')
    .option(
      '--timeout <SECONDS>',
      'with --unmount, how long to keep retrying (default: 60)',
      parseCountOption,
    );
  withExample(command, 'dmio detach data', 'dmio detach /dev/nbd3 --unmount');
  command.action(async (target: string | undefined, options: DetachOptions) => {
    if ((target === undefined) !== (options.all === true)) {
      command.error('error: specify either one device or --all');
    }
    if (options.timeout !== undefined && options.unmount !== true) {
      command.error('error: --timeout requires --unmount');
    }
    const context = new CommandContext(command);
    const targets = target === undefined ? await listManagedAttachments(context) : [target];
    const reports = targets.map((nbdTarget) =>
      options.unmount === true
        ? unmountAndDetach(context, nbdTarget, options.timeout ?? DEFAULT_TIMEOUT_SECONDS)
        : context.call('detach', { target: nbdTarget }),
    );
    const detached = (await Promise.all(reports)).flatMap((report) => report.detached);
    context.print(
      { detached },
      detached.map((device) => `detached ${device}`),
    );
  });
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
 * @throws ControlError with code `busy` after `timeoutSeconds`, or any other error from the daemon
 *   immediately.
 */
async function unmountAndDetach(
  context: CommandContext,
  target: string,
  timeoutSeconds: number,
): Promise<DetachReport> {
  const deadlineMs = performance.now() + timeoutSeconds * 1000;
  for (;;) {
    const { attached } = await context.call('attached', {});
    for (const { device, name, mounts, byHand } of attached) {
      // Unmount only the attachments that match the target. Skip manual attachments, because the
      // daemon does not detach them and their filesystems must stay mounted.
      if (byHand || (device !== target && name !== target)) continue;
      // Unmount in reverse order, because a later mount can cover an earlier one. If umount fails,
      // the detach below reports that the device is busy.
      for (const path of [...mounts].reverse()) spawnSync('umount', [path], { stdio: 'ignore' });
    }
    try {
      return await context.call('detach', { target });
    } catch (error) {
      const isBusy = error instanceof ControlError && error.code === 'busy';
      if (!isBusy || performance.now() >= deadlineMs) throw error;
    }
    await sleep(RETRY_MS);
  }
}
