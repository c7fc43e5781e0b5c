/** Entry of a data-plane thread: one plane, and the devices that live on it. */
import { parentPort, receiveMessageOnPort, workerData } from 'node:worker_threads';
import type { MessagePort } from 'node:worker_threads';

import { assert } from '../../core/base/assert.ts';
import { ControlError } from '../../core/control/error.ts';
import { DataPlane } from '../uring/event-loop.ts';
import { describeRingSetupError } from '../uring/setup-error.ts';
import { RingSetupError } from '../uring/setup.ts';
import { closeClient } from '../uring/client-fds.ts';
import { WorkerDevice } from './device.ts';
import type { FromThread, FromWorker, ThreadOptions, ToThread, WorkerTable } from './messages.ts';

class DataPlaneWorker {
  private readonly port: MessagePort;
  private readonly plane: DataPlane;
  private readonly devices = new Map<number, WorkerDevice>();

  constructor({ wakeFd, ...options }: ThreadOptions, port: MessagePort) {
    this.port = port;
    this.plane = new DataPlane(options, wakeFd);
    this.plane.onMessage = () => this.readMessages();
  }

  /** Serves until no device is left. Blocks the thread. Returns its exit code. */
  run(): number {
    try {
      // What was said before there was somebody to be woken.
      this.readMessages();
      this.plane.run();
      return 0;
    } catch (error) {
      this.plane.abort();
      const fatalError = error instanceof Error ? (error.stack ?? error.message) : String(error);
      // Not thrown: an error may overtake what was said of the clients.
      this.port.postMessage({ fatalError } satisfies FromThread);
      return 1;
    }
  }

  private readMessages(): void {
    for (;;) {
      const received = receiveMessageOnPort(this.port) as
        { readonly message: ToThread } | undefined;
      if (received === undefined) return;
      this.handle(received.message);
    }
  }

  private handle(message: ToThread): void {
    switch (message.kind) {
      case 'add':
        this.addDevice(message.device, message.spec);
        return;
      case 'device': {
        const device = this.devices.get(message.device);
        if (device !== undefined) device.handle(message.message);
        // It has ended a moment ago.
        else if (message.message.kind === 'connect') closeClient(message.message.fds);
        return;
      }
      case 'stall-timeout':
        this.plane.setStallTimeout(message.stallTimeoutMs);
        return;
      case 'end':
        this.plane.stop();
    }
  }

  private addDevice(number: number, spec: WorkerTable): void {
    const post = (message: FromWorker): void => {
      this.port.postMessage({ device: number, message } satisfies FromThread);
    };
    try {
      const { plane } = this;
      const findDevice = (lowerNumber: number) => this.devices.get(lowerNumber)?.mapped;
      const onDeviceRemoved = (): void => void this.devices.delete(number);
      this.devices.set(
        number,
        new WorkerDevice(spec, { plane, post, onDeviceRemoved, findDevice }),
      );
    } catch (error) {
      // An error's class does not survive the way to the other thread.
      if (!(error instanceof ControlError)) throw error;
      post({ kind: 'unfit', code: error.code, reason: error.message, refusal: error.refusal });
    }
  }
}

/** The exit code. */
function run(port: MessagePort): number {
  try {
    return new DataPlaneWorker(workerData as ThreadOptions, port).run();
  } catch (error) {
    // No defect: the threads before this one may have had the last of the memory that may be locked.
    if (!(error instanceof RingSetupError)) throw error;
    port.postMessage({ fatalError: describeRingSetupError(error.errno) } satisfies FromThread);
    return 1;
  }
}

assert(parentPort !== null, 'this file is the entry of a worker thread');
process.exit(run(parentPort));
