// The NBD server that the fuzzer attacks, without a network: exports on memory devices and one
// shared pool of request buffers (the arena).
import { ERRNO } from '../../../core/base/errno.ts';
import type { Prng } from '../util/prng.ts';
import { Arena } from '../../../core/block/arena.ts';
import { DEFAULT_LIMITS } from '../../../core/block/limits.ts';
import { EXTENT_FLAG, type Extent } from '../../../core/block/extent.ts';
import { ExportTable } from '../../../core/export/export-table.ts';
import { Export } from '../../../core/export/export.ts';
import { ACCESS, TLS_MODE, type Access, type ClientPolicy } from '../../../core/nbd/directory.ts';
import { createManualLoop } from '../fakes/manual-loop.ts';
import { MemoryDevice } from '../fakes/memory-device.ts';
import { assertThat } from './finding.ts';

/**
 * A memory disk that reports a fixed, made-up status for each range, so that BLOCK_STATUS has
 * several extents to return. The status covers `base:allocation` and dmiod's own metadata context,
 * `x-dmiod:mirror`.
 */
class SparseDisk extends MemoryDevice {
  readonly hasMirrorState = true;

  /**
   * Stores in `run` the extent from `sector` to the end of its 64-sector stripe, limited to
   * `sectors`. Every third stripe is a hole that reads as zeros.
   */
  getAllocation(sector: number, sectors: number, run: Extent): void {
    const stripe = sector >> 6;
    run.set(
      Math.min(sectors, ((stripe + 1) << 6) - sector),
      stripe % 3 === 0 ? EXTENT_FLAG.HOLE | EXTENT_FLAG.ZERO : 0,
    );
  }

  /**
   * Stores in `run` the extent from `sector` to the end of its 128-sector stripe, limited to
   * `sectors`. The flags of the `x-dmiod:mirror` context cycle from 0 to 4.
   */
  getMirrorState(sector: number, sectors: number, run: Extent): void {
    const stripe = sector >> 7;
    run.set(Math.min(sectors, ((stripe + 1) << 7) - sector), stripe % 5);
  }
}

/**
 * A server with random limits, faults, and TLS and access rules. The fuzzed clients can select any
 * export in `exports`, but not `controlExport`. A well-behaved client uses that export to verify
 * that the fuzzed clients do not disturb it.
 */
export class ServerFixture {
  readonly loop = createManualLoop();
  readonly table = new ExportTable();
  readonly arena: Arena;
  readonly disk: SparseDisk;
  readonly exports: readonly Export[];
  readonly controlExport: Export;
  readonly plaintextRules: ClientPolicy;
  readonly tlsRules: ClientPolicy;
  /** Whether the disk completes every valid bio successfully. */
  readonly isFaultFree: boolean;
  /** Whether the scenario has shut down the first export. No client input may cause a shutdown. */
  isShutDown = false;
  private readonly devices: readonly MemoryDevice[];

  constructor(prng: Prng) {
    const { loop } = this;
    this.arena = new Arena(new Uint8Array(2 ** prng.between(17, 21)), loop);
    const block = prng.pick([512, 512, 4096]);
    this.disk = new SparseDisk({
      loop,
      sectors: prng.pick([256, 1024, 2048]),
      prng,
      maxDelayTurns: prng.below(6),
      limits: {
        logicalBlockSize: block,
        maxSectors: prng.pick([8, 256, DEFAULT_LIMITS.maxSectors]),
        maxWriteZeroesSectors: prng.pick([0, 64, DEFAULT_LIMITS.maxWriteZeroesSectors]),
        maxDiscardSectors: prng.pick([0, 64, DEFAULT_LIMITS.maxDiscardSectors]),
        slowZeroes: prng.ratio(1, 4),
        readOnly: prng.ratio(1, 12),
      },
    });
    const faults = prng.pick([0, 0, 1]);
    this.isFaultFree = faults === 0;
    this.disk.fault = () =>
      prng.ratio(faults, 8) ? prng.pick([ERRNO.EIO, ERRNO.EOPNOTSUPP, ERRNO.ENOSPC]) : 0;
    const readOnlyDisk = new MemoryDevice({ loop, sectors: 9, limits: { readOnly: true } });
    const controlDisk = new MemoryDevice({ loop, sectors: 64, prng, maxDelayTurns: 2 });
    this.devices = [this.disk, readOnlyDisk, controlDisk];
    this.exports = [
      new Export({ name: 'disk', device: this.disk, description: 'a disk' }),
      new Export({ name: 'ro/é', device: readOnlyDisk }),
    ];
    for (const exported of this.exports) this.table.add(exported);
    this.controlExport = new Export({ name: 'control', device: controlDisk });
    const tls = prng.pick([
      TLS_MODE.OFF,
      TLS_MODE.OFF,
      TLS_MODE.OFF,
      TLS_MODE.SELECTIVE,
      TLS_MODE.FORCED,
    ]);
    const plaintextAccess = prng.pick<Access>([
      ACCESS.WRITE,
      ACCESS.WRITE,
      ACCESS.WRITE,
      ACCESS.READ,
    ]);
    const tlsAccess = prng.pick<Access>([ACCESS.WRITE, ACCESS.READ, ACCESS.NONE]);
    const needsTls = tls !== TLS_MODE.OFF && prng.ratio(1, 2);
    this.plaintextRules = { tls, getAccess: () => (needsTls ? ACCESS.TLS_FIRST : plaintextAccess) };
    this.tlsRules = { tls: TLS_MODE.SECURED, getAccess: () => tlsAccess };
  }

  /** Whether a conforming client can use the server without TLS. */
  get allowsPlaintext(): boolean {
    return (
      this.plaintextRules.tls !== TLS_MODE.FORCED &&
      this.plaintextRules.getAccess(this.controlExport) >= ACCESS.READ
    );
  }

  /**
   * Begins the shutdown of the first export, `disk`, without waiting for it. The other exports keep
   * running.
   */
  shutDown(): void {
    const [disk] = this.exports;
    if (this.isShutDown || disk === undefined) return;
    this.isShutDown = true;
    void disk.beginShutdown();
  }

  /** Whether no disk has a bio in flight. */
  get isIdle(): boolean {
    return this.devices.every(({ inFlight }) => inFlight === 0);
  }

  /**
   * Checks that no arena memory, range lock, bio, request or connection remains after all clients
   * have disconnected. Also checks that no export is shutting down, unless `shutDown` was called.
   */
  checkNoLeaks(): void {
    const { arena } = this;
    assertThat(arena.usedBytes === 0, `${arena.usedBytes} bytes of the arena are left`);
    assertThat(arena.waiters === 0, `${arena.waiters} requests still wait for the arena`);
    assertThat(this.isIdle, 'bios are left');
    for (const exported of [...this.exports, this.controlExport]) {
      const { name } = exported;
      assertThat(this.isShutDown || !exported.isShuttingDown, `a client has shut ${name} down`);
      assertThat(
        exported.writeLock.length === 0,
        `${exported.writeLock.length} range locks of ${name} are left`,
      );
      assertThat(
        exported.requestsInFlight === 0,
        `${exported.requestsInFlight} requests of ${name} are left`,
      );
      assertThat(
        exported.connections === 0,
        `${exported.connections} connections of ${name} are left`,
      );
    }
  }
}
