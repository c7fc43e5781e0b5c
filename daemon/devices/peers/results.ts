/*
 * Validates the result of a command that the serving host has run for a forwarding host. As in
 * status.ts, each schema copies only the keys that it names. A result can name only the devices of the
 * command, and the other host's URIs and device nodes are dropped, because they mean nothing here.
 */
import * as z from 'zod';

import type { ClientsReport, ClientStatus } from '../../../core/control/clients.ts';
import type { CommandResults, RelayedCommandName } from '../../../core/control/commands.ts';
import type { CheckpointInfo, SnapshotCreateReport } from '../../../core/control/snapshots.ts';
import { MAX_CHECKPOINTS } from '../../../core/snapshot/checkpoints.ts';
import { code, fields, PEER_SCHEMAS } from './status.ts';

const { text, flag, amount, time, deviceState, legState } = PEER_SCHEMAS;
const { condition, options, resync, scrub, storeUsage } = PEER_SCHEMAS;

const list = <T extends z.ZodType>(item: T) => z.array(item).max(MAX_CHECKPOINTS);
const warnings = list(text);
const replacedBy = <const T>(value: T) => z.unknown().transform(() => value);
const kind = z.enum(['snapshot', 'bookmark']);
/** Only the size of an answer limits the ranges. */
const ranges = z.array(z.object({ offsetBytes: amount, lengthBytes: amount }));

const checkpoint = fields<CheckpointInfo>({
  id: text,
  name: text,
  label: text.nullable(),
  kind,
  timeMs: time,
  sizeBytes: amount,
  usedBytes: amount,
  isHeld: flag,
  droppableAs: code<NonNullable<CheckpointInfo['droppableAs']>>().optional(),
  dropCause: code<NonNullable<CheckpointInfo['dropCause']>>().nullable(),
  uri: replacedBy(null),
});

const clients = list(
  fields<ClientStatus>({
    export: text,
    state: code(),
    readOnly: flag,
    connections: amount,
    description: text,
    pid: amount.nullable(),
    uid: amount.nullable(),
    address: text.nullable(),
  }),
);

type Name = z.ZodType<string>;

const suspension = (name: Name) => z.object({ name, state: z.enum(['ACTIVE', 'SUSPENDED']) });
const leg = (name: Name) =>
  z.object({ name, leg: text, index: amount, state: legState, outOfSyncBytes: amount });
const addedLeg = (name: Name) =>
  leg(name).extend({ warnings, isCreated: flag, replaces: text.nullable() });
const createdSnapshot = (name: Name) =>
  fields<SnapshotCreateReport>({
    name,
    snapshot: checkpoint,
    isUnchanged: flag,
    addedStoreBytes: amount.nullable(),
    removed: list(text),
    warnings,
  });

const RESULTS: { [C in RelayedCommandName]: (name: Name) => z.ZodType<CommandResults[C]> } = {
  suspend: suspension,
  resume: suspension,
  resize: (name) =>
    z.object({
      name,
      sizeBytes: amount,
      beforeBytes: amount,
      snapshotSpaceBytes: amount.nullable(),
      snapshotLimitBytes: amount.nullable(),
      attached: replacedBy([]),
      closedConnections: amount.exactOptional(),
      warnings,
    }),
  set: (name) => z.object({ name, options, warnings }),
  'leg-add': addedLeg,
  'leg-replace': addedLeg,
  'leg-fail': leg,
  'leg-re-add': leg,
  'leg-remove': (name) => z.object({ name, leg: text, isReleased: flag, warnings }),
  scrub: (name) => z.object({ name, scrub: scrub.nullable() }),
  resync: (name) =>
    z.object({
      name,
      state: deviceState,
      resync: resync.nullable(),
      minBytesPerSecond: amount,
      maxBytesPerSecond: amount.nullable(),
    }),
  clients: (name): z.ZodType<ClientsReport> =>
    z.object({ name, exclusive: flag, admitsOneForMs: amount, clients, forgotten: clients }),
  acknowledge: (name) => z.object({ name, acknowledged: list(condition) }),
  'snapshot-create': createdSnapshot,
  'snapshot-create-group': (name) => z.object({ snapshots: list(createdSnapshot(name)) }),
  'snapshot-preview': (name) => z.object({ name, isUnchanged: flag, removed: list(text) }),
  'snapshot-hold': (name) => z.object({ name, snapshot: checkpoint }),
  'snapshot-ls': (name) =>
    z.object({
      devices: z.array(z.object({ name, ...storeUsage, checkpoints: list(checkpoint) })).max(1),
    }),
  'snapshot-remove': (name) =>
    z.object({ name, snapshot: text, id: text, kind, isBookmarkKept: flag }),
  'snapshot-rollback': (name) =>
    z.object({ name, snapshot: checkpoint, unreadable: z.object({ ranges, totalBytes: amount }) }),
  'snapshot-abandon': (name) => z.object({ name, wasPending: flag }),
  'snapshot-diff': (name) =>
    z.object({
      name,
      from: text,
      to: text.nullable(),
      sizeBytes: amount,
      ranges,
      nextOffsetBytes: amount.nullable(),
    }),
};

/** Returns the validated result of a command for the devices `names`, or undefined if it is invalid. */
export function parseRelayedResult<C extends RelayedCommandName>(
  command: C,
  names: readonly string[],
  result: unknown,
): CommandResults[C] | undefined {
  return RESULTS[command](z.enum(names)).safeParse(result).data;
}
