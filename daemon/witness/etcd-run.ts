/**
 * Identifies the *run*, that is the process lifetime, of an etcd member by its ID and its start time.
 *
 * etcd does not store its start time. For each request, it adds the ticks between the boot and its start to the boot
 * time in /proc/stat (`ProcStat.StartTime` of prometheus/procfs). A step of the clock moves the boot time by whole
 * seconds (`getboottime64` in Linux), and so gives the same process another name. The Date header moves with the clock
 * too, so the *age* of the process is unaffected, and this host can place the start on its own monotonic clock.
 *
 * Taking a restart for a step could give a restored backup a vote, whereas the opposite mistake only delays a failover
 * until the next agreement. Anything short of proof therefore counts as a restart.
 */

/** One reply to a request for /metrics. */
export interface RunSample {
  /** `etcd_server_id`. */
  readonly id: string;
  /** `process_start_time_seconds`. */
  readonly startSeconds: number;
  /** The member's clock, or NaN if it is unknown. */
  readonly dateMs: number;
  /** The arrival of the reply, on this host's monotonic clock. */
  readonly receivedMs: number;
}

/** The boot time and the date are each rounded down to a second, and a reply takes at most three (endpoint.ts). */
const TOLERANCE_MS = 5000;
/** USER_HZ. */
const TICKS_PER_SECOND = 100;
const MAX_NAMES = 8;

/** The names of the process that has last answered at one URL. */
export class RunTracker {
  private last: RunSample | undefined;
  private names: readonly string[] = [];

  /** Returns the name of the sample's run, followed by the names that the same process had before. */
  identify(sample: RunSample): [string, ...string[]] {
    const name = `${sample.id}@${sample.startSeconds}`;
    const isSame =
      name === this.names[0] || (this.last !== undefined && isSameProcess(this.last, sample));
    const former = isSame ? this.names.filter((other) => other !== name) : [];
    const names: [string, ...string[]] = [name, ...former.slice(0, MAX_NAMES - 1)];
    this.last = sample;
    this.names = names;
    return names;
  }
}

function isSameProcess(a: RunSample, b: RunSample): boolean {
  const stepTicks = Math.round((b.startSeconds - a.startSeconds) * TICKS_PER_SECOND);
  const [aStartMs, bStartMs] = [estimateStartMs(a), estimateStartMs(b)];
  return (
    a.id === b.id &&
    stepTicks % TICKS_PER_SECOND === 0 &&
    // This rules out a copy that has been running elsewhere, and has taken over the address.
    Math.abs(bStartMs - aStartMs) <= TOLERANCE_MS &&
    // This rules out a restart, because a successor starts after the last reply of its predecessor.
    Math.max(aStartMs, bStartMs) + TOLERANCE_MS < Math.min(a.receivedMs, b.receivedMs)
  );
}

/** Returns the start of the process on this host's monotonic clock. */
function estimateStartMs({ startSeconds, dateMs, receivedMs }: RunSample): number {
  return receivedMs - (dateMs - 1000 * startSeconds);
}
