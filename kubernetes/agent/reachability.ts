// Probes the NBD ports of a few other nodes. rules/nodes.ts combines the reports of all agents.
import { connect } from 'node:net';
import { setTimeout as sleep } from 'node:timers/promises';

import type { Api } from '../api/client.ts';
import { listProbeTargets } from '../rules/nodes.ts';

const INTERVAL_MS = 3000;
const TIMEOUT_MS = 4000;
/** A node is reported after this many failed probes in a row. */
const MIN_FAILURES = 2;
/** Fills a jumbo frame, so that a link which drops only large packets counts as failed. */
const PADDING_BYTES = 0x2400;
/** The client's flags, and NBD_OPT_ABORT with the padding as its data, which a server reads and ignores. */
const ABORT = Buffer.concat([
  Buffer.from('\0\0\0\x01IHAVEOPT\0\0\0\x02\0\0\x24\0', 'latin1'),
  Buffer.alloc(PADDING_BYTES),
]);

/** Finds out which of its neighbors this node cannot reach. */
export class Prober {
  /** The failed probes of each run of a node. */
  private failures = new Map<string, { runId: string; count: number }>();

  /** The value of `status.unreachableNodes`. */
  get unreachableNodes(): Record<string, string> {
    const failed = [...this.failures].filter(([, { count }]) => count >= MIN_FAILURES);
    return Object.fromEntries(failed.map(([name, { runId }]) => [name, runId]));
  }

  /** Probes until the process ends. */
  async run(api: Api, nodeName: string, onChange: () => void): Promise<never> {
    for (;;) {
      const statuses = api.getNodeStatuses();
      const failures: typeof this.failures = new Map();
      const probe = async (name: string): Promise<void> => {
        const { address = '', runId = '' } = statuses.get(name) ?? {};
        if (await isListening(address)) return;
        const last = this.failures.get(name);
        failures.set(name, { runId, count: last?.runId === runId ? last.count + 1 : 1 });
      };
      await Promise.all(listProbeTargets(statuses, nodeName).map(probe));
      if (failures.size + this.failures.size > 0) onChange();
      this.failures = failures;
      await sleep(INTERVAL_MS);
    }
  }
}

/** Returns true if an NBD server at HOST:PORT answers a large request in time. Never rejects. */
export function isListening(address: string): Promise<boolean> {
  const [, host, port] = /^\[?(.+?)\]?:(\d+)$/.exec(address) ?? [];
  if (host === undefined) return Promise.resolve(false);
  return new Promise((resolve) => {
    const socket = connect({ host, port: Number(port), timeout: TIMEOUT_MS });
    socket.once('data', (greeting) => {
      socket.once('data', () => resolve(greeting.includes('NBDMAGIC')));
      socket.write(ABORT);
    });
    socket.on('timeout', () => socket.destroy());
    socket.on('error', () => undefined);
    socket.on('close', () => resolve(false));
  });
}
