// The clients of the stress test (README.md), which keep running across daemon restarts. fio
// connects through nbdkit's retry filter, which reconnects and resends requests. Tagged writers
// (../support/nbd/tagged-writer.ts) stamp each write with a unique number, so that lost writes can
// be detected. A violation is a message that fails the test.
import { join } from 'node:path';
import { setTimeout as sleep } from 'node:timers/promises';

import { Prng } from '../../core/base/prng.ts';
import { NBD_ERROR } from '../../core/nbd/proto.ts';
import { createNbdkit, type ServerProcess } from '../support/process/nbd-servers.ts';
import { runAsync } from '../support/process/run.ts';
import { WriteOracle, TaggedWriter } from '../support/nbd/tagged-writer.ts';
import { pollUntil } from '../support/util/poll.ts';
import { TIMEOUT_SECONDS } from './legs.ts';

/**
 * The device has three consecutive areas: the first for the tagged writers, the second for fio's
 * verified writes, and the third for fio's trims.
 */
const TAGGED_MIB = 16;
const FIO_MIB = 32;
const TRIM_MIB = 8;
export const DEVICE_MIB = TAGGED_MIB + FIO_MIB + TRIM_MIB;

export class StressClients {
  /** Tracks which tags each part of the tagged area may contain. */
  readonly oracle = new WriteOracle(TAGGED_MIB * 2 ** 20);
  /** The number of acknowledged writes of all tagged writers that have stopped. */
  acknowledged = 0;
  /**
   * One message for each failed fio run and for each kind of unexpected error reply to a tagged
   * writer.
   */
  readonly violations: string[] = [];
  /**
   * The nbdkit process between fio and the daemon. The caller starts it, and it runs for the whole
   * test.
   */
  readonly retryProxy: ServerProcess;
  private readonly dir: string;
  private readonly prng: Prng;

  constructor(dir: string, prng: Prng) {
    this.dir = dir;
    this.prng = prng;
    this.retryProxy = createNbdkit(
      dir,
      'front',
      ...['--filter=retry', 'nbd', `socket=${dir}/nbd.sock`, 'export=data', 'retry=60'],
      ...[`retries=${TIMEOUT_SECONDS}`, 'retry-delay=1', 'retry-exponential=no'],
    );
  }

  /** Runs fio for `seconds`, and two tagged writers until fio exits. */
  async run(seconds: number): Promise<void> {
    const fioRun = this.runFio(seconds);
    await Promise.all([this.writeDuring(fioRun), this.writeDuring(fioRun)]);
  }

  /** Runs one tagged writer until `work` settles. Rejects if `work` rejects. */
  async writeDuring(work: Promise<void>): Promise<void> {
    let isDone = false;
    await Promise.all([work.finally(() => (isDone = true)), this.writeUntil(() => isDone)]);
  }

  /** Runs one job that trims and one that writes and verifies. Records a violation if fio fails. */
  private async runFio(seconds: number): Promise<void> {
    const { code, stdout, stderr } = await runAsync(
      this.dir,
      'fio',
      ...['--name=global', '--ioengine=nbd', `--uri=nbd+unix:///?socket=${this.dir}/front.sock`],
      ...['--time_based', `--runtime=${seconds}`, '--fsync=64', '--thinktime=200us'],
      ...['--name=trims', '--rw=randtrimwrite', '--bs=64k', '--iodepth=4'],
      ...[`--offset=${TAGGED_MIB + FIO_MIB}M`, `--size=${TRIM_MIB}M`],
      '--name=verified',
      ...['--rw=randwrite', '--bsrange=4k-64k', '--bs_unaligned=0', '--iodepth=8'],
      ...[`--offset=${TAGGED_MIB}M`, `--size=${FIO_MIB}M`, `--randseed=${this.prng.u32()}`],
      ...['--verify=crc32c', '--verify_fatal=1', '--verify_backlog=64', '--serialize_overlap=1'],
    );
    if (code !== 0) this.violations.push(`fio ended with ${String(code)}: ${stderr}${stdout}`);
  }

  /**
   * Runs a tagged writer until `isDone` returns true, and reconnects whenever the connection closes
   * or fails. A stopping daemon replies with ESHUTDOWN, so that error is ignored. Any other error
   * reply, and any invalid reply, is recorded as a violation.
   */
  private async writeUntil(isDone: () => boolean): Promise<void> {
    const socket = join(this.dir, 'nbd.sock');
    while (!isDone()) {
      const prng = new Prng(this.prng.u32());
      const writer = await TaggedWriter.start(socket, 'data', this.oracle, prng).catch(() => null);
      if (writer === null) {
        await sleep(50);
        continue;
      }
      await pollUntil(() => isDone() || writer.isFinished, { timeoutMs: Infinity, intervalMs: 20 });
      await writer.stop().catch((error: unknown) => {
        this.violations.push(`a writer failed: ${String(error)}`);
      });
      this.acknowledged += writer.acknowledged;
      for (const [error, count] of writer.errors) {
        if (error === NBD_ERROR.ESHUTDOWN) continue;
        this.violations.push(`a writer was answered with error ${error}, ${count} times`);
      }
    }
  }
}
