/**
 * The messages between peers, as JSON in the NBD option HANDOVER. Each connection carries one request
 * about one device, and its answer. A message names only hosts and devices, never a path or an address.
 * Unknown keys are ignored, so that the hosts can be upgraded one after the other. A request that an
 * older host must not misread needs a new action, which that host refuses.
 *
 * A peer has the key, but is trusted only with the device that a message is about. Each schema copies the
 * keys that it names, and drops all others. Never spread a message over a local object.
 */
import * as z from 'zod';

import { escapeControlChars } from '../../../core/base/control-chars.ts';
import { isOperationalError } from '../../../core/base/expected-errors.ts';
import { SECTOR_SIZE } from '../../../core/base/units.ts';
import { ControlError, isErrorCode } from '../../../core/control/error.ts';
import { VERSION } from '../../../core/control/version.ts';
import { assert } from '../../../core/base/assert.ts';
import { validateDeviceName } from '../../../core/control/name.ts';
import { formatPeerUri, parseNbdUri, parsePeerUri } from '../../../core/nbd/uri.ts';
import { UNREACHABLE_WRITER_NUMBER } from '../../../core/nbd/writer.ts';
import { describeError } from '../../host/os/system-error.ts';
import {
  connectNbd,
  ConnectRefusedError,
  getConnectTimeoutMs,
  type NbdConnection,
} from '../../nbd/remote/connect.ts';
import { getHostName, isPeerName, requirePeers } from '../../nbd/remote/peers.ts';
import { accessRulesSchema } from '../../nbd/server/access.ts';
import { historySchema } from '../../state/incident-log.ts';
import { entriesSchema } from '../../state/transfer-log.ts';
import { markSchema, VERSION_FIELDS } from '../../state/outdated-marks.ts';
import { LEG_STANDINGS } from '../../../core/handover/outdating.ts';
import { MAX_PEER_ITEMS, peerText as text, servedStatusSchema } from './status.ts';

const id = z.string().regex(/^[0-9a-f]{16}$/);
const host = text.refine(isPeerName);
const legs = z.array(text.refine((leg) => parsePeerUri(leg) !== null)).max(64);
const epoch = z.int().positive().lt(UNREACHABLE_WRITER_NUMBER);

const size = z.int().positive().multipleOf(SECTOR_SIZE);
const sender = { id, host };
const destination = { ...sender, hasWriters: z.boolean() };
const requestSchema = z.discriminatedUnion('action', [
  /** Only asks for the state of the host. */
  z.object({ action: z.literal('identify') }),
  /** Asks for `dmio status`. With `isLocal`, the recipient does not ask other hosts in turn. */
  z.object({
    action: z.literal('status'),
    cells: z.int().min(0).max(4096),
    isLocal: z.boolean().optional(),
  }),
  /** Runs a command of the control protocol (daemon/service/commands/relay.ts). */
  z.object({
    action: z.literal('command'),
    command: text,
    args: z.record(z.string(), z.unknown()),
  }),
  /** Reports that the forwarder has no clients. `idleToken` repeats the last answer (`mayRelease`). */
  z.object({ action: z.literal('idle'), ...sender, idleToken: text.optional() }),
  /** Announces that the forwarder opens the export on this connection. */
  z.object({ action: z.literal('open'), ...sender, hasWriters: z.boolean() }),
  /** Reports that the forwarder's host is shutting down, so that a new writer may replace its clients. */
  z.object({ action: z.literal('yield'), ...sender }),
  /** Runs `dmio clients --admit-one`. */
  z.object({ action: z.literal('admit-one') }),
  /** Uses up that admission for a second writer on the forwarder. */
  z.object({ action: z.literal('use-admission') }),
  /** Asks whether a move would be granted. */
  z.object({ action: z.literal('check'), ...destination }),
  /** Asks for the mirror. `legs` repeats the answer to `check`. */
  z.object({ action: z.literal('give'), ...destination, epoch, legs }),
  /** Asks a forwarder to run `dmio move`, because the serving host is shutting down. */
  z.object({ action: z.literal('take') }),

  // These carry out `dmio failover` (daemon/service/commands/failover.ts). `host` is the lost host.
  /** Asks whether that host answers, and for the names of the volumes that sort behind `after`. */
  z.object({ action: z.literal('failover-check'), host, after: text }),
  /** Asks to continue the volume without that host. A forwarder becomes the server only with `take`. */
  z.object({
    action: z.literal('failover'),
    host,
    take: z.boolean(),
    acceptDataLoss: z.boolean().optional(),
  }),

  // These serve the witness (daemon/witness).
  /** Shows that the link carries large packets, and names the sender's run. */
  z.object({ action: z.literal('heartbeat'), host, run: id, padding: z.string() }),
  /** Asks a forwarding host whether it could take the volume over now, if the serving `host` were lost. */
  z.object({ action: z.literal('check-takeover'), host }),
  /** Names the export of a leg, and asks its host to agree on a record of the mirror with the writer ID `id`. */
  z.object({
    action: z.literal('agree'),
    id,
    mirrorUuid: text,
    witnessRuns: z.array(text).max(MAX_PEER_ITEMS),
  }),

  // These name the export of a leg (core/handover/outdating.ts).
  z.object({
    action: z.literal('standing'),
    ...VERSION_FIELDS,
    standing: z.enum(LEG_STANDINGS),
    writer: z.object({ ...sender, activation: id, number: epoch }),
  }),
  z.object({ action: z.literal('mark') }),
  /** Asks whether a mirror could start from the leg alone. */
  z.object({ action: z.literal('usable') }),
  /** Asks the serving host to continue without the export of `host`. */
  z.object({
    action: z.literal('stopping'),
    host,
    /** True if that host cannot store an outdated mark. */
    cannotMark: z.boolean(),
    /** True if the whole host is shutting down, and not only its daemon. */
    isShutdown: z.boolean(),
  }),

  // These manage the parts of a volume (daemon/service/commands/volumes.ts).
  z.object({ action: z.literal('volume') }),
  z.object({ action: z.literal('forward'), host }),
  z.object({ action: z.literal('remove'), force: z.boolean() }),
  z.object({ action: z.literal('leg-space') }),
  z.object({
    action: z.literal('leg-create'),
    sizeBytes: size,
    dataBytes: size,
    force: z.boolean(),
  }),
  z.object({ action: z.literal('leg-grow'), sizeBytes: size }),
  z.object({ action: z.literal('leg-delete') }),
]);
type PeerAction = z.infer<typeof requestSchema>['action'];
export type PeerRequest<A extends PeerAction = PeerAction> = Extract<
  z.infer<typeof requestSchema>,
  { action: A }
>;

/**
 * `writers` are the hosts with the right to write (core/handover/rights.ts). A forwarder names at most
 * itself, except that the source of a move keeps the whole list until the destination serves.
 */
const writers = z.array(z.object(sender)).max(MAX_PEER_ITEMS);
const hostFields = { id, host, epoch, mirrorUuid: text, writers };
const hostStateSchema = z.discriminatedUnion('role', [
  z.object({
    role: z.literal('serve'),
    ...hostFields,
    sizeBytes: size,
    blockBytes: z
      .int()
      .min(SECTOR_SIZE)
      .max(65536)
      .refine((bytes) => (bytes & (bytes - 1)) === 0),
    exclusive: z.boolean(),
    /** Changes whenever a forwarder connects (`mayRelease`). */
    idleToken: text,
    // A forwarder keeps a copy of the following, so that it has them after a move or a failover.
    legs,
    /** The options that the superblocks do not store, and that name no leg. */
    options: z.record(z.string(), z.unknown()),
    access: accessRulesSchema.optional(),
    // A new kind of entry in these logs must not keep an older forwarder from serving its clients.
    transfers: entriesSchema.max(MAX_PEER_ITEMS).readonly().nullable().catch(null),
    incidents: historySchema
      .refine(
        ({ incidents, failedSnapshots = [] }) =>
          incidents.length + failedSnapshots.length <= MAX_PEER_ITEMS,
      )
      .nullable()
      .catch(null),
  }),
  z.object({
    role: z.literal('forward'),
    ...hostFields,
    holderId: id,
    holderHost: host,
    /** Tells 1.0.0-rc.2 that `writers` is the whole list after a grant. Later versions assume that. */
    keepsWriters: z.boolean().optional(),
    isRevoked: z.boolean(),
  }),
]);
export type HostState = z.infer<typeof hostStateSchema>;
export type ServingState = Extract<HostState, { role: 'serve' }>;

const stateSchema = z.object({ state: hostStateSchema });

const ANSWERS = {
  identify: stateSchema,
  idle: stateSchema,
  open: stateSchema.extend({ isRevoked: z.boolean().optional() }),
  yield: z.object({}),
  'admit-one': stateSchema,
  'use-admission': z.object({ isGranted: z.boolean() }),
  check: stateSchema,
  status: z.object({ status: servedStatusSchema }),
  // The sender validates `value`, whose schema depends on the command (results.ts).
  command: z.object({
    value: z.unknown().optional(),
    failure: z.object({ code: text, message: text }).optional(),
  }),
  give: stateSchema,
  take: z.object({}),
  'failover-check': z.object({
    isAnswering: z.boolean(),
    names: z
      .array(text.refine((name) => validateDeviceName(name) === undefined))
      .max(MAX_PEER_ITEMS),
  }),
  failover: z.object({
    role: z.enum(['serve', 'forward']),
    isAffected: z.boolean(),
    /** When the witness last recorded the in-sync legs, in milliseconds since 1970. */
    recordedMs: z.int().nonnegative().optional(),
  }),
  heartbeat: z.object({ run: id, padding: z.string() }),
  'check-takeover': z.object({ blocker: text.nullable() }),
  agree: z.object({ run: id, serial: z.int().nonnegative() }),
  standing: z.object({}),
  mark: z.object({ mark: markSchema }),
  usable: z.object({
    isUsable: z.boolean(),
    hasContact: z.boolean(),
    /** True if the witness lists the leg as in sync. */
    isListed: z.boolean().optional(),
  }),
  stopping: z.object({ isMoving: z.boolean() }),
  volume: z.object({ role: z.enum(['none', 'serve', 'forward']), legs }),
  forward: z.object({}),
  remove: z.object({ warnings: z.array(text).max(MAX_PEER_ITEMS) }),
  'leg-space': z.object({ spareBytes: z.number() }),
  'leg-create': z.object({ spareBytes: z.number(), isCreated: z.boolean(), isBlank: z.boolean() }),
  'leg-grow': z.object({}),
  'leg-delete': z.object({ isDeleted: z.boolean() }),
} satisfies Record<PeerAction, z.ZodType>;
export type PeerAnswer<A extends PeerAction = PeerAction> = z.infer<(typeof ANSWERS)[A]>;

/** A request names its recipient, so that a wrong address in `[peers]` has no effect on another host. */
const envelopeSchema = z.object({ to: text, request: requestSchema });
const actionSchema = z.object({ request: z.object({ action: text }) });
const errorSchema = z.object({ error: z.object({ code: text, message: text }) });
const SAME_SETUP = 'Check that all hosts have the same [peers] and the same version of dmiod';

/** The option of `ask` for a request that flushes or deletes a file. */
export const CHANGE_TIMEOUT = { timeoutMs: 120_000 };

/** No answer has arrived, so the other host may or may not have carried out the request. */
export class NoAnswerError extends ControlError {}
/** The other host is up, but its daemon has refused or closed the connection. */
export class DaemonDownError extends NoAnswerError {}

export function encodeMessage(message: object): Uint8Array {
  return Buffer.from(JSON.stringify(message));
}

/**
 * Validates a request about the device `name`.
 * @throws ControlError with code `bad-request` or `unsupported`
 */
export function decodeRequest(name: string, bytes: Uint8Array): PeerRequest {
  const action = decode(actionSchema, bytes)?.request.action;
  if (action !== undefined && !Object.hasOwn(ANSWERS, action))
    throw new ControlError(
      'unsupported',
      `dmiod ${VERSION} does not know the request "${action}". Upgrade that host`,
    );
  const envelope = decode(envelopeSchema, bytes);
  if (envelope === undefined || validateDeviceName(name) !== undefined)
    throw new ControlError('bad-request', `the request is invalid. ${SAME_SETUP}`);
  if (envelope.to === getHostName()) return envelope.request;
  throw new ControlError('bad-request', `it is not ${envelope.to}. Check the addresses in [peers]`);
}

/** Texts of a peer appear in logs and on terminals. The conversion to UTF-8 replaces lone surrogates. */
function escapeText(_key: string, value: unknown): unknown {
  return typeof value === 'string' ? escapeControlChars(Buffer.from(value).toString()) : value;
}

function decode<T>(schema: z.ZodType<T>, bytes: Uint8Array): T | undefined {
  try {
    return schema.parse(JSON.parse(Buffer.from(bytes).toString(), escapeText));
  } catch (error) {
    if (!isOperationalError(error)) throw error;
    return undefined;
  }
}

/** Returns the result in the answer of host `from`, or its refusal. */
export function decodeAnswer(
  from: string,
  action: PeerAction,
  bytes: Uint8Array,
): PeerAnswer | ControlError {
  const answer = decode(z.union([z.object({ result: ANSWERS[action] }), errorSchema]), bytes);
  if (answer === undefined)
    return new ControlError('io', `the answer of host ${from} is invalid. ${SAME_SETUP}`);
  if ('result' in answer) {
    // Otherwise a peer could make this host forward to, or publish events about, a third host.
    if (!('state' in answer.result) || answer.result.state.host === from) return answer.result;
    return new ControlError('io', `host ${from} has answered as another host. ${SAME_SETUP}`);
  }
  const { code, message } = answer.error;
  return new ControlError(isErrorCode(code) ? code : 'io', message);
}

interface AskOptions {
  readonly timeoutMs?: number;
  readonly signal?: AbortSignal;
}

/**
 * Sends a request about the device `name` to a peer, which may be this host. The result has a
 * connection only if a serving host has accepted `open`.
 * @throws NoAnswerError with code `io`; ControlError with the code of the other host's refusal
 */
export async function ask<R extends PeerRequest>(
  { host: to, name }: { readonly host: string; readonly name: string },
  request: R,
  { timeoutMs, signal }: AskOptions = {},
): Promise<PeerAnswer<R['action']> & { readonly connection: NbdConnection | undefined }> {
  requirePeers(to);
  const uri = parseNbdUri(formatPeerUri(to, name));
  assert(typeof uri !== 'string', 'a device of a peer has no valid URI');
  const received: { answer?: PeerAnswer | ControlError; isOpening?: boolean } = {};
  const onAnswer = (bytes: Uint8Array): boolean => {
    const answer = decodeAnswer(to, request.action, bytes);
    received.answer = answer;
    received.isOpening =
      request.action === 'open' && 'state' in answer && answer.state.role === 'serve';
    return received.isOpening;
  };
  const attempt = connectNbd(uri, timeoutMs ?? getConnectTimeoutMs(uri), undefined, {
    handover: { message: encodeMessage({ to, request }), onAnswer },
  });
  const cancel = (): void => attempt.cancel();
  signal?.addEventListener('abort', cancel);
  // The attempt also fails when the handshake ends as planned, without opening the export.
  const [outcome] = await Promise.allSettled([attempt.connected]);
  signal?.removeEventListener('abort', cancel);
  const { answer, isOpening } = received;
  if (answer === undefined || (outcome.status === 'rejected' && isOpening === true)) {
    const why = outcome.status === 'rejected' ? describeError(outcome.reason) : 'no answer';
    const isDown = outcome.status === 'rejected' && outcome.reason instanceof ConnectRefusedError;
    throw new (isDown ? DaemonDownError : NoAnswerError)('io', `cannot reach host ${to}: ${why}`);
  }
  if (answer instanceof ControlError) throw answer;
  // `decodeAnswer` has applied the schema of this action.
  const result = answer as PeerAnswer<R['action']>;
  return { ...result, connection: outcome.status === 'fulfilled' ? outcome.value : undefined };
}

/**
 * Asks `hosts` for the state of their device `name`. The value for a host is its error if it does not
 * answer, or has no working mirror or forwarder with that name.
 */
export async function identifyAll(
  hosts: readonly string[],
  name: string,
  options?: AskOptions,
): Promise<Map<string, HostState | ControlError>> {
  const identify = async (host: string): Promise<[string, HostState | ControlError]> => {
    try {
      return [host, (await ask({ host, name }, { action: 'identify' }, options)).state];
    } catch (error) {
      if (error instanceof ControlError) return [host, error];
      throw error;
    }
  };
  return new Map(await Promise.all(hosts.map(identify)));
}

/** Returns the states of the hosts that have the mirror with this UUID, with the highest epoch first. */
export function selectStates(
  answers: ReadonlyMap<string, HostState | ControlError>,
  mirrorUuid: string,
): HostState[] {
  return [...answers.values()]
    .filter((answer): answer is HostState => !(answer instanceof ControlError))
    .filter((state) => state.mirrorUuid === mirrorUuid)
    .sort((a, b) => b.epoch - a.epoch);
}
