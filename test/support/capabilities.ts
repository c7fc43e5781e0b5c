/*
 * Lets tests declare what they need from the machine, such as loop devices or io_uring.
 *
 * The user ID does not tell what a process may do: root in a container may not mount, and an
 * ordinary user often may use FUSE. Each probe therefore tries the operation itself. If a probe
 * fails, environment.ts skips the tests, and closing-line-reporter.ts lists the reason.
 */

import koffi from 'koffi';

import { errnoName } from '../../core/base/errno.ts';
import { hasCapSysAdmin } from '../../daemon/nbd/attach/nbd-client.ts';
import { probeRing } from '../../daemon/engine/uring/probe.ts';
import { runSync } from './process/run.ts';
import { createTempDir } from './util/temp-dir.ts';

/** Returns why an operation is not possible, or undefined if it is. */
type Probe = () => string | undefined;

/** A user ID that differs from that of the user who runs the tests. */
export const OTHER_UID = (process.getuid?.() ?? 0) + 4711;

const COMMAND_NOT_FOUND = 127;

/** Returns a probe that runs a shell script in a new directory. */
function tryScript(script: string): Probe {
  return () => {
    const dir = createTempDir();
    const { code, stderr } = runSync(dir, 'sh', '-ec', script);
    // A missing program is a missing package, which must never cause a skip.
    if (code === COMMAND_NOT_FOUND) throw new Error(`a program is not installed: ${stderr}`);
    if (code === 0) return undefined;
    // The directory is removed from the message, so that all test files report the same reason.
    return stderr.replaceAll(`${dir}/`, '').split('\n')[0] || `exit code ${code}`;
  };
}

const PROBES = {
  io_uring: () => {
    const { errno, missingFeature } = probeRing();
    if (errno !== 0) return `io_uring_setup: ${errnoName(errno)}`;
    return missingFeature === '' ? undefined : `the kernel lacks ${missingFeature}`;
  },
  // Overlayfs, the usual filesystem of a container, rejects RWF_NOWAIT.
  'nonblocking reads': tryScript(`echo data >file; python3 -c "import os, sys
try: os.preadv(0, [bytearray(1)], 0, os.RWF_NOWAIT)
except OSError as error: sys.exit('RWF_NOWAIT: ' + error.strerror)" <file`),
  mounts: tryScript('mkdir dir; mount -t tmpfs tmpfs dir; umount dir'),
  // Attaching needs only access to the device nodes, but blockdev also needs CAP_SYS_ADMIN.
  'loop devices': tryScript(`
    truncate --size 1M file
    loop=$(losetup --find --show file)
    trap 'losetup --detach $loop' EXIT
    blockdev --setrw $loop`),
  // nbdfuse writes its PID file after the mount, and exits if it cannot mount.
  FUSE: tryScript(`
    mkdir dir
    nbdfuse --pidfile pid dir/nbd --command nbdkit --single null &
    while [ ! -e pid ] && kill -0 $!; do sleep 0.01; done
    [ ! -e pid ] || fusermount3 -uz dir
    wait $!`),
  'device nodes': tryScript('mknod null c 1 3; : >null'),
  'immutable files': tryScript('touch file; chattr +i file; chattr -i file'),
  'mount namespaces': tryScript('unshare --mount mount --bind /etc/hosts /etc/hosts'),
  'network namespaces': tryScript('unshare --net ip link add type veth'),
  'PID namespaces': tryScript('unshare --pid --fork true'),
  chown: tryScript(`touch file; chown ${OTHER_UID}:${OTHER_UID} file`),
  // setpriv reports a refusal with the exit code 127, which would mean a missing program here.
  setuid: tryScript(`setpriv --reuid ${OTHER_UID} true || exit 1`),
  setgroups: tryScript(`setpriv --groups 7,${2 ** 32 - 2} true || exit 1`),
  // Root usually ignores file modes, and must then be able to become another user.
  'enforced file modes': tryScript(`
    touch file; chmod 0 file
    ! cat file 2>/dev/null || setpriv --reuid 65534 true || exit 1`),
  // The tracer is not an ancestor of its target, which Yama may forbid. 0x4206 is PTRACE_SEIZE.
  ptrace: tryScript(`python3 -c "import ctypes, os, sys
if ctypes.CDLL(None, use_errno=True).ptrace(0x4206, $$, 0, 0): sys.exit(os.strerror(ctypes.get_errno()))"; :`),
  // The daemon checks this capability itself before it attaches a device.
  CAP_SYS_ADMIN: () => (hasCapSysAdmin() ? undefined : 'not in the effective set'),
} satisfies Record<string, Probe>;

export type Capability = keyof typeof PROBES;

const probeResults = new Map<Capability, string | undefined>();

/**
 * Skips all tests and hooks of the enclosing `describe` block, or of the whole file if there is no
 * such block, unless this process has every one of the capabilities. The body of the block runs in
 * any case, so only tests and hooks may use the capabilities.
 */
export function needs(...capabilities: readonly Capability[]): void {
  for (const capability of capabilities) {
    if (!probeResults.has(capability)) probeResults.set(capability, PROBES[capability]());
    const problem = probeResults.get(capability);
    if (problem === undefined) continue;
    const skipBlock = Reflect.get(globalThis, 'TEST_SKIP_BLOCK') as (reason: string) => void;
    skipBlock(`no ${capability} (${problem})`);
    return;
  }
}

/**
 * Calls `action` as a user to whom file modes apply. The test must declare
 * `needs('enforced file modes')`.
 */
export async function withEnforcedFileModes<T>(action: () => Promise<T>): Promise<T> {
  const uid = process.geteuid?.() ?? 0;
  // Debian 13's Node.js disables process.seteuid, because its libuv may use io_uring.
  const seteuid = koffi.load(null).func('int seteuid(uint32_t uid)');
  // The probe has shown that file modes apply if this process cannot change its user.
  if (seteuid(65534) !== 0) return action();
  return action().finally(() => void seteuid(uid));
}
