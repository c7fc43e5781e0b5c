/**
 * Runs one device inside an I/O thread. This module builds the device on the legs that the control
 * thread has opened, serves the device's clients, and handles the messages (messages.ts) of the
 * WorkerRunner.
 *
 * The data plane (`plane`) is the thread's io_uring event loop, and a stream is the connection of
 * one client.
 */

import { assert } from '../../../core/base/assert.ts';
import type { Log, LogFields } from '../../../core/base/ports.ts';
import type { BlockDevice } from '../../../core/block/device.ts';
import { findChildExport } from '../../../core/export/served-export.ts';
import { ControlError } from '../../../core/control/error.ts';
import type { TargetEnvironment } from '../../../core/target/target.ts';
import { AbsentDevice } from '../../legs/absent-device.ts';
import { buildDevice, startDevice } from '../running-device/build-device.ts';
import type { BuiltDevice, BuildRequest } from '../running-device/build-device.ts';
import { callDevice, getExportInfo, type ExportInfo } from '../running-device/rpc.ts';
import { connectForwarder } from '../running-device/rpc-handover.ts';
import { shutDownDevice, whenLegsIdle } from '../running-device/runner.ts';
import type { RemoteLegSpec } from '../../nbd/remote/leg.ts';
import { NATIVE_MEMORY } from '../../host/os/aligned-memory.ts';
import { UringDevice } from '../uring/engine.ts';
import type { DataPlane } from '../uring/event-loop.ts';
import { UringLink } from '../uring/remote-link.ts';
import type { UringStream } from '../uring/stream.ts';
import { closeClient } from '../uring/client-socket.ts';
import { QUIESCE } from '../../nbd/server/socket-handoff.ts';
import { WorkerRemoteLeg } from './remote-leg.ts';
import type { FromWorker, LogLevel, ToWorker, WorkerCall } from './messages.ts';
import type { WorkerDeviceSpec } from './messages.ts';
import type { LegHandle } from '../../legs/open-leg.ts';

/** Keeps a client whose every request fails from flooding the control thread. */
const ERROR_REPORT_INTERVAL_MS = 20;

type ConnectMessage = Extract<ToWorker, { kind: 'connect' }>;

export interface DeviceThread {
  readonly plane: DataPlane;
  post(message: FromWorker): void;
  /** Reports that the device has been torn down. The control thread still has to close the legs. */
  onDeviceRemoved(): void;
}

/** The I/O thread's half of a device. */
export class WorkerDevice {
  private readonly thread: DeviceThread;
  private readonly plane: DataPlane;
  private readonly environment: TargetEnvironment;
  private assembled: BuiltDevice;
  private readonly streams = new Map<number, UringStream>();
  /** Remote legs by `RemoteLegSpec.id`. A reopened leg gets a new ID. */
  private readonly remoteLegs = new Map<number, WorkerRemoteLeg>();

  /**
   * Builds the device and posts `ready`.
   * @throws ControlError if the device cannot be built from its spec and its legs.
   */
  constructor(spec: WorkerDeviceSpec, thread: DeviceThread) {
    this.thread = thread;
    this.plane = thread.plane;
    const { loop, clock } = this.plane;
    this.environment = { loop, clock, log: this.createLog(), ...NATIVE_MEMORY };
    this.assembled = buildDevice(this.buildRequest(spec), this.environment);
    this.post({ kind: 'ready', exportInfo: this.getExportInfo() });
  }

  private createLegDevice({ path, remote, storage, ...leg }: LegHandle): BlockDevice {
    if (remote !== null) return this.createRemoteDevice(path, remote);
    assert(storage !== null, 'a local leg has no storage');
    return new UringDevice(this.plane.engine, { name: path, storage, ...leg });
  }

  private buildRequest(spec: WorkerDeviceSpec): BuildRequest {
    const { loop } = this.plane;
    const devices = new Map(spec.legs.map((leg) => [leg.path, this.createLegDevice(leg)]));
    const legs = {
      stateFile: spec.stateFile === null ? null : this.createLegDevice(spec.stateFile),
      missing: new Map(spec.missing),
      getDeviceOrAbsent: (path: string) => devices.get(path) ?? new AbsentDevice(path, loop),
      attach: (leg: LegHandle) => this.createLegDevice(leg),
    };
    return {
      ...spec.definition,
      legs,
      onEvent: (event) => this.post({ kind: 'event', event }),
      onSnapshotEvent: (event) => this.post({ kind: 'snapshot-event', event }),
      onExportChange: () => this.post({ kind: 'export-changed', exportInfo: this.getExportInfo() }),
    };
  }

  private getExportInfo(): ExportInfo {
    return getExportInfo(this.assembled);
  }

  /**
   * Returns the block device for an NBD export, and registers the leg in `remoteLegs` so that it
   * receives its messages.
   */
  private createRemoteDevice(path: string, spec: RemoteLegSpec): BlockDevice {
    const leg = new WorkerRemoteLeg(path, spec, this.plane, this.createLog(), (message) =>
      this.post(message),
    );
    this.remoteLegs.set(spec.id, leg);
    return leg.device;
  }

  /**
   * Dispatches one message from the control thread to a client, a remote leg, the mirror or `call`.
   * Messages for an unknown client or leg are ignored. `start-mirror` starts a mirror's background
   * work.
   */
  handle(message: ToWorker): void {
    switch (message.kind) {
      case 'connect':
        this.connect(message);
        return;
      case 'hang-up':
        this.streams.get(message.id)?.hangUp();
        return;
      case 'drop':
        this.streams.get(message.id)?.drop(message.reason);
        return;
      case 'quiesce':
        this.quiesce(message.id);
        return;
      case 'leg-link':
      case 'leg-fenced':
      case 'leg-refused':
      case 'leg-grown':
      case 'leg-reconnect':
      case 'leg-closed': {
        const leg = this.remoteLegs.get(message.id);
        // Ignore a message for a leg that the device does not use, for example because the mirror
        // refused to add the leg. The control thread closes that leg's connections.
        if (leg === undefined) return;
        leg.onMessage(message);
        if (message.kind === 'leg-closed') this.remoteLegs.delete(message.id);
        return;
      }
      case 'start-mirror':
        startDevice(this.assembled);
        return;
      case 'call':
        this.call(message.id, message.call);
    }
  }

  /**
   * Disconnects a client without leaving a request unanswered.
   * Replies are held back until the client has stopped sending and its requests have completed, or
   * until that has been checked `QUIESCE.MAX_POLLS` times. The input is then shut down and the
   * replies are sent.
   */
  private quiesce(id: number): void {
    let polls = 0;
    let lastActivity = -1;
    const poll = (): void => {
      const stream = this.streams.get(id);
      if (stream === undefined) return;
      polls += 1;
      if ((stream.activity === lastActivity && stream.isIdle) || polls >= QUIESCE.MAX_POLLS) {
        stream.shutdownAndUncork();
        return;
      }
      lastActivity = stream.activity;
      this.plane.clock.after(QUIESCE.POLL_MS, poll);
    };
    this.streams.get(id)?.cork();
    poll();
  }

  private call(id: number, call: WorkerCall): void {
    const { mirror, exported } = this.assembled;
    switch (call.name) {
      case 'device':
        callDevice(this.assembled, call.call, call.args, {
          done: (value) => this.post({ kind: 'answer', id, value }),
          reject: ({ code, message, refusal }) =>
            this.post({ kind: 'refused', id, code, reason: message, refusal }),
        });
        return;
      case 'replace':
        this.replace(id, call.next);
        return;
      case 'forward':
        connectForwarder(
          this.assembled,
          (link) => new UringLink(this.plane, call.fd, link, call.tls),
          (value) => this.post({ kind: 'answer', id, value }),
        );
        return;
      case 'submit':
        // The kernel looks up the descriptor of a queued operation only when it is submitted.
        this.plane.ring.enter(0);
        this.post({ kind: 'answer', id, value: 0 });
        return;
      case 'shut-down':
        exported.shutDown(() => {
          this.post({ kind: 'answer', id, value: 0 });
        });
        return;
      case 'stop':
        shutDownDevice(this.assembled, (errno) => {
          this.post({ kind: 'answer', id, value: errno });
          for (const stream of this.streams.values()) stream.drop('the device was stopped');
        });
        return;
      case 'remove':
        whenLegsIdle(mirror, () => {
          for (const leg of this.remoteLegs.values()) leg.close();
          this.post({ kind: 'answer', id, value: 0 });
          this.thread.onDeviceRemoved();
        });
    }
  }

  private replace(id: number, next: WorkerDeviceSpec): void {
    try {
      this.assembled = buildDevice(this.buildRequest(next), this.environment, this.assembled);
      this.post({ kind: 'answer', id, value: this.getExportInfo() });
    } catch (error) {
      if (!(error instanceof ControlError)) throw error;
      this.post({
        kind: 'refused',
        id,
        code: error.code,
        reason: error.message,
        refusal: error.refusal,
      });
    }
  }

  private connect({ id, socket, earlyData, agreement, snapshotId }: ConnectMessage): void {
    const { exported } = this.assembled;
    const target = snapshotId === null ? exported : findChildExport(exported, snapshotId);
    // The stream can close before `plane.connect` returns, and must not be added to `streams` then.
    let isClosed = false;
    const onClosed = (reason: string, byRequest: boolean): void => {
      isClosed = true;
      this.streams.delete(id);
      this.post({ kind: 'closed', id, reason, byRequest });
    };
    let reportedAtMs = -Infinity;
    const onErrorReply = (): void => {
      const nowMs = this.plane.clock.nowMs();
      if (nowMs - reportedAtMs < ERROR_REPORT_INTERVAL_MS) return;
      reportedAtMs = nowMs;
      this.post({ kind: 'error-reply', id });
    };
    const stream = target
      ? this.plane.connect(socket, target, earlyData, onClosed, agreement, onErrorReply)
      : null;
    if (stream === null) {
      closeClient(socket.fd);
      const reason = target
        ? 'the I/O thread has reached its connection limit. To allow more, raise connections in [limits] of dmiod.toml and restart dmiod'
        : 'the snapshot was removed during the handshake';
      this.post({ kind: 'closed', id, reason });
    } else if (!isClosed) this.streams.set(id, stream);
  }

  private post(message: FromWorker): void {
    this.thread.post(message);
  }

  private createLog(): Log {
    const forLevel =
      (level: LogLevel) =>
      (fields: LogFields, message: string): void => {
        this.post({ kind: 'log', level, fields, message });
      };
    return { info: forLevel('info'), warn: forLevel('warn'), error: forLevel('error') };
  }
}
