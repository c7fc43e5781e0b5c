// The types of the command handlers, which derive from core/control/commands.ts.
import type {
  CommandName,
  DeviceCommandName,
  CommandArgs,
  CommandResults,
} from '../../../core/control/commands.ts';
import type { Attachments } from '../../nbd/attach/attachments.ts';
import type { Device } from '../../devices/device.ts';
import type { DeviceManager } from '../../devices/manager.ts';
import type { Handover } from '../../devices/handover/handover.ts';
import type { StatsHistory } from '../../devices/monitoring/stats-history.ts';
import type { IncomingTransfers } from '../../devices/snapshots/incoming.ts';
import type { Witness } from '../../witness/witness.ts';

export interface Services {
  readonly manager: DeviceManager;
  readonly handover: Handover;
  readonly witness: Witness;
  /** The past I/O statistics of each device, for the dashboard. */
  readonly history: StatsHistory;
  readonly attachments: Attachments;
  readonly incoming: IncomingTransfers;
}

/** What a handler receives besides its arguments. Only a command with a rule gets its `device`. */
export type Call<C extends CommandName> = Services & {
  /** Identifies the control connection, and is aborted when that connection ends. */
  readonly signal: AbortSignal;
} & (C extends DeviceCommandName ? { readonly device: Device } : unknown);

export type Handlers = {
  readonly [C in CommandName]: (
    args: CommandArgs<C>,
    call: Call<C>,
  ) => CommandResults[C] | Promise<CommandResults[C]>;
};
