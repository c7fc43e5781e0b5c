/**
 * The I/O thread's half of a remote leg, which is an NBD export that backs a device. The I/O thread
 * sends requests and receives replies. The control thread opens and closes the connections. It also
 * fences a lost connection, which means making sure that the connection's writes can no longer take
 * effect.
 */
import type { Log } from '../../../core/base/ports.ts';
import { RemoteDevice } from '../../../core/remote/device.ts';
import { RemoteLink } from '../../../core/remote/link.ts';
import { reconnectWhenIdle } from '../../../core/remote/reconnect.ts';
import { RemoteLegLogger } from '../../../core/remote/options.ts';
import type { RemoteLegSpec } from '../../nbd/remote/leg.ts';
import type { DataPlane } from '../uring/event-loop.ts';
import { UringLink } from '../uring/remote-link.ts';
import type { FromWorkerLeg, ToWorkerLeg } from './messages.ts';

/**
 * Runs a RemoteDevice (core/remote), which is the block device that speaks NBD to the server. This
 * class gives the device its io_uring connections and passes on the control thread's messages. The
 * device uses `post` to ask for a new connection (`leg-connect`) or a fence (`leg-fence`). A slot
 * is the index of one of the leg's parallel connections.
 */
export class WorkerRemoteLeg {
  readonly device: RemoteDevice;
  private readonly plane: DataPlane;
  private isClosed = false;

  constructor(
    path: string,
    spec: RemoteLegSpec,
    plane: DataPlane,
    log: Log,
    post: (message: FromWorkerLeg) => void,
  ) {
    const { id } = spec;
    this.plane = plane;
    this.device = new RemoteDevice({
      ...spec,
      name: path,
      loop: plane.loop,
      clock: plane.clock,
      logger: new RemoteLegLogger(path, log),
      connector: {
        connect: (slot) => post({ kind: 'leg-connect', id, slot }),
        fence: ({ slot, isClosedByServer, hasNetworkError }) => {
          const end = isClosedByServer
            ? 'closed by the server'
            : hasNetworkError
              ? 'unobservable'
              : null;
          if (!this.isClosed) post({ kind: 'leg-fence', id, slot, end });
        },
      },
    });
  }

  /**
   * Applies a message from the control thread:
   *
   * - `leg-link` starts I/O on a new connection.
   * - `leg-fenced` reports that a lost connection is fenced, so that its requests may be sent
   *   again.
   * - `leg-refused` fails the device permanently, because the export has changed incompatibly or
   *   another host has taken it over.
   * - `leg-grown` updates the size of the device.
   * - `leg-reconnect` replaces all connections once no request is in flight and all writes are
   *   flushed.
   * - `leg-closed` calls `close`.
   */
  onMessage(message: ToWorkerLeg): void {
    switch (message.kind) {
      case 'leg-link': {
        const { slot, fd, isStructured, allocationId, verifier } = message;
        const link = new RemoteLink(slot, this.device, isStructured, allocationId, verifier);
        new UringLink(this.plane, fd, link, message.tls);
        this.device.onConnected(link);
        return;
      }
      case 'leg-fenced':
        this.device.onFenced(message.slot);
        return;
      case 'leg-refused':
        this.device.rejectServer(message.reason, message.isTruncated);
        return;
      case 'leg-grown':
        this.device.sectors = message.sectors;
        return;
      case 'leg-reconnect':
        reconnectWhenIdle(this.device, this.plane.clock);
        return;
      case 'leg-closed':
        this.close();
    }
  }

  /** Closes the device and stops requesting fences. The control thread closes the connections. */
  close(): void {
    this.isClosed = true;
    this.device.close();
  }
}
