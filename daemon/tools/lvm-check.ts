/**
 * The LVM check of `dmio doctor`. The udev rules keep LVM from activating a leg by itself, but LVM
 * commands scan all disks without consulting udev. If a mirror contains a physical volume, they
 * find a duplicate of that volume on every disk leg.
 */
import { spawnSync } from 'node:child_process';
import { existsSync, realpathSync } from 'node:fs';
import { findProgram } from '../attach/nbd-client.ts';
import { tryReadDir } from '../os/disk-users.ts';
import type { HostCheck } from './host-check.ts';

const LINK_DIR = '/dev/disk/by-id';
const LINK_PREFIX = 'dmiod-leg-';
/** Rejects every leg, present or future. LVM rejects a device if any of its names matches. */
const REJECT_LEGS = `"r|^${LINK_DIR}/${LINK_PREFIX}|"`;
/** LVM also reads attached devices, which block while the daemon is stopped. */
const LVM_TIMEOUT_MS = 20_000;

/**
 * Reports `bad` if LVM sees a physical volume on a leg, and `warn` if LVM cannot be queried.
 * Returns no result if LVM is not installed.
 */
export function checkLvm(): readonly HostCheck[] {
  const lvm = findProgram('lvm');
  if (lvm === undefined) return [];
  const name = 'LVM';
  const legs = tryReadDir(LINK_DIR)
    .filter((link) => link.startsWith(LINK_PREFIX) && existsSync(`${LINK_DIR}/${link}`))
    .map((link) => realpathSync(`${LINK_DIR}/${link}`));
  const volumes = legs.length === 0 ? [] : listPhysicalVolumes(lvm);
  if (volumes === null) {
    const remedy = 'run dmio doctor as root, while dmiod is running';
    return [{ name, verdict: 'warn', finding: 'cannot list the physical volumes', remedy }];
  }
  const visible = legs.filter((leg) => volumes.includes(leg)).sort();
  if (visible.length === 0) {
    return [{ name, verdict: 'ok', finding: 'sees no physical volume on a leg', remedy: null }];
  }
  const finding = `LVM commands take these legs for physical volumes: ${visible.join(', ')}`;
  return [{ name, verdict: 'bad', finding, remedy: formatRemedy(lvm) }];
}

/** Returns the real paths of all physical volumes, including duplicates, or null if LVM fails. */
function listPhysicalVolumes(lvm: string): readonly string[] | null {
  const columns = ['--noheadings', '--options', 'pv_name,vg_name,pv_attr,pv_fmt'];
  const output = runLvm(lvm, 'pvs', '--all', ...columns);
  if (output === null) return null;
  // `--all` also lists the devices that are not physical volumes. Those have no format.
  return [...output.matchAll(/^ *(\/\S+) .* lvm2 *$/gm)].flatMap(([, path = '']) =>
    existsSync(path) ? [realpathSync(path)] : [],
  );
}

/** Returns a command that sets the filter, or instructions if the host already has its own filter. */
function formatRemedy(lvm: string): string {
  if (runLvm(lvm, 'lvmconfig', 'devices/global_filter') === null) {
    return `run: echo 'devices/global_filter = [ ${REJECT_LEGS} ]' >> /etc/lvm/lvmlocal.conf`;
  }
  return (
    `add ${REJECT_LEGS} to global_filter in /etc/lvm/lvm.conf or lvmlocal.conf, and remove ` +
    'the accept patterns that match a leg, such as "a|.*|"'
  );
}

/** Returns the output of an LVM command, or null if the command fails or times out. */
function runLvm(lvm: string, ...args: readonly string[]): string | null {
  const options = { encoding: 'utf8', timeout: LVM_TIMEOUT_MS, killSignal: 'SIGKILL' } as const;
  const { status, stdout } = spawnSync(lvm, args, options);
  return status === 0 ? stdout : null;
}
