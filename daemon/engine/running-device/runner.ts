/**
 * Defines `Runner`, the interface through which the control (main) thread manages a running device
 * regardless of which thread performs the device's I/O.
 *
 * `LocalRunner` serves a device in the control thread itself (the `node` engine).
 * daemon/engine/worker/runner.ts has the implementation for worker threads.
 */
import { errnoName, ERRNO } from '../../../core/base/errno.ts';
import type { MirrorDevice } from '../../../core/mirror/mirror.ts';
import { NodeLink } from '../../nbd/remote/node-link.ts';
import type { RemoteSocket } from '../../nbd/remote/socket.ts';
import { startDevice, type BuiltDevice } from './build-device.ts';
import { connectForwarder } from './rpc-handover.ts';
import type { DeviceDefinition } from '../../state/device-record.ts';
import type { OpenLegs } from '../../legs/open-legs.ts';
import { FLUSH_COMMAND, submitBlockCommand } from '../../legs/proxy-device.ts';
import { callDevice, type CallArgs, type CallName, type CallValue } from './rpc.ts';
import type { MirrorPlan } from './mirror-plan.ts';

export interface Runner {
  /**
   * Runs one of the calls defined in rpc.ts in the device's thread.
   * @throws ControlError if the call is rejected or the device's thread has exited
   */
  call<C extends CallName>(name: C, args: CallArgs<C>): Promise<CallValue<C>>;
  /**
   * Builds a new device under the export of a stopped mirror or a disconnected forwarder. The clients
   * stay connected, and wait until `start`.
   * @throws ControlError, in which case nothing has changed
   */
  replace(plan: BuildPlan): Promise<void>;
  /** Starts a mirror, which stores the leg states and begins any resync, and loads its snapshots. */
  start(): void;
  /** Lets a forwarder use a connection until it is lost. Then closes it, and returns the reason. */
  forward(socket: RemoteSocket): Promise<string>;
  /**
   * Flushes the device and marks a mirror as clean. No client request may be in flight. Returns 0
   * or an errno.
   */
  drainAndStop(): Promise<number>;
  /**
   * Resolves when the legs have no requests in flight and can be closed. Call this after
   * `drainAndStop`.
   */
  waitUntilIdle(): Promise<void>;
}

export interface BuildPlan {
  readonly definition: Pick<
    DeviceDefinition,
    'name' | 'spec' | 'readOnly' | 'options' | 'blockBytes'
  >;
  readonly legs: OpenLegs;
  /** The metadata and leg states with which a mirror starts, or null for other devices. */
  readonly plan: MirrorPlan | null;
}

/** The runner of a device whose I/O runs in the current thread. */
export class LocalRunner implements Runner {
  private parts: BuiltDevice;
  private readonly rebuild: (predecessor: BuiltDevice, plan: BuildPlan) => BuiltDevice;

  constructor(parts: BuiltDevice, rebuild: LocalRunner['rebuild']) {
    this.parts = parts;
    this.rebuild = rebuild;
  }

  async replace(plan: BuildPlan): Promise<void> {
    this.parts = this.rebuild(this.parts, plan);
  }

  start(): void {
    startDevice(this.parts);
  }

  async forward(socket: RemoteSocket): Promise<string> {
    const transports: NodeLink[] = [];
    const reason = await new Promise<string>((done) => {
      connectForwarder(this.parts, (link) => transports.push(new NodeLink(socket, link)), done);
    });
    for (const { remnant } of transports) if (typeof remnant !== 'string') remnant.destroy();
    return reason;
  }

  call<C extends CallName>(name: C, args: CallArgs<C>): Promise<CallValue<C>> {
    return new Promise((done, reject) => {
      callDevice(this.parts, name, args, { done, reject });
    });
  }

  drainAndStop(): Promise<number> {
    return new Promise((done) => {
      shutDownDevice(this.parts, done);
    });
  }

  waitUntilIdle(): Promise<void> {
    return new Promise((onIdle) => {
      whenLegsIdle(this.parts.mirror, onIdle);
    });
  }
}

/**
 * Closes the snapshot layer and stops a mirror cleanly, or flushes any other device, and then calls
 * `done` with 0 or an errno.
 */
export function shutDownDevice(
  { top, mirror, forwarder }: BuiltDevice,
  done: (errno: number) => void,
): void {
  if (mirror !== null) top.close(() => mirror.lifecycle.stop(done));
  else if (forwarder !== null) done(ERRNO.OK);
  else submitBlockCommand(top, FLUSH_COMMAND, ({ errno }) => done(errno));
}

const IDLE_POLL_MS = 50;

/**
 * Calls `onIdle` once the mirror has no timed-out request in flight, which is polled every
 * IDLE_POLL_MS. Calls `onIdle` immediately if there is no such request or no mirror. A leg may
 * still execute a timed-out request, so the leg must not be closed earlier.
 */
export function whenLegsIdle(mirror: MirrorDevice | null, onIdle: () => void): void {
  if (mirror?.hasAbandonedIo() !== true) onIdle();
  else mirror.clock.after(IDLE_POLL_MS, () => whenLegsIdle(mirror, onIdle));
}

/**
 * Returns the log message for a result of `drainAndStop`, or undefined if the device stopped
 * cleanly.
 */
export function describeShutdownError(errno: number): string | undefined {
  return errno === ERRNO.OK
    ? undefined
    : `the final flush or metadata update failed: ${errnoName(errno)}`;
}
