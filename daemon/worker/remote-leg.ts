/** A remote leg in a device's thread: the data moves here, connections come from the control thread. */
import type { Log } from '../../core/base/ports.ts';
import { RemoteDevice } from '../../core/remote/device.ts';
import { RemoteLink } from '../../core/remote/link.ts';
import { reconnectWhenIdle } from '../../core/remote/reconnect.ts';
import { RemoteLegLogger } from '../../core/remote/logger.ts';
import type { RemoteLegSpec } from '../remote/leg.ts';
import type { DataPlane } from '../uring/event-loop.ts';
import { UringLink } from '../uring/remote-link.ts';
import type { FromWorkerLeg, ToWorkerLeg } from './messages.ts';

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
    const { id, serverInfo, readOnly, timeoutMs, links, savedFingerprints } = spec;
    this.plane = plane;
    this.device = new RemoteDevice({
      name: path,
      serverInfo,
      readOnly,
      timeoutMs,
      links,
      savedFingerprints,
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

  onMessage(message: ToWorkerLeg): void {
    switch (message.kind) {
      case 'leg-link': {
        const { slot, fd, isStructured, allocationId } = message;
        const link = new RemoteLink(slot, this.device, isStructured, allocationId);
        new UringLink(this.plane, fd, link);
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
      case 'leg-renew':
        reconnectWhenIdle(this.device, this.plane.clock);
        return;
      case 'leg-closed':
        this.close();
    }
  }

  /** Its connections are the control thread's to end. */
  close(): void {
    this.isClosed = true;
    this.device.close();
  }
}
