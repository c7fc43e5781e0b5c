/**
 * Hands the connections of a remote leg to the worker thread that runs the leg's device. A remote
 * leg is an NBD export that backs a device. A link is one connection to that export, and a slot is
 * the index of a link among the leg's parallel connections.
 *
 * The main thread connects and completes the NBD handshake. The worker then receives a duplicate of
 * the socket's file descriptor and performs all further I/O through io_uring.
 */
import { getSocketFd } from '../net/socket-handoff.ts';
import type { LinkHandoffTarget } from '../remote/leg.ts';
import { dup } from '../uring/syscall.ts';
import type { WorkerRunner } from './runner.ts';

/**
 * Returns an object that forwards the connections and state changes of leg `id` to the worker, as
 * messages through `runner`:
 *
 * - `take` duplicates the socket's descriptor, destroys the socket, and sends the duplicate with
 *   the negotiated options (`facts`). It returns the duplicate, which the main thread must
 *   eventually close, or undefined if the socket is closed or no descriptor is free.
 * - `onFenced` reports that the writes of the slot's lost connection can no longer take effect, so
 *   that the worker may resend that connection's unanswered requests.
 * - `onRejected` fails the leg permanently because the export has changed incompatibly or another
 *   host has taken it over. `isTruncated` means that the export has become smaller.
 * - `onGrown` reports the export's new size in sectors.
 * - `reconnectAll` asks the worker to replace all connections once the leg is idle.
 * - `onClosed` reports that the worker must no longer use the leg's connections.
 */
export function createLinkHandoff(id: number, runner: WorkerRunner): LinkHandoffTarget {
  return {
    take: (slot, socket, serverInfo) => {
      const fd = getSocketFd(socket.socket);
      if (fd === undefined) return undefined;
      const copy = dup(fd);
      socket.destroy();
      // Give up this connection if dup(2) fails because the process has no free file descriptor.
      // The leg keeps reconnecting.
      if (copy < 0) return undefined;
      const { isStructured, allocationId = null } = serverInfo;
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
