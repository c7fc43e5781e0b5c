// Clients that live through the death of the daemon: fio behind nbdkit's retry filter, which opens the
// connection again and sends again, and writers that know for each place what they were told.
import { join } from 'node:path';
import { setTimeout as sleep } from 'node:timers/promises';

import { Prng } from '../../core/base/prng.ts';
import { NBD_ERROR } from '../../core/nbd/proto.ts';
import { nbdkit, type SocketServer } from '../support/process/nbd-servers.ts';
import { runBeside } from '../support/process/run.ts';
import { TagBook, TaggedWriter } from '../support/nbd/tagged-writer.ts';
import { LIMIT_SECONDS } from './legs.ts';

/** The device: the tagged writers have the first part, fio's verified job the next one, and its trims the last. */
const TAGGED_MIB = 16;
const FIO_MIB = 32;
const TRIM_MIB = 8;
export const DEVICE_MIB = TAGGED_MIB + FIO_MIB + TRIM_MIB;

export class Clients {
  readonly book = new TagBook(TAGGED_MIB * 2 ** 20);
  acknowledged = 0;
  /** What went wrong, in words. */
  readonly complaints: string[] = [];
  /** The retrying server in front of ours, once for all rounds. */
  readonly front: SocketServer;
  private readonly folder: string;
  private readonly prng: Prng;

  constructor(folder: string, prng: Prng) {
    this.folder = folder;
    this.prng = prng;
    this.front = nbdkit(
      folder,
      'front',
      ...['--filter=retry', 'nbd', `socket=${folder}/nbd.sock`, 'export=data', 'retry=60'],
      ...[`retries=${LIMIT_SECONDS}`, 'retry-delay=1', 'retry-exponential=no'],
    );
  }

  /** Traffic for `seconds`. */
  async run(seconds: number): Promise<void> {
    const fio = this.fio(seconds);
    await Promise.all([this.writeDuring(fio), this.writeDuring(fio)]);
  }

  /** One tagged writer, until `work` has ended. */
  async writeDuring(work: Promise<void>): Promise<void> {
    let isOver = false;
    await Promise.all([work.finally(() => (isOver = true)), this.writeUntil(() => isOver)]);
  }

  private async fio(seconds: number): Promise<void> {
    const { code, stdout, stderr } = await runBeside(
      this.folder,
      'fio',
      ...['--name=global', '--ioengine=nbd', `--uri=nbd+unix:///?socket=${this.folder}/front.sock`],
      ...['--time_based', `--runtime=${seconds}`, '--fsync=64', '--thinktime=200us'],
      ...['--name=trims', '--rw=randtrimwrite', '--bs=64k', '--iodepth=4'],
      ...[`--offset=${TAGGED_MIB + FIO_MIB}M`, `--size=${TRIM_MIB}M`],
      '--name=verified',
      ...['--rw=randwrite', '--bsrange=4k-64k', '--bs_unaligned=0', '--iodepth=8'],
      ...[`--offset=${TAGGED_MIB}M`, `--size=${FIO_MIB}M`, `--randseed=${this.prng.u32()}`],
      ...['--verify=crc32c', '--verify_fatal=1', '--verify_backlog=64', '--serialize_overlap=1'],
    );
    if (code !== 0) this.complaints.push(`fio ended with ${String(code)}: ${stderr}${stdout}`);
  }

  /** A new connection whenever the last one ended, which only a daemon's end may do. */
  private async writeUntil(isOver: () => boolean): Promise<void> {
    const socket = join(this.folder, 'nbd.sock');
    while (!isOver()) {
      const prng = new Prng(this.prng.u32());
      const writer = await TaggedWriter.start(socket, 'data', this.book, prng).catch(() => null);
      if (writer === null) {
        await sleep(50);
        continue;
      }
      while (!isOver() && !writer.isEnded) await sleep(20);
      await writer.stop();
      this.acknowledged += writer.acknowledged;
      for (const [error, count] of writer.errors) {
        if (error === NBD_ERROR.ESHUTDOWN) continue;
        this.complaints.push(`a writer was answered with error ${error}, ${count} times`);
      }
    }
  }
}
