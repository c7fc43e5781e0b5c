/**
 * The LVM check of `dmio doctor`, and the installation of the filter that fixes what it finds. The
 * udev rules keep LVM from activating a leg or a snapshot by itself, but LVM commands scan all disks
 * without consulting udev. If a mirror contains a physical volume, they find a duplicate of that
 * volume on every disk leg and on every attached snapshot.
 */
import { existsSync, readFileSync, realpathSync, renameSync, writeFileSync } from 'node:fs';
import { ControlError } from '../../../core/control/error.ts';
import { describeError } from '../../../daemon/host/os/system-error.ts';
import type { HostCheck } from './host-check.ts';
import {
  findProgram,
  readProgramOutput,
  runProgramSync,
} from '../../../daemon/host/os/programs.ts';
import { tryReadDir } from '../../../daemon/host/os/try-read.ts';

/** The links of all legs and snapshots, present or future. */
const HIDDEN_LINKS = ['^/dev/disk/by-id/dmiod-leg-', '^/dev/dmiod/.*@'];
/** LVM rejects a device if one of its names is rejected and none is accepted. */
const PATTERNS = HIDDEN_LINKS.map((link) => `"r|${link}|"`);
const FILTER_START = /^[^#\n]*\bglobal_filter\s*=\s*\[/m;
const INSTALL_COMMAND = 'dmio doctor --install-lvm-filter';
/** LVM also reads attached devices, which block while the daemon does not serve them. */
const LVM_TIMEOUT_MS = 20_000;

/**
 * Reports `bad` if LVM sees a physical volume on a leg or snapshot. Reports `warn` if LVM cannot be
 * queried, or if a mirror has a physical volume and the filter is incomplete. Returns no result if
 * LVM is not installed.
 */
export async function checkLvm(): Promise<readonly HostCheck[]> {
  const lvm = findProgram('lvm');
  if (lvm === undefined) return [];
  const name = 'LVM';
  const links = ['/dev/disk/by-id', '/dev/dmiod']
    .flatMap((dir) => tryReadDir(dir).map((link) => `${dir}/${link}`))
    .filter((link) => link.includes('/dmiod') && existsSync(link));
  const volumes = links.length === 0 ? [] : await listPhysicalVolumes(lvm);
  if (volumes === null) {
    const remedy =
      'run dmio doctor as root, while dmiod is running and no attached device has failed';
    return [{ name, verdict: 'warn', finding: 'cannot list the physical volumes', remedy }];
  }
  const seen = links.filter((link) => volumes.includes(realpathSync(link)));
  const visible = seen.filter((link) => HIDDEN_LINKS.some((text) => new RegExp(text).test(link)));
  const isComplete = seen.length === 0 || listMissingPatterns(lvm).length === 0;
  if (visible.length > 0) {
    const nodes = visible.map((link) => realpathSync(link)).sort();
    const finding = `LVM commands take these legs or snapshots for physical volumes: ${nodes.join(', ')}`;
    const remedy = isComplete
      ? 'remove the accept patterns that match them, such as "a|.*|", from global_filter in /etc/lvm'
      : `run: ${INSTALL_COMMAND}`;
    return [{ name, verdict: 'bad', finding, remedy }];
  }
  if (isComplete) {
    const finding = 'sees no physical volume on a leg or snapshot';
    return [{ name, verdict: 'ok', finding, remedy: null }];
  }
  const finding = "a mirror contains a physical volume, but LVM's filter is incomplete";
  return [{ name, verdict: 'warn', finding, remedy: `run: ${INSTALL_COMMAND}` }];
}

/**
 * Adds the missing patterns to the start of LVM's `global_filter`, in the file that defines the
 * filter, or else in lvmlocal.conf. Does nothing if the filter is complete.
 * @throws ControlError with code `unsupported` if LVM is not installed; with code `io` if the file
 *   cannot be changed or LVM does not accept the result. The configuration is then unchanged.
 */
export function installLvmFilter(): void {
  const lvm = findProgram('lvm');
  if (lvm === undefined)
    throw new ControlError('unsupported', 'LVM is not installed, so no filter is needed');
  const missing = listMissingPatterns(lvm).join(', ');
  if (missing === '') return;
  const dir = process.env['LVM_SYSTEM_DIR'] ?? '/etc/lvm';
  const read = (file: string): string => (existsSync(file) ? readFileSync(file, 'utf8') : '');
  const local = `${dir}/lvmlocal.conf`;
  try {
    const file = [local, `${dir}/lvm.conf`].find((path) => FILTER_START.test(read(path))) ?? local;
    const before = read(file);
    if (!FILTER_START.test(before) && readFilter(lvm) !== null)
      throw new Error('the existing filter is not a list in lvm.conf or lvmlocal.conf');
    replaceFile(file, addPatterns(before, missing));
    if (listMissingPatterns(lvm).length === 0) return;
    replaceFile(file, before);
    throw new Error(`LVM does not accept the changed ${file}`);
  } catch (error) {
    const remedy = `As root, add ${missing} to devices/global_filter in ${dir}`;
    const reason = describeError(error);
    throw new ControlError('io', `cannot install the LVM filter: ${reason}. ${remedy}`);
  }
}

function addPatterns(config: string, patterns: string): string {
  if (FILTER_START.test(config)) return config.replace(FILTER_START, `$& ${patterns},`);
  const comment = '# Hides the legs and snapshots of dmiod mirrors from LVM commands.';
  return `${config}\n${comment}\ndevices/global_filter = [ ${patterns} ]\n`;
}

/** Replaces a file atomically, because a host with a truncated LVM configuration may not boot. */
function replaceFile(path: string, text: string): void {
  const target = existsSync(path) ? realpathSync(path) : path;
  writeFileSync(`${target}.new`, text, { flush: true });
  renameSync(`${target}.new`, target);
}

function listMissingPatterns(lvm: string): readonly string[] {
  const filter = readFilter(lvm) ?? '';
  return PATTERNS.filter((pattern) => !filter.includes(pattern));
}

function readFilter(lvm: string): string | null {
  const args = ['lvmconfig', 'devices/global_filter'];
  const { code, stdout } = runProgramSync(lvm, args, { timeoutMs: LVM_TIMEOUT_MS });
  return code === 0 ? stdout : null;
}

async function listPhysicalVolumes(lvm: string): Promise<readonly string[] | null> {
  const columns = ['--noheadings', '--options', 'pv_name,vg_name,pv_attr,pv_fmt'];
  const result = await readProgramOutput(lvm, ['pvs', '--all', ...columns], LVM_TIMEOUT_MS);
  if (result?.code !== 0) return null;
  const output = result.stdout.toString();
  // `--all` also lists the devices that are not physical volumes. Those have no format.
  return [...output.matchAll(/^ *(\/\S+) .* lvm2 *$/gm)].flatMap(([, path = '']) =>
    existsSync(path) ? [realpathSync(path)] : [],
  );
}
