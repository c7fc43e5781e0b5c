/**
 * The entry point of an I/O thread. The thread runs one DataPlane (the io_uring event loop) and the
 * devices that the control thread, the daemon's main thread, assigns to it. threads.ts starts the
 * thread, and messages.ts defines the messages.
 */
import { parentPort, receiveMessageOnPort, workerData } from 'node:worker_threads';
import type { MessagePort } from 'node:worker_threads';

import { assert } from '../../../core/base/assert.ts';
import { ControlError } from '../../../core/control/error.ts';
import { DataPlane } from '../uring/event-loop.ts';
import { describeRingSetupError } from '../uring/setup-error.ts';
import { RingSetupError } from '../uring/setup.ts';
import { closeClient } from '../uring/client-socket.ts';
import { WorkerDevice } from './device.ts';
import type {
  FromThread,
  FromWorker,
  ThreadOptions,
  ToThread,
  WorkerDeviceSpec,
} from './messages.ts';

class DataPlaneWorker {
  private readonly port: MessagePort;
  private readonly plane: DataPlane;
  private readonly devices = new Map<number, WorkerDevice>();
  private readonly poolCalls = new Map<number, (result: number) => void>();
  private lastPoolCallId = 0;

  constructor({ wakeFd, ...options }: ThreadOptions, port: MessagePort) {
    this.port = port;
    this.plane = new DataPlane(options, wakeFd);
    this.plane.onMessage = () => this.readMessages();
    this.plane.engine.sendPoolCall = (poolCall, done) => {
      this.lastPoolCallId += 1;
      this.poolCalls.set(this.lastPoolCallId, done);
      port.postMessage({ poolCall, id: this.lastPoolCallId } satisfies FromThread);
    };
  }

  /**
   * Runs the event loop until the `end` message, and returns the exit code 0. After an internal
   * error, closes all client connections, posts `fatalError` to the control thread, and returns 1
   * once its disk I/O has ended.
   */
  run(): number {
    try {
      // Handle the messages that were posted before the thread started.
      this.readMessages();
      this.plane.run();
      return 0;
    } catch (error) {
      this.plane.abort();
      const fatalError = error instanceof Error ? (error.stack ?? error.message) : String(error);
      // Post the error instead of throwing it, because a worker's `error` event could overtake the
      // messages about closed clients.
      this.port.postMessage({ fatalError } satisfies FromThread);
      this.waitForDiskIo();
      this.plane.close();
      return 1;
    }
  }

  /**
   * Blocks until the kernel and libuv's pool no longer use the thread's memory, which is freed when
   * the thread exits. The control thread would also block while it joins a thread with a hung write.
   */
  private waitForDiskIo(): void {
    this.plane.ring.waitForDiskIo();
    while (this.poolCalls.size > 0) {
      const message = receiveMessageOnPort(this.port)?.message as ToThread | undefined;
      if (message === undefined) Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, 100);
      else if (message.kind === 'pool-result') this.poolCalls.delete(message.id);
    }
  }

  /**
   * Handles all queued messages synchronously, because Node's event loop never runs in this thread.
   */
  private readMessages(): void {
    for (;;) {
      const received = receiveMessageOnPort(this.port) as
        { readonly message: ToThread } | undefined;
      if (received === undefined) return;
      this.handle(received.message);
    }
  }

  /**
   * Adds a device, forwards a message to a device, changes the timeout for stalled clients, or
   * stops the event loop. A message for an unknown device is ignored, except that the socket
   * of a new client is closed.
   */
  private handle(message: ToThread): void {
    switch (message.kind) {
      case 'add':
        this.addDevice(message.device, message.spec);
        return;
      case 'device': {
        const device = this.devices.get(message.device);
        if (device !== undefined) device.handle(message.message);
        // If a client connects to a device that has just been removed, close the client's
        // socket.
        else if (message.message.kind === 'connect') closeClient(message.message.socket.fd);
        return;
      }
      case 'stall-timeout':
        this.plane.setStallTimeout(message.stallTimeoutMs);
        return;
      case 'pool-result':
        this.poolCalls.get(message.id)?.(message.result);
        this.poolCalls.delete(message.id);
        return;
      case 'ping':
        this.port.postMessage({ pong: true } satisfies FromThread);
        return;
      case 'end':
        this.plane.stop();
    }
  }

  private addDevice(number: number, spec: WorkerDeviceSpec): void {
    const post = (message: FromWorker): void => {
      this.port.postMessage({ device: number, message } satisfies FromThread);
    };
    try {
      const { plane } = this;
      const onDeviceRemoved = (): void => void this.devices.delete(number);
      this.devices.set(number, new WorkerDevice(spec, { plane, post, onDeviceRemoved }));
    } catch (error) {
      // Send the fields of a ControlError, because an error loses its class between threads.
      if (!(error instanceof ControlError)) throw error;
      post({
        kind: 'build-failed',
        code: error.code,
        reason: error.message,
        refusal: error.refusal,
      });
    }
  }
}

function run(port: MessagePort): number {
  try {
    return new DataPlaneWorker(workerData as ThreadOptions, port).run();
  } catch (error) {
    // Report a failed ring setup with its own message instead of throwing it as an internal error,
    // because earlier threads may have used up the locked memory limit.
    if (!(error instanceof RingSetupError)) throw error;
    port.postMessage({ fatalError: describeRingSetupError(error.errno) } satisfies FromThread);
    return 1;
  }
}

assert(parentPort !== null, 'this file is the entry of a worker thread');
process.exit(run(parentPort));
