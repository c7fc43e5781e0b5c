/**
 * The table of everything that can be wrong with a device. Each row has the health, the sentence and the
 * command for one problem. Other code only finds problems (conditions.ts), and names them by their code.
 *
 * The rows are in the order in which to fix the problems, because one repair often needs another: a
 * bad block may still be on a leg that is out of service, and a backup needs a mirror without bad blocks.
 * The order also follows the health, from worst to best. blockers.ts handles the exceptions.
 *
 * A row's `command` must work as printed, and must end the problem or lead to another row. A command that
 * needs something which dmiod cannot see, such as a disk that may be dead, belongs in the sentence instead.
 * test/integration/failure-pairs follows the commands after any two failures.
 */
import type { CorruptRanges } from '../base/reasons.ts';
import type { KeptSnapshot } from '../base/snapshots.ts';
import { formatBytes, pluralize } from '../base/units.ts';
import {
  advise,
  adviseOnFullStore,
  adviseOnPeerLoss,
  describeCorruptRanges,
  formatAdvice,
} from './device-text.ts';
import { isLegDeviceName, isPeerLeg, isUnknownPath, listPeerHosts } from './leg-name.ts';
import {
  adviseOnAwaitedHosts,
  adviseOnSilentLeg,
  adviseOnSilentServer,
  adviseOnTwoServers,
  describeSilence,
  type PeerFacts,
} from './peer-text.ts';
import { shell } from './shell-quote.ts';
import { describeFullStore, describeKept, findRollbackTarget, snapshotError } from './snapshots.ts';
import type { Advice, Condition, DeviceReason, DeviceStatus, LegStatus } from './status.ts';
import { describeTransfer, type JobDetails, type TransferStatus } from './transfers.ts';

interface Row<Facts> {
  /** The code that scripts see. Problems that need the same kind of action share it. */
  readonly code: Condition['code'];
  readonly health: Condition['health'];
  /** The default is `critical` if the health is FAILED or INCONSISTENT, and otherwise `warning`. */
  readonly severity?: Condition['severity'];
  readonly remedy?: Condition['remedy'];
  readonly advise: (name: string, facts: Facts) => Advice;
}

type Cause<Code> = Omit<Extract<DeviceReason, { code: Code }>, 'code'>;
type Text = { readonly message: string };
type Leg = { readonly leg: string };
/** A leg that is out of service. `obstacle` is the error of the last attempt to re-add it. */
type DownLeg = { readonly status: LegStatus; readonly obstacle?: string | undefined };
type OnPeers = { readonly device: DeviceStatus; readonly peers: PeerFacts };

const PROBLEMS = {
  // ---- The device cannot serve I/O.
  'unknown-device': {
    code: 'attachment-missing',
    health: 'FAILED',
    advise: (name) =>
      advise(
        'this host expects the device as an attached disk, but dmiod has no record of it. ' +
          `If you have removed the device on purpose, use "${shell`dmio detach ${name} --persistent`}"`,
        'To start it from its disks',
        'dmio assemble --scan',
      ),
  },
  // A retry is never advised after a takeover, because it would take the legs back.
  'taken-over': {
    code: 'taken-over',
    health: 'FAILED',
    advise: (name, { message, hasPeers }: Text & { readonly hasPeers?: boolean }) =>
      hasPeers === true
        ? advise(
            `${message}. This host forwards its clients as soon as it reaches a peer that serves the mirror`,
          )
        : advise(
            `${message}. Stop the clients on this host, and run "dmio detach" if the device is attached`,
            'Then',
            shell`dmio remove ${name}`,
          ),
  },
  'start-found-split-brain': {
    code: 'split-brain',
    health: 'FAILED',
    advise: (name, { message }: Text) =>
      advise(
        message,
        'To keep the data of one leg',
        shell`dmio remove ${name} && dmio assemble LEG --degraded`,
      ),
  },
  /** Only the start knows which legs can be adopted, so its error brings the advice along. */
  'start-needs-adoption': {
    code: 'start-failed',
    health: 'FAILED',
    advise: (_, { advice }: { readonly advice: Advice }) => advice,
  },
  'start-lacks-legs': {
    code: 'start-failed',
    health: 'FAILED',
    advise: (name, { message }: Text) =>
      advise(
        `no leg with the current data is available. dmiod starts the device when one is connected again, and "${shell`dmio resume ${name}`}" tries at once. ` +
          `Otherwise, the data that only those legs have is lost. The last start failed: ${message}`,
      ),
  },
  'start-failed': {
    code: 'start-failed',
    health: 'FAILED',
    advise: (name, { message }: Text) => advise(message, 'To retry', shell`dmio resume ${name}`),
  },
  'all-legs-failed': {
    code: 'all-legs-failed',
    health: 'FAILED',
    advise: (name, { detail, legs, staleLegs: [stale], canAssemble }: LostLegs) => {
      const moved = canAssemble ? ', or with "dmio assemble LEG..." if the paths have changed' : '';
      // The removal exits with 1, because its final flush fails.
      const fallback =
        stale === undefined || !canAssemble
          ? 'the data is lost, and must be restored from a backup'
          : `the current data is lost. Restore a backup or, if ${stale} still works, continue from its ` +
            `older data with "${shell`dmio remove ${name}; dmio assemble ${stale} --degraded`}"`;
      return advise(
        `${detail}. Check the connection and the free space of ${legs.join(' and ') || 'the legs'}. ` +
          `The device recovers automatically once a current leg works again${moved}. Otherwise, ${fallback}`,
      );
    },
  },
  'file-lost': {
    code: 'file-lost',
    health: 'FAILED',
    advise: (_, { leg, loss }: Cause<'file-lost'>) =>
      advise(
        loss === 'truncated'
          ? `${leg} was truncated. Remove the device, and create it again`
          : `${leg} was deleted or replaced. If you need its data, copy it from /proc/PID/fd of the running daemon. Then remove the device, and create it again`,
      ),
  },
  'data-plane-died': {
    code: 'data-plane-died',
    health: 'FAILED',
    advise: (name) =>
      advise(
        'the I/O thread of the device crashed. See the daemon log for the cause',
        'Unless the device restarts by itself',
        shell`dmio resume ${name}`,
      ),
  },
  'not-responding': {
    code: 'not-responding',
    health: 'FAILED',
    advise: () =>
      advise(
        'the I/O thread of the device does not respond',
        'If that lasts',
        'systemctl restart dmiod',
      ),
  },
  'snapshot-store-unusable': {
    code: 'snapshot-store-unusable',
    health: 'FAILED',
    advise: (name, { failure }: Cause<'snapshot-store-unusable'>) =>
      advise(snapshotError('open the snapshot store', name, failure).message),
  },
  'rollback-unfinished': {
    code: 'rollback-unfinished',
    health: 'FAILED',
    advise: (name) =>
      advise(
        'a rollback could not finish, so client I/O fails. Check the legs, and repeat the rollback',
        'To keep the partial content instead',
        shell`dmio snapshot rollback --abandon ${name}`,
      ),
  },

  // ---- Clients wait.
  'awaiting-fence': {
    code: 'awaiting-fence',
    health: 'SUSPENDED',
    advise: (_, { device, peers }: OnPeers) =>
      device.waitsFor.every(isPeerLeg)
        ? adviseOnAwaitedHosts(device, peers)
        : adviseOnPeerLoss(device),
  },
  'no-serving-host': {
    code: 'no-serving-host',
    health: 'SUSPENDED',
    advise: (_, { detail }: { readonly detail: string }) =>
      advise(`clients wait, because ${detail}`),
  },
  'server-silent': {
    code: 'no-serving-host',
    health: 'SUSPENDED',
    advise: (_, { host, peers }: { readonly host: string; readonly peers: PeerFacts }) =>
      peers.isServerBack
        ? advise(`clients wait while dmiod reconnects to host ${host}`)
        : adviseOnSilentServer(
            `clients wait for the serving host ${host}${describeSilence([host], peers)}`,
            host,
            peers,
          ),
  },
  'awaiting-last-leg': {
    code: 'awaiting-last-leg',
    health: 'SUSPENDED',
    advise: (_, { legs, peers }: Cause<'awaiting-last-leg'> & { readonly peers?: PeerFacts }) => {
      const hosts = listPeerHosts(legs);
      return advise(
        `I/O waits for host ${hosts.join(' or host ')}, because no other host has a current leg. ` +
          `A failover is therefore not possible${peers ? describeSilence(hosts, peers) : ''}`,
      );
    },
  },
  suspended: {
    code: 'suspended',
    health: 'SUSPENDED',
    remedy: 'resume',
    advise: (name) =>
      advise('client requests are queued', 'To resume I/O', shell`dmio resume ${name}`),
  },

  // ---- A leg is out of service.
  'two-servers': {
    code: 'split-brain',
    health: 'DEGRADED',
    severity: 'critical',
    advise: (_, { device, split }: { readonly device: DeviceStatus; readonly split: Split }) =>
      adviseOnTwoServers(device, split),
  },
  'leg-diverged': {
    code: 'split-brain',
    health: 'DEGRADED',
    advise: (name, { leg, message, isAway }: Leg & Text & { readonly isAway: boolean }) =>
      advise(
        `${message}. Copy what you need from that leg first`,
        isAway ? 'To overwrite it once its host is back' : 'To overwrite it',
        shell`dmio leg re-add ${name} ${leg} --force`,
      ),
  },
  'leg-needs-re-add': {
    code: 'leg-down',
    health: 'DEGRADED',
    remedy: 're-add',
    advise: (name, facts: DownLeg & { readonly isUnconfirmed?: boolean }) =>
      advise(
        describeDownLeg(facts),
        facts.isUnconfirmed === true ? 'If it belongs to this mirror' : 'To re-add it',
        shell`dmio leg re-add ${name} ${facts.status.leg}`,
      ),
  },
  'leg-modified': {
    code: 'leg-down',
    health: 'DEGRADED',
    remedy: 're-add',
    advise: (name, { leg }: Leg) =>
      advise(
        `leg ${leg} was modified outside dmiod, for example by a mount. First copy any files that exist only there`,
        'To overwrite the leg',
        shell`dmio leg re-add ${name} ${leg}`,
      ),
  },
  'leg-older-copy': {
    code: 'leg-down',
    health: 'DEGRADED',
    remedy: 're-add',
    advise: (name, { leg }: Leg) =>
      advise(
        `leg ${leg} is older than when the mirror last used it. If it is a clone that you want to keep, disconnect it`,
        'To overwrite the leg',
        shell`dmio leg re-add ${name} ${leg}`,
      ),
  },
  'leg-blank': {
    code: 'leg-down',
    health: 'DEGRADED',
    remedy: 're-add',
    advise: (name, { leg }: Leg) =>
      advise(`leg ${leg} is blank`, 'To use it', shell`dmio leg replace ${name} ${leg} ${leg}`),
  },
  /** `link` is a name of the disk that cannot pass to another disk before the operator acts. */
  'leg-has-other-data': {
    code: 'leg-down',
    health: 'DEGRADED',
    advise: (
      name,
      { disk, link, sign }: Record<'disk' | 'link', string> & { readonly sign: Sign },
    ) =>
      advise(
        {
          label: `the label of leg ${disk} has been overwritten, so it may contain other data`,
          identity: `leg ${disk} may be another file or disk`,
          content: `leg ${disk} contains other data, or has lost its superblock or label`,
        }[sign],
        'To overwrite the leg',
        shell`dmio leg re-add ${name} ${link} --force`,
      ),
  },
  'leg-unusable': {
    code: 'leg-down',
    health: 'DEGRADED',
    remedy: 'replace',
    advise: (name, facts: DownLeg) => {
      const { leg, recovery } = facts.status;
      const path = isUnknownPath(leg) ? 'PATH' : leg;
      const outlook =
        recovery?.code === 'needs-re-add'
          ? `If it works again, use "${shell`dmio leg re-add ${name} ${path}`}"`
          : 'If it works again, dmiod re-adds it automatically';
      return adviseReplacing(name, leg, `${describeDownLeg(facts)}. ${outlook}`);
    },
  },
  'leg-in-other-mirror': {
    code: 'leg-down',
    health: 'DEGRADED',
    remedy: 'replace',
    advise: (name, { leg }: Leg) =>
      adviseReplacing(name, leg, `leg ${leg} now belongs to another mirror`),
  },
  'leg-not-provided': {
    code: 'leg-down',
    health: 'DEGRADED',
    remedy: 'replace',
    advise: (name, { status, host, detail }: DownLeg & Record<'host' | 'detail', string>) => {
      const message = `host ${host} answers, but cannot provide leg ${status.leg}: ${detail}`;
      return status.state === 'in-sync'
        ? advise(message)
        : adviseReplacing(name, status.leg, message);
    },
  },
  'leg-host-silent': {
    code: 'leg-down',
    health: 'DEGRADED',
    advise: (_, { device, status, host, peers }: OnPeers & DownLeg & { readonly host: string }) =>
      adviseOnSilentLeg(device, status, host, peers),
  },
  'leg-unreachable': {
    code: 'leg-down',
    health: 'DEGRADED',
    advise: (_, { leg }: Leg) =>
      advise(
        isPeerLeg(leg)
          ? `dmiod is reconnecting to leg ${leg}`
          : `leg ${leg} is unreachable. Check its server and the network`,
      ),
  },
  'leg-returning': {
    code: 'leg-down',
    health: 'DEGRADED',
    advise: (_, { status, obstacle }: DownLeg) =>
      advise(
        `${describeDownLeg({ status })}, and dmiod re-adds it automatically${describeObstacle(status.leg, obstacle)}`,
      ),
  },
  'leg-unsupported': {
    code: 'leg-down',
    health: 'DEGRADED',
    advise: (_, { leg, message }: Leg & Text) =>
      advise(`leg ${leg} cannot be re-added: ${message}`),
  },
  'leg-of-read-only-mirror': {
    code: 'leg-down',
    health: 'DEGRADED',
    advise: (_, { status }: DownLeg) =>
      advise(
        status.state === 'resyncing'
          ? `leg ${status.leg} needs a resync after a crash or a read error, so another leg serves some regions. To resync it, remove the device and start it without the read-only option`
          : `${describeDownLeg({ status })}. To re-add it, first remove the device and start it without the read-only option`,
      ),
  },
  'single-leg': {
    code: 'single-leg',
    health: 'DEGRADED',
    severity: 'critical',
    remedy: 'add-leg',
    advise: (name) =>
      advise('the mirror has no redundancy', 'To add a leg', shell`dmio leg add ${name} NEW`),
  },

  // ---- dmiod is at work.
  starting: {
    code: 'starting',
    health: 'STARTING',
    severity: 'info',
    advise: (name, { detail }: { readonly detail: string }) =>
      advise(
        `${detail}, and clients wait`,
        'To wait for the start',
        shell`dmio wait ${name} --started`,
      ),
  },
  attaching: {
    code: 'attachment-missing',
    health: 'STARTING',
    severity: 'info',
    advise: () => advise('the device is about to be attached'),
  },
  reconnecting: {
    code: 'attachment-disconnected',
    health: 'STARTING',
    severity: 'info',
    advise: () => advise('dmiod is reconnecting the attached device, and its I/O waits'),
  },
  'resync-paused': {
    code: 'resync-paused',
    health: 'RESYNCING',
    remedy: 'resume-resync',
    advise: (name) => advise('the resync is paused', 'To resume it', shell`dmio resync ${name}`),
  },
  resyncing: {
    code: 'resyncing',
    health: 'RESYNCING',
    severity: 'info',
    advise: (name, { legs }: { readonly legs: readonly string[] }) =>
      advise(
        `dmiod is resyncing ${legs.join(' and ') || 'regions that may differ between the legs'}`,
        'To wait for the resync to finish',
        shell`dmio wait ${name} --in-sync`,
      ),
  },

  // ---- Data is damaged.
  'conflicting-blocks': {
    code: 'unrecoverable-corruption',
    health: 'INCONSISTENT',
    advise: (name, corrupt: CorruptRanges) =>
      advise(
        describeCorruptRanges(corrupt, name),
        'To take all these sectors from the leg that you trust',
        shell`dmio scrub ${name} --repair --from LEG --accept-data-loss`,
      ),
  },
  /** Reading every file works on any filesystem, and below it on LVM or LUKS. */
  'unrecoverable-corruption': {
    code: 'unrecoverable-corruption',
    health: 'INCONSISTENT',
    advise: (name, corrupt: BadBlocks) => {
      const { mountPoints = [], inactiveLegs, hasSnapshots = false } = corrupt;
      const dirs = mountPoints.map((path) => shell`${path}`).join(' ') || 'MOUNTPOINT';
      const oldDisk =
        inactiveLegs.length > 0
          ? ''
          : `. If a disk that you have replaced still works, "${shell`dmio leg add ${name} DISK --force`}" may recover them`;
      const cost = hasSnapshots
        ? '. Copy what you need from the snapshots first, because they lose the chunks around these sectors'
        : '';
      return advise(
        `${describeCorruptRanges(corrupt, name)}${oldDisk}. Otherwise, find the damaged files with ` +
          `"find ${dirs} -xdev -type f -exec cat {} + >/dev/null", and restore them from a backup${cost}`,
        'To give up the sectors that are then still bad',
        shell`dmio zero-bad-blocks ${name}`,
      );
    },
  },
  'legs-differ': {
    code: 'legs-differ',
    health: 'INCONSISTENT',
    remedy: 'repair',
    advise: (name, { bytes, evidence, wrongLeg }: Mismatches) => {
      const amount = formatBytes(bytes);
      const verdict =
        wrongLeg === undefined
          ? 'identify the correct copy'
          : `show that ${wrongLeg} does not have the correct copy`;
      const [message, action] = {
        checksums: [
          `the legs differ in ${amount}, and the checksums ${verdict}`,
          'To repair the mirror',
        ] as const,
        votes: [`the legs differ in ${amount}`, 'To repair the mirror by majority vote'] as const,
        outdated: [
          `an earlier scrub left ${amount} of mismatched or corrupt data`,
          'To list it and repair what is possible',
        ] as const,
      }[evidence];
      const option = evidence === 'checksums' ? '' : ' --repair';
      return advise(message, action, shell`dmio scrub ${name}` + option);
    },
  },
  /** The `copies` were resynced from another leg, and have no vote. */
  'legs-differ-undecidably': {
    code: 'legs-differ',
    health: 'INCONSISTENT',
    advise: (
      name,
      { bytes, copies }: { readonly bytes: number; readonly copies: readonly string[] },
    ) =>
      advise(
        `the legs differ in ${formatBytes(bytes)}, and dmiod cannot tell which copy is correct` +
          (copies.length === 0
            ? ''
            : ` (${copies.join(', ')} cannot count toward a majority until a scrub finds all legs identical)`),
        'To overwrite the other legs from the one you trust',
        shell`dmio scrub ${name} --repair --from LEG`,
      ),
  },
  'leg-needs-scrub': {
    code: 'legs-differ',
    health: 'INCONSISTENT',
    remedy: 'repair',
    advise: (name, { leg, isTouched, isScrubbing }: Leg & Flags<'isTouched' | 'isScrubbing'>) => {
      const message = `leg ${leg} ${isTouched ? 'may have been modified outside dmiod' : 'had corrupt data and may have more'}`;
      return isScrubbing
        ? advise(`${message}. A scrub is checking it`)
        : advise(message, 'To repair the mirror', shell`dmio scrub ${name} --repair`);
    },
  },
  'transfer-unfinished': {
    code: 'transfer-unfinished',
    health: 'CLOSED',
    advise: (name, { snapshot }: Cause<'transfer-unfinished'>) => {
      const message =
        'a restore or replication was interrupted, so client I/O fails. To finish it, repeat that command';
      return snapshot === null
        ? advise(
            message,
            'To keep the partial content instead',
            shell`dmio snapshot rollback --abandon ${name}`,
          )
        : advise(
            message,
            'To return to the last complete state instead',
            shell`dmio snapshot rollback ${`${name}@${snapshot}`}`,
          );
    },
  },

  // ---- Applications are affected.
  'store-full': {
    code: 'snapshot-store-full',
    health: 'ATTENTION',
    severity: 'critical',
    advise: (name, { kept, afterKept }: FullStore) => {
      const toRef = (snapshot: string): string => shell`${`${name}@${snapshot}`}`;
      const target = toRef(findRollbackTarget(kept) ?? '');
      const hasLater = afterKept.length > 0;
      // The steps are joined with `;`, because the store can drop a later snapshot meanwhile.
      const removal = hasLater ? `dmio snapshot remove ${afterKept.map(toRef).join(' ')}; ` : '';
      return advise(
        `writes fail, because the snapshot store is full and ${describeKept(name, kept)}. ` +
          'To keep the present data, make space in the store as shown below',
        `To get back the files of ${target} instead, and LOSE ALL CHANGES since then${hasLater ? ' and the later snapshots' : ''}`,
        `${removal}dmio snapshot rollback ${target}`,
      );
    },
  },
  'no-space': {
    code: 'no-space',
    health: 'ATTENTION',
    advise: () => advise('recent writes failed because the storage under the legs is full'),
  },
  'zeroing-failed': {
    code: 'no-space',
    health: 'ATTENTION',
    severity: 'critical',
    advise: (_, { errno }: { readonly errno: string }) =>
      advise(
        `no leg accepts the zeros for new space (${errno}), so writes to that space will fail too. ` +
          'Check the kernel log, and the free space of the storage below the legs. dmiod keeps trying',
      ),
  },
  // A remount of the host's filesystem does not change the flags of the mount in the daemon's sandbox.
  'state-unwritable': {
    code: 'state-unwritable',
    health: 'ATTENTION',
    advise: (_, { path, detail }: Cause<'state-unwritable'>) =>
      advise(
        `cannot write ${path} (${detail}), so no new leg or option can be recorded, and a start after a crash might not notice a stale leg. ` +
          'Free space on that filesystem, or make it writable',
        'If this warning then stays',
        'systemctl restart dmiod',
      ),
  },
  'attachment-missing': {
    code: 'attachment-missing',
    health: 'ATTENTION',
    severity: 'critical',
    advise: (name) =>
      advise(
        `the device is set up to attach at boot, but is not attached. If an attach has failed, "journalctl -u dmiod-attach@${name}" ` +
          `has the reason. To stop attaching the device at boot, use "dmio detach ${name} --persistent"`,
        'To attach it',
        `systemctl restart dmiod-attach@${name}`,
      ),
  },
  'attachment-disconnected': {
    code: 'attachment-disconnected',
    health: 'ATTENTION',
    severity: 'critical',
    advise: (_, { command }: { readonly command: string }) =>
      adviseReattaching(
        'the attached device has no connection, so its I/O hangs or fails',
        command,
      ),
  },
  'attachment-io-errors': {
    code: 'attachment-io-errors',
    health: 'ATTENTION',
    severity: 'critical',
    advise: (name, { command }: { readonly command: string }) =>
      adviseReattaching(
        'I/O on the attached device has failed, so a filesystem on it may be read-only or shut down. ' +
          `If the filesystem works, clear this warning with "${shell`dmio acknowledge ${name}`}"`,
        command,
      ),
  },

  // ---- A further failure would cost more than it should.
  'leg-at-risk': {
    code: 'leg-at-risk',
    health: 'ATTENTION',
    remedy: 'replace',
    advise: (name, { leg, reason }: LegStatus) =>
      adviseReplacing(name, leg, `leg ${leg}: ${reason}`),
  },
  // Timing alone does not show that a disk is failing, so there is no command.
  'leg-slow': {
    code: 'leg-slow',
    health: 'ATTENTION',
    advise: (_, { leg, reason }: LegStatus) =>
      advise(
        `leg ${leg} has slowed down: ${reason}. Check the kernel log, the disk's SMART data, and whether another program uses the disk`,
      ),
  },
  'legs-grown': {
    code: 'legs-grown',
    health: 'ATTENTION',
    advise: (name, { legs }: { readonly legs: readonly string[] }) =>
      advise(
        `the metadata of ${legs.join(' and ')} is not at the end of the leg, so another host may not find it. If a resize was interrupted, repeat it`,
        'Otherwise, once all legs have grown',
        shell`dmio resize ${name}`,
      ),
  },
  'writers-revoked': {
    code: 'writers-revoked',
    health: 'ATTENTION',
    advise: (name) =>
      advise(
        'this host was declared lost, so it has read-only access until you have stopped the clients that it had then',
        'To list them',
        shell`dmio clients ${name}`,
      ),
  },
  'access-rules-differ': {
    code: 'access-rules-differ',
    health: 'ATTENTION',
    advise: (name, { host }: { readonly host: string }) =>
      advise(
        `[device.${name}] in dmiod.toml differs between this host and ${host}, so the mirror cannot move. Make the sections identical`,
        'Then',
        'systemctl reload dmiod',
      ),
  },
  /** `silence` is set if the serving host has not answered at all. */
  'health-unknown': {
    code: 'health-unknown',
    health: 'ATTENTION',
    advise: (
      name,
      { host, detail, silence }: Record<'host' | 'detail', string> & { silence?: PeerFacts },
    ) => {
      const message = `the health of the mirror is unknown: ${detail}`;
      return silence === undefined
        ? advise(message, `On host ${host}`, shell`dmio status ${name}`)
        : adviseOnSilentServer(message, host, silence);
    },
  },
  'witness-unusable': {
    code: 'witness',
    health: 'ATTENTION',
    advise: (_, { host, detail }: Record<'host' | 'detail', string>) =>
      advise(`host ${host} cannot fail over automatically: ${detail}`),
  },
  'no-takeover': {
    code: 'witness',
    health: 'ATTENTION',
    advise: (_, { detail }: { readonly detail: string }) =>
      advise(`no other host can take the volume over automatically, because ${detail}`),
  },
  'witness-member-unusable': {
    code: 'witness',
    health: 'ATTENTION',
    advise: (_, { detail }: { readonly detail: string }) =>
      advise(`a member of the witness is unusable: ${detail}`),
  },
  'leg-certificate-ends': {
    code: 'certificate-expiry',
    health: 'ATTENTION',
    advise: (_, facts: Leg & Expiry) =>
      advise(
        `${describeExpiry(facts, `Leg ${facts.leg}`)} reconnect, for example after a restart. Renew it, and if it is the server's, make the server load the new one`,
      ),
  },
  'own-certificate-ends': {
    code: 'certificate-expiry',
    health: 'ATTENTION',
    advise: (_, facts: { readonly peer: string } & Expiry) =>
      advise(
        `${describeExpiry(facts, 'TLS clients that depend on it')} connect to ${facts.peer}`,
        'Renew it. Then',
        'systemctl reload dmiod',
      ),
  },

  // ---- Snapshots, backups and scrubs.
  'store-nearly-full': {
    code: 'snapshot-store-nearly-full',
    health: 'ATTENTION',
    advise: (
      name,
      {
        device,
        isAtLimit,
        isFull,
      }: { readonly device: DeviceStatus } & Flags<'isAtLimit' | 'isFull'>,
    ) => {
      const limit = isAtLimit
        ? '. The store has reached its limit'
        : '. The store grows automatically only while the filesystems of the legs have ample free space';
      const message = isFull
        ? 'the snapshot store needs more space'
        : `the snapshot store is nearly full. ${describeFullStore(name, device.snapshots?.kept)}`;
      return adviseOnFullStore(device, message + (device.spareBytes === undefined ? limit : ''));
    },
  },
  'store-blocked': {
    code: 'snapshot-store-blocked',
    health: 'ATTENTION',
    severity: 'info',
    advise: (_, { blocker }: { readonly blocker: Leg & { readonly state: string } }) =>
      advise(
        `the snapshot store cannot grow while ${blocker.leg} is ${blocker.state}. A full store costs scheduled snapshots, or makes writes fail`,
      ),
  },
  'snapshot-failed': {
    code: 'job-failed',
    health: 'ATTENTION',
    remedy: 'acknowledge',
    advise: (name, job: JobDetails & Text) =>
      adviseOnJob(job.message, job, shell`dmio acknowledge ${name}`),
  },
  'transfer-failed': { code: 'job-failed', health: 'ATTENTION', advise: adviseOnTransfer },
  'transfer-overdue': { code: 'job-overdue', health: 'ATTENTION', advise: adviseOnTransfer },
  'scrub-overdue': {
    code: 'scrub-overdue',
    health: 'ATTENTION',
    remedy: 'scrub',
    advise: (name, { days }: { readonly days: number }) =>
      advise(
        `no scrub has finished for ${days} days`,
        'To check the data now',
        shell`dmio scrub ${name}`,
      ),
  },

  // ---- Something has happened, and only needs to be noticed.
  'leg-repaired': {
    code: 'leg-repaired',
    health: 'ATTENTION',
    remedy: 'acknowledge',
    advise: adviseAcknowledging,
  },
  'snapshots-dropped': {
    code: 'snapshots-lost',
    health: 'ATTENTION',
    remedy: 'acknowledge',
    advise: (name, { snapshots }: { readonly snapshots: readonly string[] }) => {
      const { length } = snapshots;
      const older = length > MAX_LISTED_SNAPSHOTS ? ' and older ones' : '';
      const names = snapshots.slice(-MAX_LISTED_SNAPSHOTS).join(', ') + older;
      const message = `the device has lost ${pluralize(length, 'snapshot')} (${names})`;
      return adviseAcknowledging(name, { message });
    },
  },
  'snapshots-damaged': {
    code: 'snapshots-lost',
    health: 'ATTENTION',
    remedy: 'acknowledge',
    advise: adviseAcknowledging,
  },
  'incidents-unreadable': {
    code: 'incidents-unreadable',
    health: 'ATTENTION',
    remedy: 'acknowledge',
    advise: adviseAcknowledging,
  },
} satisfies Record<string, Row<never>>;

type Flags<Key extends string> = Readonly<Record<Key, boolean>>;
type FullStore = { readonly kept: readonly KeptSnapshot[]; readonly afterKept: readonly string[] };
type Split = NonNullable<PeerFacts['split']>;
/** What suggests that a leg holds other data. */
type Sign = 'label' | 'identity' | 'content';

interface LostLegs {
  readonly detail: string;
  /** The legs with the current data. */
  readonly legs: readonly string[];
  /** The legs that had left the mirror before, and that once had all its data. */
  readonly staleLegs: readonly string[];
  readonly canAssemble: boolean;
}

interface BadBlocks extends CorruptRanges {
  readonly mountPoints?: readonly string[];
  readonly hasSnapshots?: boolean;
}

interface Mismatches {
  readonly bytes: number;
  /** What identifies the correct copy. `outdated` means that only a new scrub can tell. */
  readonly evidence: 'checksums' | 'votes' | 'outdated';
  /** The leg that the last repair was told to trust. */
  readonly wrongLeg?: string | undefined;
}

interface Expiry {
  /** Names the certificate or revocation list. */
  readonly description: string;
  readonly date: string;
  readonly hasExpired: boolean;
}

type Rows = typeof PROBLEMS;
type FactsOf<Key extends keyof Rows> =
  Parameters<Rows[Key]['advise']> extends [string, infer Facts] ? Facts : unknown;

/** A row of the table, the facts that its sentence needs, and what the condition is about. */
export type Problem = {
  [Key in keyof Rows]: { readonly code: Key } & FactsOf<Key>;
}[keyof Rows] &
  Partial<Pick<Condition, 'leg' | 'peer' | 'severity'>>;

const MAX_LISTED_SNAPSHOTS = 8;
const FIX_FIRST: readonly string[] = Object.keys(PROBLEMS);

/** Returns the conditions for the problems of the device `name`, in the order in which to fix them. */
export function toConditions(name: string, problems: readonly Problem[]): Condition[] {
  return problems
    .toSorted((a, b) => FIX_FIRST.indexOf(a.code) - FIX_FIRST.indexOf(b.code))
    .map((problem) => {
      // TypeScript cannot infer that one code selects both the row and its facts.
      const row = PROBLEMS[problem.code] as Row<Problem>;
      const { code, health, remedy } = row;
      const isCritical = health === 'FAILED' || health === 'INCONSISTENT';
      const { severity = row.severity ?? (isCritical ? 'critical' : 'warning') } = problem;
      const { leg = null, peer } = problem;
      const advice = row.advise(name, problem);
      return {
        ...{ code, health, severity, leg, ...advice },
        ...(peer !== undefined && { peer }),
        ...(remedy !== undefined && advice.command !== null && { remedy }),
      };
    });
}

/** Returns the problem for the cause that a device with these `legs` reports. */
export function classifyCause(cause: DeviceReason, legs: readonly LegStatus[] = []): Problem {
  switch (cause.code) {
    case 'all-legs-failed': {
      // The last leg is reported as resyncing while it awaits a repair after a failed flush.
      const current = legs.filter(({ state, repairing }) => state === 'in-sync' || repairing);
      const stale = legs.filter(
        (one) => !current.includes(one) && one.state !== 'resyncing' && one.replaces === null,
      );
      return {
        ...cause,
        detail: cause.detail ?? 'writes fail on every leg',
        legs: cause.legs ?? current.map(({ leg }) => leg),
        staleLegs: stale.map(({ leg }) => leg),
      };
    }
    case 'taken-over': {
      const detail = cause.detail === null ? '' : ` (${cause.detail})`;
      const message = `another host has taken over this mirror through leg ${cause.leg}${detail}, so this host no longer serves it`;
      return { code: 'taken-over', message, hasPeers: isPeerLeg(cause.leg) };
    }
    case 'start-failed': {
      const { code, message, refusal } = cause.error;
      if (code === 'taken-over') return { code, message };
      if (refusal?.code === 'split-brain') return { code: 'start-found-split-brain', message };
      if (refusal !== undefined && 'advice' in refusal)
        return { code: 'start-needs-adoption', advice: refusal.advice };
      return { code: 'start-failed', message };
    }
    case 'unrecoverable-corruption':
      return cause.hasConflict === true ? { ...cause, code: 'conflicting-blocks' } : cause;
    case 'starting':
      return { ...cause, detail: 'the snapshot store is loading' };
    case 'file-lost':
    case 'state-unwritable':
    case 'no-space':
    case 'no-serving-host':
    case 'awaiting-last-leg':
    case 'snapshot-store-unusable':
    case 'rollback-unfinished':
    case 'transfer-unfinished':
    case 'data-plane-died':
    case 'not-responding':
      return cause;
  }
}

/** Returns the advice for the cause on one line. */
export function describeDeviceReason(cause: DeviceReason, name: string): string {
  const problem = classifyCause(cause);
  // The condition of a starting device continues this phrase.
  if (problem.code === 'starting') return problem.detail;
  return formatAdvice((PROBLEMS[problem.code] as Row<Problem>).advise(name, problem));
}

/** Returns two fields for the status of the device `name`: the typed `cause`, and its text as `reason`. */
export function deviceReasonFields(
  cause: DeviceReason | null,
  name: string,
): Pick<DeviceStatus, 'reason' | 'cause'> {
  return { reason: cause === null ? null : describeDeviceReason(cause, name), cause };
}

function describeDownLeg({ status, obstacle }: DownLeg): string {
  const { leg, state, reason, cause } = status;
  const why = reason === null ? '' : ` (${reason.replaceAll(leg, 'it')})`;
  const event =
    cause?.code === 'failed-manually' && cause.previous === undefined
      ? 'was failed manually'
      : `${state === 'failed' ? 'has' : 'is'} ${state}${why}`;
  const wasAway = isPeerLeg(leg) && reason === null;
  return `leg ${leg} ${wasAway ? 'has been away' : event}${describeObstacle(leg, obstacle)}`;
}

function describeObstacle(leg: string, obstacle: string | undefined): string {
  if (obstacle === undefined) return '';
  return `. The last attempt to re-add it failed: ${obstacle.replace(`leg ${leg}`, 'it')}`;
}

function describeExpiry({ description, date, hasExpired }: Expiry, user: string): string {
  return hasExpired
    ? `${description} expired on ${date}. ${user} cannot`
    : `${description} expires on ${date}. ${user} will then be unable to`;
}

function adviseReplacing(name: string, leg: string, message: string): Advice {
  // A peer creates its leg file again under the same name.
  return isPeerLeg(leg) && isLegDeviceName(leg)
    ? advise(
        message,
        'If its disk has been repaired or replaced',
        shell`dmio leg replace ${name} ${leg} ${leg}`,
      )
    : advise(message, 'To replace it', shell`dmio leg replace ${name} ${leg} NEW`);
}

function adviseReattaching(message: string, command: string): Advice {
  return advise(
    `${message}. After a new attach, check the filesystems and mount them again`,
    'To attach the device again, stop the programs that use it. Then',
    command,
  );
}

function adviseOnTransfer(name: string, transfer: TransferStatus): Advice {
  const { kind, peer, error, overdue } = transfer;
  const lateness = overdue ? 'is OVERDUE, and its last run ' : '';
  const message = `the ${describeTransfer(transfer)} ${error === null ? 'is OVERDUE' : `${lateness}FAILED: ${error}`}`;
  if (transfer.isRunning) return advise(`${message}. It is running now`);
  const plain =
    kind === 'backup'
      ? shell`dmio backup create ${name} ${peer ?? 'DIR'}`
      : shell`dmio replicate ${peer ?? 'URI'} ${name}`;
  // Without its recorded command, only the unit knows the credentials of a replication.
  const fallback = kind === 'backup' ? plain : shell`systemctl start ${`dmiod-replicate@${name}`}`;
  const job = { ...transfer, command: transfer.command ?? fallback };
  return adviseOnJob(message, job, `${plain} --forget`, findFirstStep(transfer));
}

/** Returns what must happen before a repetition of the transfer can help, if that is known. */
function findFirstStep({ kind, peer, error, errorCode }: TransferStatus): string | undefined {
  if (kind === 'replication')
    return error === null ? 'Check its timer. Once the source has a recent snapshot' : undefined;
  if (error === null) return 'Check its timer. To repeat it now';
  if (errorCode === 'no-space') return `After you have freed space on ${peer}`;
  if (errorCode === 'would-lose-data') return `After you have moved the backups out of ${peer}`;
  return undefined;
}

/** Advises repeating a job, or the command `forget` if the command line of the job is wrong or unknown. */
function adviseOnJob(
  message: string,
  { command, errorCode }: JobDetails,
  forget: string,
  firstStep = errorCode === undefined ? 'To repeat it now' : 'After you have removed the cause',
): Advice {
  if (command === undefined || errorCode === 'bad-argument')
    return advise(message, 'After you have corrected the job', forget);
  return advise(`${message}. If you no longer want this job, use "${forget}"`, firstStep, command);
}

function adviseAcknowledging(name: string, { message }: Text): Advice {
  return advise(message, 'To clear this warning', shell`dmio acknowledge ${name}`);
}
