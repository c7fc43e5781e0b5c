/** A remote leg in a device's thread: the data moves here, connections come from the control thread. */
import type { Log } from '../../core/base/ports.ts';
import { RemoteDevice } from '../../core/remote/device.ts';
import { RemoteLink } from '../../core/remote/link.ts';
import { renewLinks } from '../../core/remote/reconnect.ts';
import { RemoteReport } from '../../core/remote/logger.ts';
import type { RemotePlan } from '../remote/leg.ts';
import type { DataPlane } from '../uring/event-loop.ts';
import { UringLink } from '../uring/remote-link.ts';
import type { FromWorkerLeg, ToWorkerLeg } from './messages.ts';

export class WorkerRemoteLeg {
  readonly device: RemoteDevice;
  private readonly plane: DataPlane;
  private isClosed = false;

  constructor(
    path: string,
    plan: RemotePlan,
    plane: DataPlane,
    log: Log,
    say: (message: FromWorkerLeg) => void,
  ) {
    const { id, facts, readOnly, timeoutMs, links, remembered } = plan;
    this.plane = plane;
    this.device = new RemoteDevice({
      name: path,
      facts,
      readOnly,
      timeoutMs,
      links,
      remembered,
      loop: plane.loop,
      clock: plane.clock,
      report: new RemoteReport(path, log),
      host: {
        connect: (slot) => say({ kind: 'leg-connect', id, slot }),
        fence: ({ slot, isOver, isBlind }) => {
          const end = isOver ? 'closed by the server' : isBlind ? 'out of sight' : null;
          if (!this.isClosed) say({ kind: 'leg-fence', id, slot, end });
        },
      },
    });
  }

  heard(message: ToWorkerLeg): void {
    switch (message.kind) {
      case 'leg-link': {
        const { slot, fd, isStructured, allocationId } = message;
        const link = new RemoteLink(slot, this.device, isStructured, allocationId);
        new UringLink(this.plane, fd, link);
        this.device.connected(link);
        return;
      }
      case 'leg-fenced':
        this.device.fenced(message.slot);
        return;
      case 'leg-refused':
        this.device.refused(message.why, message.isCut);
        return;
      case 'leg-grown':
        this.device.sectors = message.sectors;
        return;
      case 'leg-renew':
        renewLinks(this.device, this.plane.clock);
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
