/**
 * The I/O thread's part of a move (core/handover). The export, its sessions and its `TopDevice`
 * outlive the move, and the clients' requests wait in them as during a suspension.
 *
 * The source calls `hold-clients`, `suspend`, and then either `release-clients` or `stop-mirror`.
 * A server that another host has replaced calls only `stop-mirror`.
 * On both hosts, `Runner.replace` finally puts the new device under the export.
 */
import { assert } from '../../../core/base/assert.ts';
import { ControlError } from '../../../core/control/error.ts';
import { resume } from '../../../core/target/suspend.ts';
import { RemoteLink } from '../../../core/remote/link.ts';
import type { BuiltDevice } from './build-device.ts';
import { checkIoNotSuspended, ioSuspendedError } from './peer-loss.ts';
import { requireMirror } from './rpc-legs.ts';
import { defineCall } from './call.ts';

const POLL_MS = 1;
/** A move is refused if the requests in flight keep the other clients waiting for longer. */
const MAX_DRAIN_MS = 10_000;

export const HANDOVER_CALLS = {
  /**
   * Flushes the mirror while the clients still run, makes new requests wait, and replies when no
   * client has a bio in flight. After a rejection, call `release-clients`.
   */
  'hold-clients': defineCall<null, null>((parts, _, reply) => {
    const { top, exported } = parts;
    const mirror = requireMirror(parts);
    const { clock } = mirror;
    checkIoNotSuspended(mirror);
    let deadlineMs = Infinity;
    let isFlushed = false;
    // The outcome does not matter, because the flush of `suspend` follows.
    mirror.flush(() => (isFlushed = true));
    const poll = (): void => {
      const peerLoss = ioSuspendedError(mirror);
      if (peerLoss === null && isFlushed && deadlineMs === Infinity) {
        top.hold();
        deadlineMs = clock.nowMs() + MAX_DRAIN_MS;
      }
      if (peerLoss !== null) reply.reject(peerLoss);
      else if (isFlushed && exported.biosInFlight === 0) reply.done(null);
      else if (clock.nowMs() < deadlineMs) clock.after(POLL_MS, poll);
      else
        reply.reject(new ControlError('busy', 'client requests do not complete. Check the legs'));
    };
    poll();
  }),
  'release-clients': defineCall<null, null>(({ top, suspendable }, _, reply) => {
    if (suspendable.isSuspended) resume(suspendable);
    top.release();
    reply.done(null);
  }),
  /** Holds the clients, and stops the mirror. Replies with 0 or an errno when the legs may be closed. */
  'stop-mirror': defineCall<null, number>((parts, _, reply) => {
    const { top, suspendable } = parts;
    const mirror = requireMirror(parts);
    const finish = (errno: number): void => {
      if (mirror.hasAbandonedIo()) mirror.clock.after(POLL_MS, () => finish(errno));
      else reply.done(errno);
    };
    top.hold();
    mirror.stopWaitingForLegs();
    // The snapshot layer needs I/O in order to close.
    if (suspendable.isSuspended) resume(suspendable);
    // After a takeover, bios of the clients can still be in flight.
    top.close(() => suspendable.suspendIo({ complete: () => mirror.lifecycle.stop(finish) }));
  }),
  'forward-progress': defineCall<null, { replies: number; isAwaitingReply: boolean }>(
    ({ forwarder }, _, reply) => {
      assert(forwarder !== null, 'asked for the progress of a device that does not forward');
      reply.done({ replies: forwarder.replies, isAwaitingReply: forwarder.isAwaitingReply });
    },
  ),
  /** Drops the connection of a forwarder, which ends `Runner.forward`. */
  'forward-disconnect': defineCall<null, null>(({ forwarder }, _, reply) => {
    forwarder?.disconnect();
    reply.done(null);
  }),
};

/**
 * Lets a forwarder use a new connection, and releases the waiting requests.
 * @param attach gives the link its transport
 * @param done receives the reason when the connection is lost and the transport has released it
 */
export function connectForwarder(
  { forwarder, top }: BuiltDevice,
  attach: (link: RemoteLink) => void,
  done: (reason: string) => void,
): void {
  assert(forwarder !== null, 'connected a device that does not forward');
  // dmiod always agrees to structured replies.
  const link = new RemoteLink(0, forwarder, true);
  const onLost = (): void => {
    if (!forwarder.isClosing) top.hold();
  };
  forwarder.onConnected(link, { onLost, onReleased: done });
  attach(link);
  top.release();
}
