/** One device in a data-plane thread: made of what the control thread has opened. */
import { fstatSync } from 'node:fs';

import { assert } from '../../core/base/assert.ts';
import type { Log, LogFields } from '../../core/base/ports.ts';
import type { BlockDevice } from '../../core/block/device.ts';
import { ControlError } from '../../core/control/error.ts';
import type { TargetEnvironment } from '../../core/dm/target.ts';
import type { MirrorEvent } from '../../core/mirror/options.ts';
import { AbsentDevice } from '../legs/absent-device.ts';
import { assemble, swapTable } from '../runtime/build-device.ts';
import type { Assembled, AssemblyRequest } from '../runtime/build-device.ts';
import { callDevice, offerFacts, type ExportFacts } from '../runtime/rpc.ts';
import { settle, whenFree } from '../runtime/runner.ts';
import type { RemotePlan } from '../remote/leg.ts';
import { alignedMemory } from '../os/aligned-memory.ts';
import { UringDevice } from '../uring/engine.ts';
import type { DataPlane } from '../uring/event-loop.ts';
import type { UringStream } from '../uring/stream.ts';
import { closeClient } from '../uring/client-fds.ts';
import { STAND_DOWN } from '../net/socket-handoff.ts';
import { WorkerRemoteLeg } from './remote-leg.ts';
import type { FromWorker, LogLevel, ToWorker, WorkerCall } from './messages.ts';
import type { WorkerTable } from './messages.ts';
import type { OpenLeg } from '../legs/open-leg.ts';
import type { LowerLeg } from '../legs/stack.ts';

type Connect = Extract<ToWorker, { kind: 'connect' }>;

interface AttachedLeg {
  readonly device: BlockDevice;
  readonly opening: number;
}

/** What a device asks of its thread. */
export interface DeviceThread {
  readonly plane: DataPlane;
  say(message: FromWorker): void;
  /** A device of this thread that another stands on. */
  deviceAt(number: number): BlockDevice | undefined;
  /** Nothing of the device is left but its descriptors. */
  deviceEnded(): void;
}

export class WorkerDevice {
  private readonly thread: DeviceThread;
  private readonly plane: DataPlane;
  private readonly environment: TargetEnvironment;
  private readonly legs = new Map<string, AttachedLeg>();
  private readonly parts: Assembled;
  private readonly streams = new Map<number, UringStream>();
  /** By the plan's number; a leg that is opened again has another. */
  private readonly remoteLegs = new Map<number, WorkerRemoteLeg>();

  /** @throws ControlError it cannot be made of this */
  constructor(start: WorkerTable, thread: DeviceThread) {
    this.thread = thread;
    this.plane = thread.plane;
    const { loop, clock } = this.plane;
    this.environment = { loop, clock, log: this.log(), memory: alignedMemory };
    this.parts = assemble(this.requestOf(start), this.environment);
    this.say({ kind: 'ready', offer: this.facts() });
  }

  /** Legs by path: those of the live table, and while another is put in its place, those of both. */
  private legOf(leg: OpenLeg): BlockDevice {
    const there = this.legs.get(leg.path);
    if (there?.opening !== leg.opening) return this.attach(leg);
    const { device } = there;
    if (device instanceof UringDevice && device.sectors < leg.sectors) device.grow(leg.sectors);
    return device;
  }

  private attach(leg: OpenLeg): BlockDevice {
    const { path, opening } = leg;
    const device = this.deviceOf(leg);
    this.legs.set(path, { device, opening });
    return device;
  }

  private below({ number }: LowerLeg): BlockDevice {
    const device = this.thread.deviceAt(number);
    assert(device !== undefined, 'the underlying device runs in another thread');
    return device;
  }

  private deviceOf({ path, remote, ...leg }: OpenLeg): BlockDevice {
    if (remote !== null) return this.makeRemote(path, remote);
    return new UringDevice(this.plane.engine, { name: path, ...leg });
  }

  private requestOf(table: WorkerTable): AssemblyRequest {
    const { loop } = this.plane;
    const devices = new Map<string, BlockDevice>(
      table.legs.map((leg) => [leg.path, this.legOf(leg)]),
    );
    for (const leg of table.lower) devices.set(leg.path, this.below(leg));
    const onEvent = (event: MirrorEvent): void => this.happened(event);
    const setFile = table.setFile === null ? null : this.deviceOf(table.setFile);
    const legs = {
      missing: new Map(table.missing),
      deviceOf: (path: string) => devices.get(path) ?? new AbsentDevice(path, loop),
      attach: (leg: OpenLeg | LowerLeg) => ('number' in leg ? this.below(leg) : this.attach(leg)),
    };
    return { ...table.definition, legs, setFile, onEvent };
  }

  private happened(event: MirrorEvent): void {
    // The control thread closes it now.
    if (event.kind === 'leg-removed' && event.leg !== null) this.legs.delete(event.leg);
    this.say({ kind: 'event', event });
  }

  private swap(next: WorkerTable): ExportFacts {
    swapTable(this.parts, this.requestOf(next), this.environment);
    const kept = new Set(next.legs.map(({ path }) => path));
    for (const path of this.legs.keys()) if (!kept.has(path)) this.legs.delete(path);
    return this.facts();
  }

  private facts(): ExportFacts {
    return offerFacts(this.parts);
  }

  /** For a device that stands on this one. */
  get mapped(): BlockDevice {
    return this.parts.mapped;
  }

  private makeRemote(path: string, plan: RemotePlan): BlockDevice {
    const leg = new WorkerRemoteLeg(path, plan, this.plane, this.log(), (message) =>
      this.say(message),
    );
    this.remoteLegs.set(plan.id, leg);
    return leg.device;
  }

  handle(message: ToWorker): void {
    switch (message.kind) {
      case 'connect':
        this.connect(message);
        return;
      case 'hang-up':
        this.streams.get(message.id)?.hangUp();
        return;
      case 'drop':
        this.streams.get(message.id)?.drop(message.why);
        return;
      case 'stand-down':
        this.standDown(message.id);
        return;
      case 'leg-link':
      case 'leg-fenced':
      case 'leg-refused':
      case 'leg-grown':
      case 'leg-renew':
      case 'leg-closed': {
        const leg = this.remoteLegs.get(message.id);
        // The set has refused it: its connections are still the control thread's to close.
        if (leg === undefined) return;
        leg.heard(message);
        if (message.kind === 'leg-closed') this.remoteLegs.delete(message.id);
        return;
      }
      case 'go':
        this.parts.mirror?.start();
        return;
      case 'call':
        this.call(message.id, message.call);
    }
  }

  /** Replies are held until the client has nothing more to ask, as in `NodeConnection`. */
  private standDown(id: number): void {
    let looks = 0;
    let seen = -1;
    const look = (): void => {
      const stream = this.streams.get(id);
      if (stream === undefined) return;
      looks += 1;
      if ((stream.activity === seen && stream.isIdle) || looks >= STAND_DOWN.LOOKS) {
        stream.release();
        return;
      }
      seen = stream.activity;
      this.plane.clock.after(STAND_DOWN.LOOK_MS, look);
    };
    this.streams.get(id)?.hold();
    look();
  }

  private call(id: number, call: WorkerCall): void {
    const { mapped, mirror, exported } = this.parts;
    switch (call.name) {
      case 'device':
        callDevice(this.parts, call.call, call.args, {
          done: (value) => this.say({ kind: 'answer', id, value }),
          refuse: ({ code, message, refusal }) =>
            this.say({ kind: 'refused', id, code, why: message, refusal }),
        });
        return;
      case 'swap':
        this.answerSwap(id, call.next);
        return;
      case 'shut-down':
        exported.shutDown(() => {
          this.say({ kind: 'answer', id, value: 0 });
        });
        return;
      case 'settle':
        settle(mapped, mirror, (errno) => {
          this.say({ kind: 'answer', id, value: errno });
          for (const stream of this.streams.values()) stream.drop('the device was stopped');
        });
        return;
      case 'leave':
        whenFree(mirror, () => {
          for (const leg of this.remoteLegs.values()) leg.close();
          this.say({ kind: 'answer', id, value: 0 });
          this.thread.deviceEnded();
        });
    }
  }

  private answerSwap(id: number, next: WorkerTable): void {
    try {
      this.say({ kind: 'answer', id, value: this.swap(next) });
    } catch (error) {
      if (!(error instanceof ControlError)) throw error;
      this.say({
        kind: 'refused',
        id,
        code: error.code,
        why: error.message,
        refusal: error.refusal,
      });
    }
  }

  private connect({ id, fds: { input, output }, early, agreed }: Connect): void {
    const isSocket = [input, output].every((fd) => fstatSync(fd).isSocket());
    const fds = { input, output, isSocket };
    // A client may be gone before it is known.
    let isGone = false;
    const ended = (why: string): void => {
      isGone = true;
      this.streams.delete(id);
      this.say({ kind: 'closed', id, why });
    };
    const stream = this.plane.connect(fds, this.parts.exported, early, ended, agreed);
    if (stream === null) {
      closeClient({ input, output });
      this.say({ kind: 'closed', id, why: 'the I/O thread has reached its connection limit' });
    } else if (!isGone) this.streams.set(id, stream);
  }

  private say(message: FromWorker): void {
    this.thread.say(message);
  }

  private log(): Log {
    const at =
      (level: LogLevel) =>
      (fields: LogFields, message: string): void => {
        this.say({ kind: 'log', level, fields, message });
      };
    return { info: at('info'), warn: at('warn'), error: at('error') };
  }
}
