// Tests the state of a device, and the gate that decides which commands a device accepts.
import { ControlError } from '../../../core/control/error.ts';
import {
  type CommandArgs,
  type CommandName,
  parseCommand,
} from '../../../core/control/commands.ts';
import { Device, type ManagementState } from '../../../daemon/devices/device.ts';
import { checkRule } from '../../../daemon/devices/gate.ts';

const SUSPENDED: ManagementState = { kind: 'suspended' };
const TAKEN_OVER: ManagementState = {
  kind: 'taken-over',
  cause: { code: 'taken-over', leg: 'nbd://b/leg', detail: null },
};
const name = 'data';

/** Returns the error code with which a mirror in `state` refuses a command, or null. */
function findRefusal<C extends CommandName>(
  state: ManagementState,
  command: C,
  args: CommandArgs<C>,
  isLocked = false,
): string | null {
  const { requires } = parseCommand(command, args);
  const device = { name, state, kind: 'mirror', forwarding: null } as const;
  try {
    if (requires !== undefined) checkRule(device, requires, isLocked);
    return null;
  } catch (error) {
    if (error instanceof ControlError) return error.code;
    throw error;
  }
}

describe('the state of a device', () => {
  it('stays taken over when an interrupted command resumes the device', () => {
    const device = Object.create(Device.prototype) as Device;
    Object.assign(device, { currentState: SUSPENDED });
    device.changeState(TAKEN_OVER);
    device.changeState({ kind: 'active' });
    expect(device.state.kind).toBe('taken-over');
  });
});

describe('the gate', () => {
  it('refuses to change a mirror that was taken over, but lets it be removed', () => {
    const state = TAKEN_OVER;
    expect(findRefusal(state, 'set', { name, options: { verifyReads: true } })).toBe('taken-over');
    expect(findRefusal(state, 'snapshot-create', { name })).toBe('taken-over');
    expect(findRefusal(state, 'scrub', { name, action: 'start' })).toBe('taken-over');
    expect(findRefusal(state, 'remove', { name })).toBeNull();
  });

  it('lets a suspended mirror report a scrub, but not start one', () => {
    expect(findRefusal(SUSPENDED, 'scrub', { name, action: 'start' })).toBe('busy');
    expect(findRefusal(SUSPENDED, 'scrub', { name, action: 'show' })).toBeNull();
  });

  it('admits a snapshot while another command has suspended the device briefly', () => {
    expect(findRefusal(SUSPENDED, 'snapshot-create', { name })).toBe('busy');
    expect(findRefusal(SUSPENDED, 'snapshot-create', { name }, true)).toBeNull();
  });
});
