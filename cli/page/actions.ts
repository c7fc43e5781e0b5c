/**
 * Declares what the user can do on the Cockpit page. An action describes a form and the `dmio`
 * command that the form produces. dialog.tsx shows the form and runs the command.
 *
 * Names and paths are untrusted, whether the user types them or the daemon reports them. They reach
 * `dmio` as separate arguments without a shell, and in positions where `dmio` cannot mistake them
 * for options: as operands (see `toArguments`), or as `--option=VALUE`.
 */
import { formatBytes, parseSize } from '../../core/base/units.ts';
import type { CommandResults } from '../../core/control/commands.ts';
import { validateDeviceName } from '../../core/control/name.ts';
import { VISIBLE_OPTIONS, withDefaults } from '../../core/control/options.ts';
import type { CheckpointInfo } from '../../core/control/snapshots.ts';
import { chooseStoreBytes } from '../../core/control/snapshots.ts';
import type { Condition, DeviceStatus, LegStatus } from '../../core/control/status.ts';
import { splitList, type Field, type ReadField } from './fields.tsx';
import { listDeviceOptions, toOptionField, toOptionFlags, validateLeg } from './options.ts';

export interface Action {
  /** The text of the button that opens the dialog, and of the button that runs the command. */
  readonly label: string;
  readonly title: string;
  readonly description: string;
  readonly fields?: readonly Field[];
  readonly isDestructive?: boolean;
  /** Returns the command for the values in the form, or null if there is nothing to do. */
  readonly buildCommand: (read: ReadField) => Command | null;
  /**
   * Returns the text with which the user confirms `--force`, which the dialog offers only after the
   * daemon has refused to overwrite data. Omitted if the action never overwrites a leg.
   */
  readonly describeOverwrite?: (read: ReadField) => string;
  /** Throws if the command's JSON result shows that the command succeeded without any effect. */
  readonly checkResult?: (result: unknown) => void;
  /** Returns the name of the device to open after the command has succeeded. */
  readonly getDeviceToOpen?: (read: ReadField) => string;
}

interface Command {
  /** The subcommand, such as `leg add`. */
  readonly name: string;
  readonly operands: readonly string[];
  readonly options?: readonly string[];
}

/** Returns the arguments of `dmio`. If an operand looks like an option, `--` precedes the operands. */
export function toArguments(
  { name, operands, options = [] }: Command,
  isForced: boolean,
): string[] {
  const flags = isForced ? [...options, '--force'] : options;
  return operands.some((operand) => operand.startsWith('-'))
    ? [...name.split(' '), ...flags, '--', ...operands]
    : [...name.split(' '), ...operands, ...flags];
}

const flagIf = (flag: string, checkbox: string) => (checkbox === 'true' ? [flag] : []);
const flagWith = (flag: string, value: string) => (value === '' ? [] : [`${flag}=${value}`]);

/** Requires a unit, because a user who enters 2048 in a form hardly ever means bytes. */
function validateOptionalSize(text: string): string | undefined {
  const isValid = text === '' || (parseSize(text) !== undefined && !/\d$/.test(text));
  return isValid ? undefined : 'Enter a number and a unit (K, M, G or T), such as 500M or 1.5T.';
}

const CREATE_FILE: Field = {
  id: 'create',
  kind: 'checkbox',
  label: 'Create the file if it does not exist',
};
const NEW_LEG: Field = {
  id: 'leg',
  kind: 'text',
  label: 'New leg',
  placeholder: '/srv/c.img or nbd://HOST/NAME',
  offersDisks: true,
  validate: validateLeg,
};
const describeLegOverwrite = (leg: string) => `Overwrite the existing data on ${leg}`;

/** The checksums have a field of their own, because their default for a new mirror is "on". */
const ADVANCED_OPTIONS = VISIBLE_OPTIONS.filter(({ key }) => key !== 'checksums');
const DEFAULT_OPTIONS = withDefaults({});

export const CREATE_MIRROR: Action = {
  label: 'Create mirror',
  title: 'Create a mirror',
  description:
    'Each leg holds a full copy of the data. Unless you keep the data of the first leg, all legs are zeroed.',
  fields: [
    { id: 'name', kind: 'text', label: 'Name', placeholder: 'data', validate: validateDeviceName },
    {
      id: 'legs',
      kind: 'list',
      label: 'Legs',
      itemLabel: 'Leg',
      offersDisks: true,
      initial: '\n',
      help: 'A file (/srv/a.img), a disk (/dev/sdb) or a remote leg (nbd://HOST/NAME).',
      validate: (text) => {
        const legs = splitList(text);
        // `dmio create` would split a single argument at its commas.
        if (legs.length === 1 && text.includes(',')) return 'Enter each leg in its own field.';
        return (legs.length === 0 ? [''] : legs)
          .map(validateLeg)
          .find((error) => error !== undefined);
      },
    },
    { id: 'from', kind: 'checkbox', label: 'Keep the data of the first leg (--from)' },
    {
      id: 'size',
      kind: 'text',
      label: 'Size',
      placeholder: 'As large as the smallest leg allows',
      help: 'For example 100G. Required to create leg files that do not exist.',
      validate: validateOptionalSize,
    },
    {
      id: 'space',
      kind: 'text',
      label: 'Snapshot space',
      placeholder: 'Automatic',
      help: 'For example 20G. An empty mirror on disks gets 20%. Leg files grow with the first snapshot.',
      validate: validateOptionalSize,
    },
    {
      id: 'checksums',
      kind: 'checkbox',
      label: 'Store checksums',
      initial: 'true',
      help: 'A scrub can then identify which leg is corrupt.',
    },
    ...ADVANCED_OPTIONS.map((option) => ({
      ...toOptionField(option, DEFAULT_OPTIONS),
      isAdvanced: true,
    })),
  ],
  buildCommand: (read) => {
    const legs = splitList(read('legs'));
    return {
      name: 'create',
      operands: [read('name')],
      options: [
        ...legs.map((leg) => `--mirror=${leg}`),
        ...flagIf(`--from=${legs[0] ?? ''}`, read('from')),
        ...flagWith('--size', read('size')),
        ...flagWith('--snapshot-space', read('space')),
        ...(read('checksums') === 'true' ? [] : ['--checksums=off']),
        ...toOptionFlags(ADVANCED_OPTIONS, DEFAULT_OPTIONS, read),
      ],
    };
  },
  describeOverwrite: (read) => {
    const [first = '', ...others] = splitList(read('legs'));
    if (flagIf('--from', read('from')).length === 0)
      return `${describeLegOverwrite([first, ...others].join(', '))} with zeros`;
    if (others.length === 0) return `Create a new mirror from the content of ${first} anyway`;
    return `${describeLegOverwrite(others.join(', '))} with the content of ${first}`;
  },
  getDeviceToOpen: (read) => read('name'),
};

function getScrubAction(name: string, repairs: boolean): Action {
  return {
    label: repairs ? 'Repair' : 'Scrub',
    title: `Scrub ${name}`,
    description:
      'Reads all in-sync legs, and repairs what the checksums decide. Client I/O has priority, so a scrub can take hours.',
    fields: [
      {
        id: 'repair',
        kind: 'checkbox',
        label: 'Repair other mismatches by majority vote',
        initial: String(repairs),
      },
    ],
    buildCommand: (read) => ({
      name: 'scrub',
      operands: [name],
      options: ['--background', ...flagIf('--repair', read('repair'))],
    }),
  };
}

/**
 * Returns the actions for a device: start or stop a scrub (mirrors only), grow, attach or detach,
 * and remove.
 */
export function getDeviceActions({ name, attached, legs, scrub }: DeviceStatus): readonly Action[] {
  const stopScrub: Action = {
    label: 'Stop scrub',
    title: `Stop the scrub of ${name}?`,
    description: 'The next scrub continues from the same position.',
    buildCommand: () => ({ name: 'scrub', operands: [name], options: ['--stop'] }),
  };
  const grow: Action = {
    label: 'Grow',
    title: `Grow ${name}`,
    description:
      'Grows the device into unused space on its legs. Then grow the filesystem with resize2fs or xfs_growfs.',
    fields: [
      {
        id: 'size',
        kind: 'text',
        label: 'New size',
        placeholder: 'As large as the legs allow',
        help: 'A size, such as 200G, or an increment, such as +10G.',
        validate: (text) => validateOptionalSize(text.replace(/^\+(?=\d)/, '')),
      },
    ],
    buildCommand: (read) => ({
      name: 'resize',
      operands: [name],
      options: flagWith('--size', read('size')),
    }),
    checkResult: (result) => {
      const { sizeBytes, beforeBytes } = result as CommandResults['resize'];
      if (sizeBytes > beforeBytes) return;
      throw new Error(
        `The size of ${name} is unchanged at ${formatBytes(sizeBytes)}. Enter a larger size, or enlarge the legs first.`,
      );
    },
  };
  const attach: Action = {
    label: 'Attach',
    title: `Attach ${name}`,
    description:
      'Makes the device available on this host as /dev/nbdN. It stays attached when dmiod restarts.',
    buildCommand: () => ({ name: 'attach', operands: [name] }),
  };
  const detach: Action = {
    label: 'Detach',
    title: `Detach ${name}`,
    description: `Disconnects ${attached.join(', ')}. Unmount any filesystems first.`,
    buildCommand: () => ({ name: 'detach', operands: [name] }),
  };
  const remove: Action = {
    label: 'Remove',
    title: `Remove ${name}?`,
    description: `Stops ${name}, which must be detached and have no clients. The data is not erased, and "dmio assemble" starts a mirror again from its legs.`,
    isDestructive: true,
    buildCommand: () => ({ name: 'remove', operands: [name] }),
  };
  const scrubAction = scrub?.state === 'running' ? stopScrub : getScrubAction(name, false);
  return [
    ...(legs.length > 0 ? [scrubAction] : []),
    grow,
    attached.length === 0 ? attach : detach,
    remove,
  ];
}

/** Returns the action that carries out a remedy, or no action if the remedy is to wait. */
export function getRemedyActions(
  { name }: DeviceStatus,
  { remedy, leg }: Condition,
): readonly Action[] {
  const confirm = (label: string, command: string, description: string): Action => ({
    label,
    title: `${label} of ${name}?`,
    description,
    buildCommand: () => ({ name: command, operands: [name] }),
  });
  if (remedy === undefined) return [];
  switch (remedy) {
    case 're-add':
      return leg === null ? [] : [getReAddAction(name, leg), getReplaceAction(name, leg)];
    case 'replace':
      return leg === null ? [] : [getReplaceAction(name, leg)];
    case 'add-leg':
      return [getAddLegAction(name)];
    case 'scrub':
    case 'repair':
      return [getScrubAction(name, remedy === 'repair')];
    case 'acknowledge':
      return [
        confirm(
          'Clear the warnings',
          'acknowledge',
          'Repaired sectors and lost snapshots are no longer reported.',
        ),
      ];
    case 'resume':
      return [confirm('Resume the I/O', 'resume', 'The queued client requests are processed.')];
    case 'resume-resync':
      return [confirm('Resume the resync', 'resync', 'The resync continues where it was paused.')];
  }
}

/** Returns the action that gives the named mirror another leg. */
export function getAddLegAction(device: string): Action {
  return {
    label: 'Add a leg',
    title: `Add a leg to ${device}`,
    description: 'A full resync copies the data to the new leg. The mirror stays online.',
    fields: [NEW_LEG, CREATE_FILE],
    buildCommand: (read) => ({
      name: 'leg add',
      operands: [device, read('leg')],
      options: flagIf('--create', read('create')),
    }),
    describeOverwrite: (read) => describeLegOverwrite(read('leg')),
  };
}

function getReplaceAction(device: string, leg: string): Action {
  return {
    label: 'Replace',
    title: `Replace a leg of ${device}`,
    description: `Resyncs the new leg and then removes ${leg} from the mirror.`,
    fields: [NEW_LEG, CREATE_FILE],
    buildCommand: (read) => ({
      name: 'leg replace',
      operands: [device, leg, read('leg')],
      options: flagIf('--create', read('create')),
    }),
    describeOverwrite: (read) => describeLegOverwrite(read('leg')),
  };
}

function getReAddAction(device: string, leg: string): Action {
  return {
    label: 'Re-add',
    title: `Re-add a leg of ${device}`,
    description: `If ${leg} belongs to this mirror, returns it to service and resyncs the regions that are out of sync.`,
    fields: [CREATE_FILE],
    buildCommand: (read) => ({
      name: 'leg re-add',
      operands: [device, leg],
      options: flagIf('--create', read('create')),
    }),
    describeOverwrite: () => describeLegOverwrite(leg),
  };
}

/**
 * Returns the actions for a leg of the named device. Every leg can be replaced or removed. A leg
 * that is in sync or resyncing can also be marked as failed, and any other leg can be re-added.
 */
export function getLegActions(device: string, { leg, index, state }: LegStatus): readonly Action[] {
  const fail: Action = {
    label: 'Mark as failed',
    title: `Mark leg ${index} of ${device} as failed`,
    description: `The mirror stops reading from and writing to ${leg} until you re-add the leg.`,
    buildCommand: () => ({ name: 'leg fail', operands: [device, leg] }),
  };
  const remove: Action = {
    label: 'Remove',
    title: `Remove leg ${index} of ${device}?`,
    description: `${leg} leaves the mirror permanently, so the mirror has one copy fewer. The data on the leg is not erased.`,
    isDestructive: true,
    buildCommand: () => ({ name: 'leg remove', operands: [device, leg] }),
  };
  const isActive = state === 'in-sync' || state === 'resyncing';
  return [getReplaceAction(device, leg), isActive ? fail : getReAddAction(device, leg), remove];
}

/** Returns the action that changes a device's options. The command names only the changed options. */
export function getOptionsAction(device: DeviceStatus): Action {
  const { name, options: current } = device;
  const options = listDeviceOptions(device).filter(({ change }) => change !== 'never');
  return {
    label: 'Change options',
    title: `Change the options of ${name}`,
    description: 'The changes apply immediately and survive a restart.',
    fields: options.map((option) => toOptionField(option, current)),
    buildCommand: (read) => {
      const flags = toOptionFlags(options, current, read);
      return flags.length === 0 ? null : { name: 'set', operands: [name], options: flags };
    },
  };
}

/** Returns the action that takes a snapshot, and that adds a snapshot store if there is none. */
export function getSnapshotAction({ name, snapshots, sizeBytes }: DeviceStatus): Action {
  const storeSize = formatBytes(chooseStoreBytes(sizeBytes ?? 0));
  const store =
    snapshots === null ? ` The first snapshot adds a store of up to ${storeSize} to each leg.` : '';
  return {
    label: 'Create snapshot',
    title: `Create a snapshot of ${name}`,
    description: `A snapshot is a crash-consistent, read-only view of the device as it is now.${store}`,
    fields: [{ id: 'name', kind: 'text', label: 'Name', placeholder: 'The current time' }],
    buildCommand: (read) => ({
      name: 'snapshot create',
      operands: [read('name') === '' ? name : `${name}@${read('name')}`],
    }),
  };
}

/**
 * Returns the actions for a snapshot or bookmark of the named device. The commands use the ID,
 * because a name refers to the newest checkpoint with that name, which may be another one.
 */
export function getCheckpointActions(
  device: string,
  { id, name, kind, isHeld }: CheckpointInfo,
): readonly Action[] {
  const operands = [`${device}@${id}`];
  const remove: Action = {
    label: 'Remove',
    title: `Remove the ${kind} ${name}?`,
    description:
      kind === 'snapshot'
        ? `You can then no longer read ${device}@${name} or roll back to it. A bookmark remains, so that incremental backups can continue.`
        : 'A backup or replication that depends on this bookmark has to read the whole device again.',
    isDestructive: true,
    buildCommand: () => ({ name: 'snapshot remove', operands }),
  };
  const rollBack: Action = {
    label: 'Roll back',
    title: `Roll ${device} back to ${name}?`,
    description: `Everything written to ${device} since its newest snapshot is lost, so create a snapshot first if you may need that data. All snapshots are kept. The device must be detached and have no clients.`,
    isDestructive: true,
    buildCommand: () => ({ name: 'snapshot rollback', operands }),
  };
  const hold: Action = {
    label: 'Hold',
    title: `Hold the snapshot ${name}?`,
    description:
      'No command or schedule can remove a held snapshot. If the snapshot space fills up, writes to the device fail.',
    buildCommand: () => ({ name: 'snapshot hold', operands }),
  };
  const release: Action = {
    label: 'Release',
    title: `Release the snapshot ${name}?`,
    description: 'Commands and schedules can then remove the snapshot again.',
    buildCommand: () => ({ name: 'snapshot release', operands }),
  };
  if (isHeld) return [rollBack, release];
  return kind === 'snapshot' ? [rollBack, hold, remove] : [remove];
}

/** Returns the action that clears the warning about dropped snapshots. */
export function getAcknowledgeAction(device: string): Action {
  return {
    label: 'Acknowledge',
    title: 'Acknowledge the loss of the dropped snapshots?',
    description:
      'The warning disappears. The snapshots cannot be recovered, but their bookmarks remain.',
    buildCommand: () => ({ name: 'acknowledge', operands: [device] }),
  };
}
