/**
 * Turns typed information about a leg into messages for the operator: why the leg is in its current
 * state, and how the leg can return to the mirror. Programs decide by the codes and never parse
 * these texts.
 */
import { pluralize } from '../base/units.ts';
import type { LegReason, Slowdown, SlowOperation } from '../base/reasons.ts';
import { isUnknownPath } from './leg-name.ts';
import { shell } from './shell-quote.ts';
import type { LegRecovery, LegStatus, ReAddAttempts } from './status.ts';

/**
 * Returns two fields for a leg's status: the typed `cause`, and its text as `reason`. Both are null
 * if there is no problem.
 */
export function legReasonFields(cause: LegReason | null): Pick<LegStatus, 'reason' | 'cause'> {
  return { reason: cause === null ? null : describeLegReason(cause), cause };
}

const OPERATION_NAMES: Readonly<Record<SlowOperation, string>> = {
  read: 'reads',
  write: 'writes',
  'fua-write': 'FUA writes',
  'metadata-write': 'metadata writes',
  flush: 'flushes',
};

/** Returns a phrase such as "40 times slower than /srv/a.img on flushes". */
export function describeSlowdown({ factor, fasterLeg, operation }: Slowdown): string {
  return `${factor} times slower than ${fasterLeg} on ${OPERATION_NAMES[operation]}`;
}

/** Returns the reason as a phrase that can follow the leg's name and a colon. */
export function describeLegReason(reason: LegReason): string {
  switch (reason.code) {
    case 'io-error': {
      const operation = reason.operation === 'resync' ? 'write' : reason.operation;
      return `${operation} error: ${reason.errno === 'EILSEQ' ? 'checksum mismatch' : reason.errno}`;
    }
    case 'too-many-read-errors':
      return 'too many read errors';
    case 'timeout':
      return `no response within ${reason.timeoutMs / 1000} s`;
    case 'unreachable':
      return 'the remote server is unreachable';
    case 'host-stopped':
      return 'dmiod was stopped on its host';
    case 'claimed-elsewhere':
      return `the server no longer accepts this mirror (${reason.detail})`;
    case 'slow': {
      const seconds = Math.round(reason.durationMs / 1000);
      const duration = seconds < 120 ? `${seconds} s` : `${Math.round(seconds / 60)} min`;
      const reads = reason.readsAvoided ? '; reads are sent to other legs' : '';
      return `${describeSlowdown(reason)} for ${duration}${reads}`;
    }
    case 'failed-manually':
      return reason.previous
        ? `${describeLegReason(reason.previous)}, then failed manually`
        : 'failed manually';
    case 'being-removed':
      return 'being removed';
    case 'disk-removed':
      return 'the disk was disconnected';
    case 'file-deleted':
      return 'the leg file was deleted or replaced';
    case 'last-copy-deleted':
      return 'the leg file was deleted or replaced. dmiod still has the old file open, and it holds the only copy of some data, which will be lost when dmiod stops';
    case 're-add-not-recorded':
      return `cannot update the mirror metadata to re-add the leg: ${reason.errno}`;
    case 'no-space-for-checksums':
      return 'no space for checksums';
    case 'rolled-back':
      return 'rolled back to an older copy, so a full resync is needed';
    case 'modified-externally':
      return 'modified outside dmiod';
    case 'label-overwritten':
      return 'its label has been overwritten';
    case 'possibly-modified-externally':
      return 'possibly modified outside dmiod, so all regions are checked';
    case 'missed-writes':
      return 'missed writes while out of the mirror';
    case 'unsynced-read-only':
      return 'may differ from the other legs, and a read-only mirror cannot resync';
    case 'unavailable':
      return reason.detail;
  }
}

/** Returns a phrase that says when the leg is retried, or what the operator has to do. */
export function describeLegRecovery(recovery: LegRecovery, device: string, leg: string): string {
  switch (recovery.code) {
    case 'needs-re-add': {
      const isUnknown = isUnknownPath(leg);
      const reAdd = shell`dmio leg re-add ${device} ${isUnknown ? 'PATH' : leg}`;
      if (isUnknown) return `the path of this leg is unknown. To re-add it, run: ${reAdd}`;
      if (recovery.isUnconfirmed === true)
        return `not opened, because this path has not been confirmed by an administrator. If the leg belongs to this mirror, run: ${reAdd}`;
      return `not re-added automatically${describeAttempts(recovery)}. To re-add it, run: ${reAdd}`;
    }
    case 'read-only':
      return 'cannot be re-added while the device is read-only';
    case 'retrying':
      return `retrying the re-add in ${recovery.inSeconds} s${describeAttempts(recovery)}`;
    case 'reconnecting':
      return `not connected to the remote server${recovery.detail === null ? '' : `: ${recovery.detail}`}`;
  }
}

function describeAttempts({ attempts, lastError }: ReAddAttempts): string {
  const parts = [];
  if (attempts > 0) parts.push(`${pluralize(attempts, 'attempt')} failed`);
  if (lastError !== null) parts.push(lastError.message);
  return parts.length === 0 ? '' : ` (${parts.join(': ')})`;
}
