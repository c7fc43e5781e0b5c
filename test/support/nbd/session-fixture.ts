/*
 * The fixture for unit tests of NBD sessions (the server's side of connections after the
 * handshake). It needs no sockets. I/O completions are queued on a loop, and are delivered only
 * when the test calls `run`.
 */

import { Arena, SPARE_SLOT_BYTES } from '../../../core/block/arena.ts';
import type { Loop } from '../../../core/block/loop.ts';
import { Export, type ExportOptions } from '../../../core/export/export.ts';
import { DEFAULT_NEGOTIATED } from '../../../core/nbd/negotiated.ts';
import { NBD_ERROR, getConstantName } from '../../../core/nbd/proto.ts';
import { createManualLoop, runUntilIdle } from '../fakes/manual-loop.ts';
import { MemoryDevice, type MemoryDeviceOptions } from '../fakes/memory-device.ts';
import { SessionClient } from './session-client.ts';

export interface SessionFixtureOptions {
  /** Options of the memory device, which has 1 MiB by default. */
  readonly device?: Partial<Omit<MemoryDeviceOptions, 'loop'>>;
  /** Options of the NBD export, which is named `disk` by default. */
  readonly target?: Partial<Omit<ExportOptions, 'device'>>;
  /** The size of the arena, the memory for request payloads. Defaults to 4 MiB. */
  readonly arenaBytes?: number;
  /**
   * The number of spare 128 KiB buffers in addition to `arenaBytes`, which let connections make
   * progress while stalled clients hold the rest of the arena. Defaults to 0.
   */
  readonly spares?: number;
}

/**
 * An export of a memory device and an arena (the memory for request payloads), shared by any number
 * of clients on one manually driven loop.
 */
export class SessionFixture {
  readonly loop: Loop = createManualLoop();
  readonly device: MemoryDevice;
  readonly target: Export;
  readonly arena: Arena;

  constructor(options: SessionFixtureOptions = {}) {
    this.device = new MemoryDevice({ sectors: 2048, ...options.device, loop: this.loop });
    this.target = new Export({ name: 'disk', ...options.target, device: this.device });
    const { arenaBytes = 2 ** 22, spares = 0 } = options;
    const bytes = new Uint8Array(arenaBytes + spares * SPARE_SLOT_BYTES);
    this.arena = new Arena(bytes, this.loop, arenaBytes, spares);
  }

  /**
   * Returns a client with a new session on the export, as if a handshake had produced `negotiated`.
   * The default is a writable connection with simple replies.
   */
  connect(negotiated = DEFAULT_NEGOTIATED): SessionClient {
    return new SessionClient(this.target, this.arena, negotiated);
  }

  /** Delivers queued completions and replies until none is left. */
  run(): void {
    runUntilIdle(this.loop);
  }

  /** Returns the counters that reveal leaks. All are 0 after every client has disconnected. */
  resourcesInUse(): Readonly<Record<string, number>> {
    return {
      arenaBytes: this.arena.usedBytes,
      arenaWaiters: this.arena.waiters,
      rangeLocks: this.target.writeLock.length,
      biosInFlight: this.device.inFlight,
      requestsInFlight: this.target.requestsInFlight,
      connections: this.target.connections,
    };
  }
}

export const NO_RESOURCES_IN_USE = {
  arenaBytes: 0,
  arenaWaiters: 0,
  rangeLocks: 0,
  biosInFlight: 0,
  requestsInFlight: 0,
  connections: 0,
} as const;

/**
 * Returns the client's replies so far, each formatted as its cookie and the name of its error code.
 */
export function formatReplies(client: SessionClient): string[] {
  return client.replies.map(
    ({ cookie, error }) => `${cookie} ${getConstantName(NBD_ERROR, error)}`,
  );
}

/** Expects every resource counter to be 0, except for those given in `overrides`. */
export function expectResourcesInUse(
  fixture: SessionFixture,
  overrides: Partial<Record<keyof typeof NO_RESOURCES_IN_USE, number>> = {},
): void {
  expect(fixture.resourcesInUse()).toEqual({ ...NO_RESOURCES_IN_USE, ...overrides });
}

export const filledBytes = (length: number, byte: number): Uint8Array =>
  new Uint8Array(length).fill(byte);
