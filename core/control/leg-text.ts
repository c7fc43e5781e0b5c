/** The catalog of texts about a leg: why it is in its state, and how it can return to the mirror. */
import type { LegReason } from '../base/reasons.ts';
import { shellWord } from './shell-word.ts';
import type { LegRecovery, LegStatus, ReAddAttempts } from './status.ts';

/** Returns the `reason` and `cause` keys of a leg's status. */
export function legReasonFields(cause: LegReason | null): Pick<LegStatus, 'reason' | 'cause'> {
  return { reason: cause === null ? null : describeLegReason(cause), cause };
}

/** Returns a phrase that can follow the leg's name and a colon. */
export function describeLegReason(reason: LegReason): string {
  switch (reason.code) {
    case 'io-error': {
      const operation = reason.operation === 'resync' ? 'write' : reason.operation;
      return `${operation} error: ${reason.errno === 'EILSEQ' ? 'wrong checksum' : reason.errno}`;
    }
    case 'too-many-read-errors':
      return 'too many read errors';
    case 'timeout':
      return `no answer within ${reason.timeoutMs / 1000} s`;
    case 'unreachable':
      return 'its server cannot be reached';
    case 'slow': {
      const seconds = Math.round(reason.durationMs / 1000);
      const duration = seconds < 120 ? `${seconds} s` : `${Math.round(seconds / 60)} min`;
      const reads = reason.readsAvoided ? ': reads go to others' : '';
      return `${reason.factor} times slower than ${reason.fasterLeg} for ${duration}${reads}`;
    }
    case 'ejected-as-slow':
      return `${reason.factor} times slower than ${reason.fasterLeg}`;
    case 'failed-manually':
      return 'failed by hand';
    case 'kept-out-manually':
      return reason.previous === null
        ? 'kept out by hand'
        : `${describeLegReason(reason.previous)}; kept out by hand`;
    case 'being-removed':
      return 'being removed';
    case 'file-deleted':
      return 'its file was deleted, or another has its name';
    case 'last-copy-deleted':
      return 'its file was deleted, or another has its name; it stays, as the last that has some of the data, which is lost when the daemon stops';
    case 're-add-not-recorded':
      return `its re-add could not be recorded: ${reason.errno}`;
    case 'recurring-corruption':
      return 'it goes on losing what was written: replace it';
    case 'no-space-for-checksums':
      return 'no room for checksums: a leg that is made anew has it';
    case 'rolled-back':
      return 'an older copy was put in its place, so all of it is copied';
    case 'modified-externally':
      return 'somebody else has written to it';
    case 'possibly-modified-externally':
      return 'somebody else may have written to it';
    case 'missed-writes':
      return 'it was out when others were written';
    case 'unsynced-read-only':
      return 'it may differ from the others, and nothing is copied read-only';
    case 'not-found':
      return 'not found among the legs';
    case 'unavailable':
      return reason.detail;
    case 'started-late':
      return 'it was not to be had when the mirror was started';
  }
}

/** Returns a phrase that says when the leg is retried, or what the operator has to do. */
export function describeLegRecovery(recovery: LegRecovery, device: string, leg: string): string {
  const reAdd = `dmio leg re-add ${shellWord(device)} ${shellWord(leg)}`;
  switch (recovery.code) {
    case 'needs-re-add':
      return `stays out until ${reAdd}`;
    case 'needs-path':
      return `nobody knows where it is; dmio leg re-add ${shellWord(device)} PATH takes it in from there`;
    case 'needs-confirmation':
      return `only the metadata of other legs names it; if it is yours: ${reAdd}`;
    case 'retrying':
      return `retrying in ${recovery.inSeconds} s${describeAttempts(recovery)}`;
    case 'gave-up':
      return `gave up${describeAttempts(recovery)}; to try again: ${reAdd}`;
    case 'reconnecting':
      return `not connected to its server${recovery.detail === null ? '' : `: ${recovery.detail}`}`;
  }
}

function describeAttempts({ attempts, lastError }: ReAddAttempts): string {
  const parts = [];
  if (attempts > 0) parts.push(`${attempts} ${attempts === 1 ? 'attempt' : 'attempts'} failed`);
  if (lastError !== null) parts.push(lastError.message);
  return parts.length === 0 ? '' : ` (${parts.join(': ')})`;
}
