/*
 * Implements `--persistent` of `dmio attach` and `dmio detach` by enabling and disabling
 * dmiod-attach@NAME.service. The CLI does this itself, because the daemon cannot write to /etc.
 */

import { accessSync, constants, existsSync, mkdirSync, rmSync, writeFileSync } from 'node:fs';
import { ControlError, getErrorMessage } from '../../core/control/error.ts';
import { DEFAULT_CONTROL_SOCKET } from '../client/context.ts';
import { runProgramSync } from '../../daemon/host/os/programs.ts';

/** The directory of the unit's environment files, which are named after the devices. */
const SETTINGS_DIR = '/etc/dmiod/attach';

/**
 * Checks that the boot configuration of the device `name` can be changed. `control` is the path of
 * the daemon's control socket.
 * @throws ControlError with code `bad-argument` if the name cannot be part of a unit name, or
 *   `unsupported` if the daemon is not the systemd service or the user lacks the permission
 */
export function checkCanPersist(name: string, control: string): void {
  if (!/^[\w:.@-]+$/.test(name)) {
    throw new ControlError(
      'bad-argument',
      `cannot use --persistent with ${name}: a systemd unit needs a device name that consists of ` +
        'ASCII letters, digits and the characters : . @ _ -',
    );
  }
  if (!existsSync('/run/systemd/system') || control !== DEFAULT_CONTROL_SOCKET) {
    throw new ControlError(
      'unsupported',
      '--persistent works only with the daemon that systemd runs as dmiod.service. With another ' +
        `service manager, have it run at boot: dmio attach ${name}`,
    );
  }
  try {
    accessSync('/etc/systemd/system', constants.W_OK);
  } catch (error) {
    if ((error as NodeJS.ErrnoException).code !== 'EACCES') throw unwritableError(error);
    throw new ControlError('unsupported', '--persistent cannot write to /etc. Run dmio as root');
  }
}

/**
 * Checks that `enableAtBoot` can write its settings, so that a full disk is noticed before the device
 * is attached.
 * @throws ControlError with code `io`
 */
export function checkSpaceForSettings(): void {
  const probe = `${SETTINGS_DIR}/.probe`;
  try {
    mkdirSync(SETTINGS_DIR, { recursive: true });
    try {
      writeFileSync(probe, '\n', { flush: true });
    } finally {
      rmSync(probe, { force: true });
    }
  } catch (error) {
    throw unwritableError(error);
  }
}

function unwritableError(error: unknown): ControlError {
  const reason = `--persistent cannot write to /etc: ${getErrorMessage(error)}`;
  return new ControlError('io', `${reason}. For this boot only, omit --persistent`);
}

/**
 * Has systemd run `dmio attach NAME DEVICE OPTIONS` now and at every boot. Replaces any earlier
 * settings of the device.
 * @throws ControlError with code `io` if systemctl fails
 */
export function enableAtBoot(name: string, device: string, options: readonly string[]): void {
  mkdirSync(SETTINGS_DIR, { recursive: true });
  const text = `DEVICE=${device}\nOPTIONS="${options.join(' ')}"\n`;
  writeFileSync(`${SETTINGS_DIR}/${name}`, text, { flush: true });
  runSystemctl('enable', '--now', getUnitName(name));
}

export function isEnabledAtBoot(name: string): boolean {
  return runProgramSync('systemctl', ['--quiet', 'is-enabled', getUnitName(name)]).code === 0;
}

/**
 * Undoes `enableAtBoot`. The device should have been detached, because stopping the unit would
 * otherwise unmount it.
 * @throws ControlError with code `io` if systemctl fails
 */
export function disableAtBoot(name: string): void {
  runSystemctl('disable', '--now', getUnitName(name));
  rmSync(`${SETTINGS_DIR}/${name}`, { force: true });
}

function getUnitName(name: string): string {
  return `dmiod-attach@${name}.service`;
}

function runSystemctl(...args: readonly string[]): void {
  const { code, stderr, error } = runProgramSync('systemctl', ['--quiet', ...args]);
  if (code === 0) return;
  const reason = error?.message ?? stderr.trim();
  throw new ControlError('io', `systemctl ${args.join(' ')} failed: ${reason}`);
}
