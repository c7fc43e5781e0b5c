/**
 * Keeps the status from suggesting a command that the daemon would refuse. Each row in problems.ts
 * has its command for one problem alone, but a second problem can stand in the way: a scrub cannot
 * repair a mirror that is suspended, for example.
 *
 * The rules match the command line itself instead of a tag beside it, so that they also cover any advice
 * that is added later.
 */
import { shellQuote } from './shell-quote.ts';
import type { Condition, DeviceStatus } from './status.ts';

/** Returns what must happen first, or false if the device is not in this state. */
type Blocker = (device: DeviceStatus) => string | false;

const failed: Blocker = ({ state }) => state === 'failed' && 'the device must run';
const suspended: Blocker = ({ state }) => state === 'suspended' && 'I/O must be resumed';
const readOnly: Blocker = (device) =>
  device.readOnly && 'the device must be started without the read-only option';
const scrubbing: Blocker = ({ scrub }) =>
  scrub?.state === 'running' && 'the running scrub must finish';
const nothingToCompare: Blocker = ({ legs, checksumCoverage }) =>
  checksumCoverage === null &&
  legs.filter(({ state }) => state === 'in-sync').length < 2 &&
  'a second leg must be in sync';
const notInSync: Blocker = ({ legs }) =>
  legs.some(({ state }) => state !== 'in-sync') && 'all legs must be in sync';
const stuckResync: Blocker = ({ failedResyncs }) =>
  failedResyncs !== undefined && 'the lost sectors must be overwritten';
const noRecord: Blocker = ({ cause }) =>
  cause?.code === 'state-unwritable' && 'the state directory must be writable';
/** Dropped snapshots are acknowledged on the legs. */
const dropsUnwritable: Blocker = (device) =>
  (device.snapshots?.dropped.length ?? 0) > 0 && (suspended(device) || readOnly(device));

/** The states in which each command is refused (commands.ts and the handlers). */
const BLOCKERS: readonly (readonly [command: RegExp, ...Blocker[]])[] = [
  [/^dmio scrub /, suspended, scrubbing, nothingToCompare],
  [/^dmio scrub \S+ --repair/, readOnly],
  [/^dmio zero-bad-blocks /, suspended, readOnly],
  [/^dmio resize /, suspended, readOnly, notInSync, noRecord],
  [/^dmio wait \S+ --in-sync/, stuckResync],
  [/^dmio leg /, readOnly],
  [/^dmio leg (add|replace) /, noRecord],
  [/^dmio snapshot /, suspended, readOnly],
  [/^dmio (backup|replicate|snapshot create) /, failed, suspended],
  [/^dmio acknowledge /, failed, dropsUnwritable],
];

/** Replaces a command that cannot work now with what must happen first. */
export function withoutBlockedCommand(device: DeviceStatus, condition: Condition): Condition {
  const blockers = BLOCKERS.flatMap(([command, ...some]) =>
    command.test(condition.command ?? '') ? some : [],
  );
  const first = [...blockers, ...(condition.remedy === 'repair' ? [readOnly] : [])]
    .map((blocker) => blocker(device))
    .find((reason) => reason !== false);
  if (first === undefined) return condition;
  const { remedy: _, message, ...rest } = condition;
  return { ...rest, message: `${message}. First, ${first}`, action: null, command: null };
}

/** Adds a `dmio detach` before each suggested `dmio remove` or rollback, which refuse an attached device. */
export function withDetachStep(name: string, condition: Condition): Condition {
  const device = shellQuote(name);
  // The detach of a failed device succeeds with an error about lost writes, so `&&` would stop there.
  const detach = `dmio detach ${device} --unmount; `;
  const { message, command } = condition;
  if (command?.includes(`dmio snapshot rollback ${device}@`) === true)
    return { ...condition, command: `${detach}${command} && dmio attach ${device}` };
  const remove = `dmio remove ${device}`;
  const addStep = (text: string): string => text.replaceAll(remove, () => detach + remove);
  return { ...condition, message: addStep(message), command: command && addStep(command) };
}
