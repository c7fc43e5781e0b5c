/*
 * Opens a remote leg (an NBD export) the way the io_uring engine does, but within one thread. In
 * the daemon, the main thread connects and negotiates, and then hands each socket to a worker
 * thread. The worker performs the I/O on its data plane, an io_uring event loop that makes progress
 * only while it is polled.
 */

import { SILENT_LOG } from '../../../core/base/ports.ts';
import type { BlockDevice } from '../../../core/block/device.ts';
import { NODE_CLOCK, createNodeLoop } from '../../../daemon/host/os/timing.ts';
import { getSocketFd } from '../../../daemon/nbd/server/socket-handoff.ts';
import { openRemoteLeg } from '../../../daemon/nbd/remote/leg.ts';
import type { DataPlane } from '../../../daemon/engine/uring/event-loop.ts';
import { dup } from '../../../daemon/host/data-path/syscall.ts';
import { WorkerRemoteLeg } from '../../../daemon/engine/worker/remote-leg.ts';
import { pollUntil } from '../util/poll.ts';
import { startPollingPlane } from './data-plane.ts';

const DRAIN_TIMEOUT_MS = 5000;

interface OpenedLeg {
  readonly device: BlockDevice;
  close(): Promise<void>;
}

/**
 * Opens a remote leg on a new, automatically polled data plane. Closing the leg closes the plane.
 */
export async function openLegOnNewPlane(uri: string, readOnly: boolean): Promise<OpenedLeg> {
  const polling = startPollingPlane('remote');
  const leg = await openLegOnPlane(polling.plane, uri, readOnly);
  return {
    device: leg.device,
    close: async () => {
      await leg.close();
      await polling.stop();
    },
  };
}

/**
 * Opens a remote leg on `plane`, which the caller must keep polling. Direct calls replace the
 * messages between the two threads. Resolves once the leg's initial FLUSH has completed. Closing
 * the leg fails the test if requests are still in flight after DRAIN_TIMEOUT_MS, and leaves the
 * plane open.
 */
export async function openLegOnPlane(
  plane: DataPlane,
  uri: string,
  readOnly: boolean,
): Promise<OpenedLeg> {
  const loop = createNodeLoop();
  const leg = await openRemoteLeg(uri, { loop, clock: NODE_CLOCK, log: SILENT_LOG, readOnly });
  const { id } = leg.spec;
  const workerLeg = new WorkerRemoteLeg(uri, leg.spec, plane, SILENT_LOG, (message) => {
    if (message.kind === 'leg-connect') leg.connectForWorker(message.slot);
    else leg.fenceWorkerLink(message.slot, message.end);
  });
  leg.handOffTo({
    take: (slot, connection, info) => {
      const fd = dup(getSocketFd(connection.socket) ?? -1);
      connection.destroy();
      const { isStructured, allocationId = null } = info;
      const tls = connection.tls?.session.handle;
      workerLeg.onMessage({ kind: 'leg-link', id, slot, fd, tls, isStructured, allocationId });
      return fd;
    },
    onFenced: (slot) => workerLeg.onMessage({ kind: 'leg-fenced', id, slot }),
    onRejected: (reason, isTruncated) =>
      workerLeg.onMessage({ kind: 'leg-refused', id, reason, isTruncated }),
    onGrown: (sectors) => workerLeg.onMessage({ kind: 'leg-grown', id, sectors }),
    reconnectAll: () => workerLeg.onMessage({ kind: 'leg-reconnect', id }),
    onClosed: () => workerLeg.onMessage({ kind: 'leg-closed', id }),
  });
  // Wait for the FLUSH that the leg sends after connecting, so that tests see only their own I/O.
  await pollUntil(() => workerLeg.device.inFlight === 0);
  return {
    device: workerLeg.device,
    close: async () => {
      // Wait for the leg's own requests to complete. Some may still be in flight, because the leg
      // verifies each additional connection by reading from it.
      const deadlineMs = performance.now() + DRAIN_TIMEOUT_MS;
      await pollUntil(() => workerLeg.device.inFlight === 0 || performance.now() > deadlineMs, {
        intervalMs: 1,
      });
      expect(workerLeg.device.inFlight).toBe(0);
      await leg.close();
    },
  };
}
