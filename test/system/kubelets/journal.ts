// Checks the journal in which test pods report their writes. A pod appends the numbers 1, 2, 3 and so
// on to a volume. All pods that ever use the volume share one journal outside the cluster, whose
// lines are `RUN NODE UPTIME EVENT NUMBER`. RUN identifies one start of a pod's container.

export interface JournalEntry {
  readonly run: string;
  readonly node: string;
  readonly uptimeSeconds: number;
  /**
   * `found` if the pod found the numbers 1 to `number` at its start, and `damaged` if it found
   * anything else. `acked` if the number is durable, and `failed` after an I/O error.
   */
  readonly event: string;
  readonly number: number;
}

/** Parses a journal, without its last line if that is incomplete. */
export function parseJournal(text: string): JournalEntry[] {
  const lines = text.split('\n').slice(0, -1);
  return lines.map((line) => {
    const [run = '', node = '', uptime, event = '', number] = line.split(' ');
    return { run, node, uptimeSeconds: Number(uptime), event, number: Number(number) };
  });
}

/**
 * Describes each start of a pod that found damaged data or lacked an acknowledged number. That
 * includes a number that an earlier pod acknowledged only afterward, from a disconnected node.
 */
export function findLostWrites(entries: readonly JournalEntry[]): string[] {
  const problems: string[] = [];
  const lastAcked = new Map(entries.filter((e) => e.event === 'acked').map((e) => [e.run, e]));
  let highest = 0;
  for (const { run, node, event, number } of entries) {
    if (event === 'damaged') problems.push(`the pod on ${node} found damaged data`);
    if (event !== 'found') continue;
    if (number < highest) problems.push(`the pod on ${node} found ${number} of ${highest} numbers`);
    highest = Math.max(highest, lastAcked.get(run)?.number ?? 0);
  }
  return problems;
}
