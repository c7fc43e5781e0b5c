// Tests the state of a device, and the gate that decides which commands a device accepts.
import { ControlError } from '../../../core/control/error.ts';
import type { CommandArgs, CommandName } from '../../../core/control/messages.ts';
import {
  nextState,
  type InactiveTable,
  type ManagementState,
  type StateChange,
} from '../../../daemon/devices/device-state.ts';
import { checkCommand } from '../../../daemon/devices/gate.ts';

const ACTIVE: ManagementState = { kind: 'active' };
const SUSPEND: StateChange = { kind: 'suspend', isFlushed: true };
const RESUME: StateChange = { kind: 'resume' };
const TAKE_OVER: StateChange = {
  kind: 'take-over',
  cause: { code: 'taken-over', leg: 'nbd://b/leg', detail: null },
};
const name = 'data';

const after = (...changes: StateChange[]): ManagementState => changes.reduce(nextState, ACTIVE);

/** Returns the error code with which a native mirror in `state` refuses a command, or null. */
function findRefusal<C extends CommandName>(
  state: ManagementState,
  command: C,
  args: CommandArgs<C>,
  isLocked = false,
): string | null {
  const device = { state, kind: 'native-log' } as const;
  try {
    checkCommand(
      { getRunning: () => device, isLocked: () => isLocked, findServingHost: () => undefined },
      command,
      args,
    );
    return null;
  } catch (error) {
    if (error instanceof ControlError) return error.code;
    throw error;
  }
}

describe('the state of a device', () => {
  it('keeps the inactive table through a suspend and a resume', () => {
    const table = { force: true } as InactiveTable;
    expect(after({ kind: 'load', table }, SUSPEND, RESUME)).toEqual({ kind: 'loaded', table });
  });

  it('cannot resume before a required step has succeeded', () => {
    const step = (): Promise<void> => Promise.resolve();
    expect(() => after(SUSPEND, { kind: 'require-before-resume', step }, RESUME)).toThrow(
      'the device cannot resume',
    );
  });

  it('stays taken over when an interrupted command resumes the device', () => {
    expect(after(SUSPEND, TAKE_OVER, RESUME).kind).toBe('taken-over');
  });
});

describe('the gate', () => {
  it('refuses to change a mirror that was taken over, but lets it be removed', () => {
    const state = after(TAKE_OVER);
    expect(findRefusal(state, 'set', { name, options: { verifyReads: true } })).toBe('taken-over');
    expect(findRefusal(state, 'snapshot-create', { name })).toBe('taken-over');
    expect(findRefusal(state, 'scrub', { name, action: 'start' })).toBe('taken-over');
    expect(findRefusal(state, 'remove', { name })).toBeNull();
  });

  it('lets a suspended mirror report a scrub, but not start one', () => {
    expect(findRefusal(after(SUSPEND), 'scrub', { name, action: 'start' })).toBe('busy');
    expect(findRefusal(after(SUSPEND), 'scrub', { name, action: 'show' })).toBeNull();
  });

  it('admits a snapshot while another command has suspended the device briefly', () => {
    expect(findRefusal(after(SUSPEND), 'snapshot-create', { name })).toBe('busy');
    expect(findRefusal(after(SUSPEND), 'snapshot-create', { name }, true)).toBeNull();
  });
});
