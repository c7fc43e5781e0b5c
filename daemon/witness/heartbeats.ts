/**
 * Finds out which peers are silent. No rule of the witness depends on the result for its safety: a host
 * that is wrongly taken for lost costs a failover, but no data.
 *
 * Silence is counted in heartbeats and not in time, so that a host which was itself paused does not
 * take the others for lost when it wakes up.
 */
import { randomBytes } from 'node:crypto';

import { getHostName, listOtherPeers } from '../nbd/remote/peers.ts';
import {
  ask,
  NoAnswerError,
  type PeerAnswer,
  type PeerRequest,
} from '../devices/peers/messages.ts';

/** Fills a jumbo frame, so that a link which drops only large packets counts as failed. */
const PADDING = ' '.repeat(9000);
/** The late answers of an overloaded host must still count, so this is longer than for other messages. */
const TIMEOUT_MS = 15_000;
/** Every message names a device, which need not exist. */
const ANY_DEVICE = 'heartbeat';

interface PeerState {
  /** The heartbeats that this host has sent since the peer last answered one. */
  unanswered: number;
  /** The heartbeats that this host has sent since one of the peer has arrived. */
  unheard: number;
  run?: string;
}

/** This host's view of each peer. The caller invokes `send` once per second. */
export class Heartbeats {
  /** Identifies this daemon's run (core/failover/witness.ts). */
  private run = createRun();
  private readonly peers = new Map<string, PeerState>();
  private readonly onRestart: () => void;

  /** @param onRestart is called when a peer reports a new run */
  constructor(onRestart: () => void) {
    this.onRestart = onRestart;
  }

  /** Ends the vote of all records on which this host has agreed. */
  renewRun(): void {
    this.run = createRun();
  }

  /** Returns the run that a host has reported last. */
  getRun(host: string): string | undefined {
    return host === getHostName() ? this.run : this.peers.get(host)?.run;
  }

  /** Returns for how many heartbeats this host has been unable to reach `host`. */
  countUnanswered(host: string): number {
    return this.peers.get(host)?.unanswered ?? 0;
  }

  /** Returns for how many heartbeats neither host has reached the other. */
  countSilent(host: string): number {
    return Math.min(this.countUnanswered(host), this.peers.get(host)?.unheard ?? 0);
  }

  /** Sends a heartbeat to each peer, whether or not the previous one is still in flight. */
  send(signal: AbortSignal): void {
    for (const host of listOtherPeers()) {
      const peer = this.getPeer(host);
      peer.unanswered += 1;
      peer.unheard += 1;
      const request = { action: 'heartbeat', host: getHostName(), ...this.describe() } as const;
      ask({ host, name: ANY_DEVICE }, request, { signal, timeoutMs: TIMEOUT_MS }).then(
        ({ run }) => {
          peer.unanswered = 0;
          this.setRun(host, run);
        },
        (error: unknown) => {
          // A refusal also shows that the host runs.
          if (!(error instanceof NoAnswerError)) peer.unanswered = 0;
        },
      );
    }
  }

  answer({ host, run }: PeerRequest<'heartbeat'>): PeerAnswer<'heartbeat'> {
    this.getPeer(host).unheard = 0;
    this.setRun(host, run);
    return this.describe();
  }

  setRun(host: string, run: string): void {
    const peer = this.getPeer(host);
    if (peer.run === run) return;
    peer.run = run;
    this.onRestart();
  }

  private describe(): PeerAnswer<'heartbeat'> {
    return { run: this.run, padding: PADDING };
  }

  private getPeer(host: string): PeerState {
    const peer = this.peers.get(host) ?? { unanswered: 0, unheard: 0 };
    this.peers.set(host, peer);
    return peer;
  }
}

function createRun(): string {
  return randomBytes(8).toString('hex');
}
