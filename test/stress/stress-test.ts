// Rounds of trouble: a daemon and its mirror of three legs under verified traffic, one trouble after
// the other, and after each round a mirror in sync whose legs are proven identical.
import { mkdirSync, readFileSync, rmSync } from 'node:fs';
import { join } from 'node:path';
import { setTimeout as sleep } from 'node:timers/promises';

import { Prng } from '../../core/base/prng.ts';
import type { DeviceStatus } from '../../core/control/status.ts';
import { call } from '../../cli/client/connection.ts';
import { runBeside, runWell } from '../support/process/run.ts';
import { DMIO, DMIOD, Running } from '../support/process/test-process.ts';
import { Clients, DEVICE_MIB } from './clients.ts';
import { LIMIT_SECONDS, OrdealLeg, until } from './legs.ts';
import { TROUBLES } from './faults.ts';

export interface OrdealOptions {
  readonly folder: string;
  readonly seed: number;
  readonly engine: string;
  readonly log: string;
  /** Traffic of a round lasts at least this long. */
  readonly seconds: number;
  /** Names of the troubles to draw from; all of them when empty. */
  readonly only: readonly string[];
}

/** Room for the metadata of the native log behind the data. */
const LEG_MIB = DEVICE_MIB + 16;
const NAMES = ['a', 'b', 'c'];
/** Connections when all are there: two writers, and the two of fio through the retry filter. */
const CLIENTS = 4;

export class Ordeal {
  readonly prng: Prng;
  /** The legs of the mirror, in its order, and one that is none. */
  readonly legs: OrdealLeg[];
  spare: OrdealLeg;
  private readonly drawn: readonly string[];
  private readonly options: OrdealOptions;
  private readonly clients: Clients;
  private daemon: Running | null = null;

  constructor(options: OrdealOptions) {
    this.options = options;
    this.prng = new Prng(options.seed);
    const { folder } = options;
    this.legs = NAMES.map((name) => new OrdealLeg(folder, name, LEG_MIB));
    this.spare = new OrdealLeg(folder, 'spare', LEG_MIB);
    this.clients = new Clients(folder, this.prng);
    this.drawn = options.only.length > 0 ? options.only : Object.keys(TROUBLES);
    const unknown = this.drawn.find((name) => TROUBLES[name] === undefined);
    if (unknown !== undefined) throw new Error(`no trouble is called ${unknown}`);
  }

  get acknowledged(): number {
    return this.clients.acknowledged;
  }

  /** Of the daemon. */
  get pid(): number {
    return this.daemon?.pid ?? 0;
  }

  async open(): Promise<void> {
    for (const leg of [...this.legs, this.spare]) await leg.start();
    await this.startDaemon();
    const legs = this.legs.map(({ path }) => path);
    const sizes = ['--size', `${DEVICE_MIB}M`, '--region-size', '64K', ...this.logWords()];
    await this.dmio('create', 'data', '--mirror', ...legs, ...sizes, '--assume-clean');
    await this.clients.front.start();
  }

  private logWords(): readonly string[] {
    const { log, folder } = this.options;
    if (log === 'disk') return ['--log', `disk=${join(folder, 'log')}`];
    if (log !== 'folder') return ['--log', log];
    mkdirSync(join(folder, 'metadata'));
    return ['--metadata', `external:${join(folder, 'metadata')}`];
  }

  /** Takes everything down. */
  async close(): Promise<void> {
    await this.clients.front.kill();
    await this.daemon?.stop('SIGKILL');
    for (const leg of [...this.legs, this.spare]) await leg.kill();
  }

  /** One round with the trouble of that name; what went wrong, in words. */
  async round(name: string): Promise<readonly string[]> {
    const trouble = TROUBLES[name];
    if (trouble === undefined) throw new Error(`no trouble is called ${name}`);
    const complaints: string[] = [];
    let hasEnded = false;
    const traffic = this.clients.run(this.options.seconds).finally(() => {
      hasEnded = true;
    });
    try {
      // The retry filter asks again for requests, not for a connection that was never there.
      const begun = async (): Promise<boolean> =>
        hasEnded || (await this.status()).connections >= CLIENTS;
      await until(begun, 'the traffic');
      await sleep(this.prng.below(300));
      await trouble(this);
    } catch (error) {
      complaints.push(error instanceof Error ? error.message : String(error));
    }
    await traffic;
    complaints.push(...this.clients.complaints.splice(0), ...(await this.judge()));
    return complaints.map((complaint) => `${name}: ${complaint}`);
  }

  draw(): string {
    return this.prng.pick(this.drawn);
  }

  /** `dmio ARGS...`: what it printed. Who is told to try again later does so. @throws when it fails */
  async dmio(...args: readonly string[]): Promise<string> {
    const all = [DMIO, '--control', 'control.sock', ...args];
    const endMs = performance.now() + LIMIT_SECONDS * 1000;
    for (;;) {
      const ran = await runBeside(this.options.folder, process.execPath, ...all);
      if (ran.code === 0) return ran.stdout;
      if (ran.stderr.endsWith('Try again later\n') && performance.now() < endMs) continue;
      throw new Error(`dmio ${args.join(' ')}: exit ${String(ran.code)}: ${ran.stderr.trim()}`);
    }
  }

  async status(): Promise<DeviceStatus> {
    const { devices } = await call(join(this.options.folder, 'control.sock'), 'status', {
      name: 'data',
    });
    const device = devices[0];
    if (device === undefined) throw new Error('no device in the status');
    return device;
  }

  async isIn({ path }: OrdealLeg): Promise<boolean> {
    const found = (await this.status()).legs.find(({ leg }) => leg === path);
    if (found === undefined) throw new Error(`${path} is no leg any more`);
    return found.state === 'in-sync' || found.state === 'resyncing';
  }

  /** Only a write shows that a leg is bad, and on a busy machine the round's traffic may be over by now. */
  writeUntilOut(leg: OrdealLeg): Promise<void> {
    const isOut = async (): Promise<boolean> => !(await this.isIn(leg));
    return this.clients.writeDuring(until(isOut, `the mirror without ${leg.path}`));
  }

  async killDaemon(signal: 'SIGKILL' | 'SIGTERM'): Promise<void> {
    const code = await this.daemon?.stop(signal);
    if (signal === 'SIGTERM' && code !== 0) {
      throw new Error(`SIGTERM ended dmiod with ${String(code)}: ${this.daemon?.stderr ?? ''}`);
    }
  }

  /** One more client reads, and is killed in mid-traffic. */
  async killClient(): Promise<void> {
    const uri = `--uri=nbd+unix:///data?socket=${this.options.folder}/nbd.sock`;
    const load = ['--rw=randread', '--bsrange=4k-1m', '--iodepth=32', `--size=${DEVICE_MIB}M`];
    const fio = ['fio', '--name=x', '--thread', '--ioengine=nbd', uri, ...load, '--time_based'];
    const { folder } = this.options;
    await runBeside(folder, 'timeout', '--signal=KILL', '1', ...fio, '--runtime=60');
  }

  async startDaemon(): Promise<void> {
    const places = ['--control', 'control.sock', '--state-dir', 'state'];
    const listen = ['--listen', 'unix:nbd.sock', '--engine', this.options.engine];
    const daemon = new Running(this.options.folder, [DMIOD, ...places, ...listen]);
    this.daemon = daemon;
    await daemon.until(() => daemon.stderr.includes('"msg":"ready"'), LIMIT_SECONDS * 1000);
  }

  /** In sync, what clients were told is there, and the legs are the same to the last byte. */
  private async judge(): Promise<readonly string[]> {
    try {
      await this.dmio('wait', 'data', '--in-sync', '--timeout', String(LIMIT_SECONDS));
      const image = await this.readAll();
      return [...this.wrongSlots(image), ...(await this.differingLegs(image))];
    } catch (error) {
      const status = await this.dmio('status', 'data').catch(() => 'no status');
      return [`${error instanceof Error ? error.message : String(error)}\n${status}`];
    }
  }

  private async readAll(): Promise<Buffer> {
    const { folder } = this.options;
    const image = join(folder, 'image');
    rmSync(image, { force: true });
    await runWell('nbdcopy', [`nbd+unix:///data?socket=${folder}/nbd.sock`, image]);
    return readFileSync(image);
  }

  private wrongSlots(image: Buffer): readonly string[] {
    const wrong = this.clients.book.wrongIn(image);
    this.clients.book.seenIn(image);
    return wrong.slice(0, 5);
  }

  private async differingLegs(image: Buffer): Promise<readonly string[]> {
    const { legs } = await this.status();
    if (legs.length !== this.legs.length)
      return [`${legs.length} legs, ${this.legs.length} wanted`];
    return this.legs.flatMap(({ store }) => {
      const data = readFileSync(store).subarray(0, DEVICE_MIB * 2 ** 20);
      if (data.equals(image)) return [];
      const at = data.findIndex((byte, i) => byte !== image[i]);
      return [`${store} differs from what clients read, first in byte ${at}`];
    });
  }
}
