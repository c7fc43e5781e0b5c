/**
 * Hands the connections of a remote leg to the worker thread that runs the leg's device.
 *
 * The main thread connects and completes the NBD handshake. The worker then receives a duplicate of
 * the socket's file descriptor and performs all further I/O through io_uring.
 */
import { getSocketFd } from '../net/socket-handoff.ts';
import type { LinkHandoffTarget } from '../remote/leg.ts';
import { dup } from '../uring/syscall.ts';
import type { WorkerRunner } from './runner.ts';

/** Returns a target that forwards the connections and state changes of leg `id` to the worker. */
export function createLinkHandoff(id: number, runner: WorkerRunner): LinkHandoffTarget {
  return {
    take: (slot, socket, facts) => {
      const fd = getSocketFd(socket.socket);
      if (fd === undefined) return undefined;
      const copy = dup(fd);
      socket.destroy();
      // The process has no free file descriptor. The leg keeps reconnecting.
      if (copy < 0) return undefined;
      const { isStructured, allocationId = null } = facts;
      runner.postToLeg({ kind: 'leg-link', id, slot, fd: copy, isStructured, allocationId });
      return copy;
    },
    onFenced: (slot) => runner.postToLeg({ kind: 'leg-fenced', id, slot }),
    onRejected: (reason, isTruncated) =>
      runner.postToLeg({ kind: 'leg-refused', id, reason, isTruncated }),
    onGrown: (sectors) => runner.postToLeg({ kind: 'leg-grown', id, sectors }),
    reconnectAll: () => runner.postToLeg({ kind: 'leg-reconnect', id }),
    onClosed: () => runner.postToLeg({ kind: 'leg-closed', id }),
  };
}
