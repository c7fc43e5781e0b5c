// Lists the external programs that the tests need, and checks for them before a test run. A missing
// program never causes a silently skipped test. As root, the check installs the Debian package. For
// other users, the check fails and prints the apt-get command to run.
import { spawnSync } from 'node:child_process';
import { accessSync, constants, existsSync, mkdirSync } from 'node:fs';
import { rmSync, statSync, writeFileSync } from 'node:fs';
import { dirname, isAbsolute, join } from 'node:path';

export interface Requirement {
  /** The name of a program, or the absolute path of a file in a package that has no program. */
  readonly command: string;
  readonly debianPackage: string;
  /** What the tests use the program for. The text is shown if the program is missing. */
  readonly reason: string;
}

/** The programs that `npm run package:deb` requires. */
export const PACKAGE_REQUIREMENTS: readonly Requirement[] = [
  { command: 'dh', debianPackage: 'debhelper', reason: 'builds the Debian package' },
];

/** The programs that `npm test` requires. None of their packages enables a service. */
export const REQUIREMENTS: readonly Requirement[] = [
  {
    command: 'nbdinfo',
    debianPackage: 'libnbd-bin',
    reason: 'checks the handshake with an independent client',
  },
  { command: 'file', debianPackage: 'file', reason: 'lets nbdinfo describe the data of an export' },
  {
    command: 'nbdcopy',
    debianPackage: 'libnbd-bin',
    reason: 'copies whole exports with many requests in flight',
  },
  {
    command: 'nbdfuse',
    debianPackage: 'libnbd-bin',
    reason: 'presents an export as a file without the nbd driver',
  },
  {
    command: 'nbdsh',
    debianPackage: 'python3-libnbd',
    reason: 'sends single NBD commands with specific flags',
  },
  {
    command: 'nbdkit',
    debianPackage: 'nbdkit',
    reason: 'serves remote legs and injects errors',
  },
  {
    command: 'qemu-img',
    debianPackage: 'qemu-utils',
    reason: 'maps, compares and converts exports',
  },
  { command: 'qemu-io', debianPackage: 'qemu-utils', reason: 'writes and verifies data patterns' },
  { command: 'qemu-nbd', debianPackage: 'qemu-utils', reason: 'serves remote legs' },
  {
    command: 'openssl',
    debianPackage: 'openssl',
    reason: 'creates certificates and acts as a plain TLS client',
  },
  {
    command: 'certtool',
    debianPackage: 'gnutls-bin',
    reason: 'creates certificate revocation lists with GnuTLS',
  },
  {
    command: 'fio',
    debianPackage: 'fio',
    reason: 'generates verified load and runs the benchmarks',
  },
  { command: 'mke2fs', debianPackage: 'e2fsprogs', reason: 'creates ext4 filesystems' },
  { command: 'e2fsck', debianPackage: 'e2fsprogs', reason: 'checks ext4 filesystems' },
  { command: 'chattr', debianPackage: 'e2fsprogs', reason: 'makes writes to open files fail' },
  { command: 'mkfs.xfs', debianPackage: 'xfsprogs', reason: 'creates XFS filesystems' },
  { command: 'blkid', debianPackage: 'util-linux', reason: 'recognizes existing data on a leg' },
  { command: 'fincore', debianPackage: 'util-linux-extra', reason: 'inspects the page cache' },
  { command: 'setpriv', debianPackage: 'util-linux', reason: 'changes users and capabilities' },
  { command: 'gcc', debianPackage: 'gcc', reason: 'builds test libraries and checks prototypes' },
  { command: '/usr/include/stdio.h', debianPackage: 'libc6-dev', reason: 'is needed by gcc' },
  {
    command: '/usr/include/openssl/ssl.h',
    debianPackage: 'libssl-dev',
    reason: "has the prototypes of the distribution's OpenSSL",
  },
  {
    command: 'mkfs.minix',
    debianPackage: 'util-linux-extra',
    reason: 'creates a foreign filesystem',
  },
  { command: 'sfdisk', debianPackage: 'fdisk', reason: 'creates partition tables on legs' },
  { command: 'losetup', debianPackage: 'mount', reason: 'creates loop devices' },
  { command: 'ip', debianPackage: 'iproute2', reason: 'creates network namespaces' },
  { command: 'tc', debianPackage: 'iproute2', reason: 'simulates packet loss' },
  { command: 'fusermount3', debianPackage: 'fuse3', reason: 'mounts and unmounts nbdfuse' },
];

/** The additional programs that test/system/cluster requires. */
export const CLUSTER_REQUIREMENTS: readonly Requirement[] = [
  {
    command: 'corosync',
    debianPackage: 'corosync',
    reason: 'provides cluster membership',
  },
  {
    command: 'pacemakerd',
    debianPackage: 'pacemaker',
    reason: 'fences hosts and runs the resource agent',
  },
  {
    command: 'crm_mon',
    debianPackage: 'pacemaker-cli-utils',
    reason: 'shows the cluster state',
  },
  { command: 'ocf-tester', debianPackage: 'resource-agents', reason: 'checks the resource agent' },
  {
    command: 'xmllint',
    debianPackage: 'libxml2-utils',
    reason: 'validates the metadata of the resource agent',
  },
  { command: 'jq', debianPackage: 'jq', reason: 'parses the device status for the resource agent' },
];

/** The programs that the user-mode-linux guests require. */
export const VM_REQUIREMENTS: readonly Requirement[] = [
  ...PACKAGE_REQUIREMENTS,
  { command: 'lintian', debianPackage: 'lintian', reason: 'checks the Debian package' },
  {
    command: 'mmdebstrap',
    debianPackage: 'mmdebstrap',
    reason: "builds the guest's root filesystem",
  },
  { command: 'mke2fs', debianPackage: 'e2fsprogs', reason: "creates the guest's disk image" },
  { command: 'depmod', debianPackage: 'kmod', reason: "indexes the guest's kernel modules" },
  {
    command: 'gcc',
    debianPackage: 'gcc',
    reason: 'compiles a small preload library for the guest',
  },
];

/** The additional programs that test/system/arm requires. */
const ARM_REQUIREMENTS: readonly Requirement[] = [
  ...PACKAGE_REQUIREMENTS,
  { command: 'mmdebstrap', debianPackage: 'mmdebstrap', reason: 'downloads Node.js for ARM' },
  { command: 'qemu-aarch64-static', debianPackage: 'qemu-user-static', reason: 'emulates ARM' },
];

const WITNESS_REQUIREMENTS: readonly Requirement[] = [
  { command: 'etcd', debianPackage: 'etcd-server', reason: 'acts as the witness of two hosts' },
  { command: 'etcdctl', debianPackage: 'etcd-client', reason: 'restores a backup of the witness' },
  { command: 'sshd', debianPackage: 'openssh-server', reason: 'connects the simulated hosts' },
];

/** The additional programs that test/system/qemu requires. */
const QEMU_REQUIREMENTS: readonly Requirement[] = [
  ...WITNESS_REQUIREMENTS,
  { command: 'qemu-system-x86_64', debianPackage: 'qemu-system-x86', reason: 'runs the guest' },
  { command: 'depmod', debianPackage: 'kmod', reason: "orders the guest's kernel modules" },
  { command: 'cpio', debianPackage: 'cpio', reason: "packs the guest's initrd" },
  { command: 'syslinux', debianPackage: 'syslinux', reason: "makes the guest's disk bootable" },
  { command: 'libvirtd', debianPackage: 'libvirt-daemon-system', reason: 'manages the guest' },
  { command: 'virsh', debianPackage: 'libvirt-clients', reason: 'sends commands to libvirtd' },
  { command: 'jq', debianPackage: 'jq', reason: 'finds the ID of a snapshot in the clone recipe' },
];

/** The programs that test/system/kubelets requires, apart from those that it caches itself. */
export const KUBERNETES_REQUIREMENTS: readonly Requirement[] = [
  { command: 'buildah', debianPackage: 'buildah', reason: 'builds the container image' },
  { command: 'mmdebstrap', debianPackage: 'mmdebstrap', reason: 'builds the base image' },
  { command: 'ip', debianPackage: 'iproute2', reason: "creates the cluster's network" },
  { command: 'openssl', debianPackage: 'openssl', reason: "creates the API server's certificate" },
  { command: 'pgrep', debianPackage: 'procps', reason: 'finds the processes of the nodes' },
  { command: 'restic', debianPackage: 'restic', reason: 'backs up a volume' },
  { command: 'pg_ctlcluster', debianPackage: 'postgresql', reason: 'runs PostgreSQL on a volume' },
];

/** The additional programs that the suite `clients` requires. */
const CLIENT_REQUIREMENTS: readonly Requirement[] = [
  {
    command: 'nbd-client',
    debianPackage: 'nbd-client',
    reason: 'performs the handshake for /dev/nbdN',
  },
  { command: 'nbd-server', debianPackage: 'nbd-server', reason: 'serves remote legs' },
];

/** The additional programs that test/integration requires. */
const INTEGRATION_REQUIREMENTS: readonly Requirement[] = [
  ...CLUSTER_REQUIREMENTS,
  ...PACKAGE_REQUIREMENTS,
  ...WITNESS_REQUIREMENTS,
  ...CLIENT_REQUIREMENTS,
  {
    command: 'promtool',
    debianPackage: 'prometheus',
    reason: 'checks our metrics page and alerts',
  },
  {
    command: 'prometheus',
    debianPackage: 'prometheus',
    reason: 'answers the queries of our dashboard',
  },
  {
    command: 'systemd-analyze',
    debianPackage: 'systemd',
    reason: 'rates the sandboxes of the units',
  },
  { command: 'cockpit-ws', debianPackage: 'cockpit-ws', reason: 'serves the Cockpit page' },
  {
    command: 'cockpit-bridge',
    debianPackage: 'cockpit-bridge',
    reason: 'runs the commands of the Cockpit page',
  },
  { command: 'chromium', debianPackage: 'chromium', reason: 'displays the Cockpit page' },
  { command: 'pg_ctlcluster', debianPackage: 'postgresql', reason: 'runs PostgreSQL on a mirror' },
  { command: 'sqlite3', debianPackage: 'sqlite3', reason: 'runs SQLite on a mirror' },
];

const SUITE_REQUIREMENTS: Readonly<Record<string, readonly Requirement[]>> = {
  integration: INTEGRATION_REQUIREMENTS,
  long: INTEGRATION_REQUIREMENTS,
  'node-engine': INTEGRATION_REQUIREMENTS,
  arm: ARM_REQUIREMENTS,
  clients: CLIENT_REQUIREMENTS,
  cluster: CLUSTER_REQUIREMENTS,
  move: WITNESS_REQUIREMENTS,
  qemu: QEMU_REQUIREMENTS,
  vm: VM_REQUIREMENTS,
  upgrade: VM_REQUIREMENTS,
  'vm-extra': VM_REQUIREMENTS,
  host: VM_REQUIREMENTS,
};

/** Returns the programs that a suite needs. Every suite needs those of `npm test`. */
export function listRequirements(suite: string): readonly Requirement[] {
  return [...REQUIREMENTS, ...(SUITE_REQUIREMENTS[suite] ?? [])];
}

/**
 * Returns the directories of `path` (a PATH value), followed by Debian's standard program
 * directories and Cockpit's, without duplicates. They are added because an ordinary user's PATH
 * does not include sbin, where programs such as mke2fs are.
 */
export function buildSearchPath(path: string | undefined): readonly string[] {
  const dirs = (path ?? '').split(':').filter((dir) => dir !== '');
  return [
    ...new Set([
      ...dirs,
      '/usr/local/sbin',
      '/usr/sbin',
      '/sbin',
      '/usr/bin',
      '/bin',
      '/usr/lib/cockpit',
    ]),
  ];
}

/** Returns the path of the first executable file named `command` in `dirs`, if any. */
export function findExecutable(command: string, dirs: readonly string[]): string | undefined {
  return dirs.map((dir) => join(dir, command)).find(isExecutable);
}

function isExecutable(path: string): boolean {
  try {
    accessSync(path, constants.X_OK);
    return statSync(path).isFile();
  } catch {
    return false;
  }
}

export function findMissing(
  requirements: readonly Requirement[],
  dirs: readonly string[],
): readonly Requirement[] {
  return requirements.filter(({ command }) =>
    isAbsolute(command) ? !existsSync(command) : findExecutable(command, dirs) === undefined,
  );
}

/**
 * What to do about missing programs: nothing (`ready`), print `message` and run apt-get with each
 * argument list in `commands` (`install`), or print `message` and fail (`stop`).
 */
export type InstallPlan =
  | { readonly kind: 'ready' }
  | { readonly kind: 'install'; readonly message: string; readonly commands: readonly string[][] }
  | { readonly kind: 'stop'; readonly message: string };

/**
 * The parts of a plan's message that depend on the caller: its first words, and what to do after
 * the installation.
 */
interface PlanWording {
  readonly subject: string;
  readonly retryHint: string;
}
const TEST_WORDING: PlanWording = { subject: 'The tests need', retryHint: 'run the tests again' };

/**
 * Returns `ready` if nothing is missing, otherwise `install` for root and `stop` for other users.
 * This function runs nothing, so that it is easy to test.
 */
export function planInstall(
  missing: readonly Requirement[],
  isRoot: boolean,
  { subject, retryHint } = TEST_WORDING,
): InstallPlan {
  if (missing.length === 0) return { kind: 'ready' };

  const packages = [...new Set(missing.map(({ debianPackage }) => debianPackage))].sort();
  const install = ['install', '-y', '--no-install-recommends', ...packages];
  const missingLines = missing.map(
    ({ command, debianPackage, reason }) => `  ${command} (${debianPackage}): ${reason}`,
  );
  const message = `${subject} programs that are not installed:\n${missingLines.join('\n')}`;

  if (!isRoot) {
    const line = `sudo apt-get update && sudo apt-get ${install.join(' ')}`;
    return { kind: 'stop', message: `${message}\nInstall them, then ${retryHint}:\n${line}` };
  }
  return {
    kind: 'install',
    message: `${message}\nInstalling as root: apt-get ${install.join(' ')}`,
    commands: [['update'], install],
  };
}

/**
 * Installs missing programs if running as root, or prints how to install them. Returns true if all
 * programs are present afterward.
 */
export function ensureRequirements(
  requirements: readonly Requirement[],
  wording = TEST_WORDING,
): boolean {
  const dirs = buildSearchPath(process.env['PATH']);
  const plan = planInstall(findMissing(requirements, dirs), process.getuid?.() === 0, wording);

  switch (plan.kind) {
    case 'ready':
      return true;
    case 'stop':
      console.error(plan.message);
      return false;
    case 'install':
      console.error(plan.message);
      if (!withoutServices(() => plan.commands.every(aptGet))) return false;
      return verifyInstalled(requirements, dirs);
  }
}

/**
 * The files that keep Debian packages from starting and from enabling their services. See
 * invoke-rc.d(8) and systemd.preset(5). The policy applies only to the processes of `aptGet`, so it
 * is harmless if an interrupted run leaves it behind. The preset disappears at the next boot.
 */
const NO_SERVICE_FILES = {
  'usr/sbin/policy-rc.d': '#!/bin/sh\n[ -z "$DMIOD_NO_SERVICES" ] || exit 101\n',
  'run/systemd/system-preset/00-dmiod-tests.preset': 'disable *\n',
};

/**
 * Calls `install` while packages can neither start nor enable services. An existing policy of the
 * administrator stays in effect.
 */
export function withoutServices<T>(install: () => T, root = '/'): T {
  const files = Object.entries(NO_SERVICE_FILES)
    .map(([name, text]) => ({ path: join(root, name), text }))
    .filter(({ path }) => !existsSync(path));
  try {
    for (const { path, text } of files) {
      mkdirSync(dirname(path), { recursive: true });
      writeFileSync(path, text, { mode: text.startsWith('#!') ? 0o755 : 0o644 });
    }
    return install();
  } finally {
    for (const { path } of files) rmSync(path, { force: true });
  }
}

/**
 * Runs apt-get noninteractively. Returns true on success, and otherwise prints an error and returns
 * false.
 */
function aptGet(args: readonly string[]): boolean {
  const env = { ...process.env, DEBIAN_FRONTEND: 'noninteractive', DMIOD_NO_SERVICES: '1' };
  // Another suite, or unattended-upgrades on a new machine, may hold dpkg's lock.
  const argv = [...args, '-o', 'DPkg::Lock::Timeout=600'];
  // Send apt-get's stdout to stderr, because stdout is reserved for the test results.
  const { status, error } = spawnSync('apt-get', argv, { stdio: ['ignore', 2, 2], env });
  if (status === 0) return true;
  console.error(`apt-get ${args.join(' ')} failed: ${error?.message ?? `exit ${String(status)}`}`);
  return false;
}

/** Prints an error for each program that is still missing, and returns true if there is none. */
function verifyInstalled(requirements: readonly Requirement[], dirs: readonly string[]): boolean {
  const stillMissing = findMissing(requirements, dirs);
  for (const { command, debianPackage } of stillMissing) {
    console.error(`${command} is still missing after installing ${debianPackage}`);
  }
  return stillMissing.length === 0;
}
