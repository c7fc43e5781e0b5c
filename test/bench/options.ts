// Parses the command line of `npm run bench`. A row is one workload and setup in the result table,
// a trial is one measurement of one server on a row, and a round is one trial of every server. A/B
// mode compares dmiod with a baseline, which is another dmiod build or the same build with other
// options.
import { resolve } from 'node:path';
import { parseArgs } from 'node:util';

import { parseSize } from '../../core/base/units.ts';
import type { MatrixName } from './matrix.ts';
import { dmiodWithOptions, baselineServer, SERVERS } from './servers.ts';
import type { BenchServer } from './servers.ts';

export const USAGE = `npm run bench -- [options]
  --quick            measure only the main rows, with 3 rounds of 2 s
  --rounds N         trials per server and row (default 5)
  --seconds S        duration of each trial in seconds (default 3)
  --only REGEX       measure only the rows whose names match
  --servers LIST     comma-separated servers to measure: ${SERVERS.map(({ id }) => id).join(',')}
  --before DIST      A/B mode: compare this build with the build in directory DIST
  --with='OPTIONS'   A/B mode: run this build with extra dmio serve options
  --without='OPTIONS'  A/B mode: the baseline's options, such as '--log native'
  --size S           size of each leg, such as 512M or 2G (default 1G)
  --dir DIR          directory for the legs, on a real disk (default ./var)
  --json FILE        also write all samples to FILE
  --list             print the row names and exit
  --help             print this help`;

export interface Options {
  /** The set of rows to measure: `quick` with `--quick`, and otherwise `standard`. */
  readonly matrix: MatrixName;
  readonly rounds: number;
  readonly seconds: number;
  /** The warmup before each trial: WARM_SECONDS, or twice `seconds` if that is shorter. */
  readonly warmSeconds: number;
  readonly only: RegExp | undefined;
  readonly servers: readonly BenchServer[];
  readonly sizeBytes: number;
  readonly dir: string | undefined;
  /** The file to which the report is written as JSON. */
  readonly json: string | undefined;
  readonly list: boolean;
  readonly help: boolean;
}

/**
 * The warmup time, which lets a JIT compiler finish. At queue depth 1, dmiod serves 14,000 requests
 * in the first half second of load, 21,000 in the next, and 26,000 in each half second from then
 * on.
 */
const WARM_SECONDS = 2;

/**
 * Parses and validates the arguments.
 * @throws Error with a one-line message for the user.
 */
export function parseOptions(args: readonly string[]): Options {
  const { values } = parseArgs({
    args: [...args],
    options: {
      quick: { type: 'boolean', default: false },
      rounds: { type: 'string' },
      seconds: { type: 'string' },
      only: { type: 'string' },
      servers: { type: 'string' },
      before: { type: 'string' },
      with: { type: 'string' },
      without: { type: 'string', default: '' },
      size: { type: 'string', default: '1G' },
      dir: { type: 'string' },
      json: { type: 'string' },
      list: { type: 'boolean', default: false },
      help: { type: 'boolean', default: false },
    },
  });
  const { quick, before } = values;
  const seconds = parsePositive('--seconds', values.seconds ?? (quick ? '2' : '3'));
  const rounds = parsePositive('--rounds', values.rounds ?? (quick ? '3' : '5'));
  if (!Number.isInteger(rounds)) throw new Error('--rounds: expected a whole number');
  return {
    matrix: quick ? 'quick' : 'standard',
    rounds,
    seconds,
    warmSeconds: Math.min(WARM_SECONDS, 2 * seconds),
    only: values.only === undefined ? undefined : new RegExp(values.only),
    servers: selectAbServers(before, values.with, values.without) ?? parseServers(values.servers),
    sizeBytes: parseLegSize(values.size),
    dir: values.dir,
    json: values.json,
    list: values.list,
    help: values.help,
  };
}

/** Parses a finite number above 0, which may be fractional. `name` is the option, for the error. */
function parsePositive(name: string, text: string): number {
  const value = Number(text);
  if (text.trim() === '' || !Number.isFinite(value) || value <= 0) {
    throw new Error(`${name} ${text}: expected a number above 0`);
  }
  return value;
}

/**
 * Returns the two servers of A/B mode, or null if neither `--before` nor `--with` was given. The
 * first is this build with `options` (`--with`). The second is the baseline: the build in the
 * directory `before`, or else this build, with `baselineOptions` (`--without`).
 */
function selectAbServers(
  before: string | undefined,
  options: string | undefined,
  baselineOptions: string,
): readonly BenchServer[] | null {
  if (before === undefined && options === undefined) return null;
  return [
    dmiodWithOptions(options ?? ''),
    baselineServer(baselineOptions, before === undefined ? before : resolve(before)),
  ];
}

/**
 * Returns the servers in the comma-separated `list` in the order of SERVERS, or all servers if
 * `list` is undefined. Throws if an ID is unknown.
 */
function parseServers(list: string | undefined): readonly BenchServer[] {
  if (list === undefined) return SERVERS;
  const wanted = list.split(',');
  const unknown = wanted.find((id) => !SERVERS.some((server) => server.id === id));
  if (unknown !== undefined) {
    const known = SERVERS.map(({ id }) => id).join(', ');
    throw new Error(`--servers ${unknown}: expected one or more of ${known}`);
  }
  return SERVERS.filter(({ id }) => wanted.includes(id));
}

/** The minimum size of a leg. It exceeds the amount of data that any row keeps in flight. */
const MIN_LEG_BYTES = 16 * 2 ** 20;

/** Parses a size such as 512M into bytes. Throws if it is invalid or below MIN_LEG_BYTES. */
function parseLegSize(text: string): number {
  const bytes = parseSize(text) ?? 0;
  if (bytes < MIN_LEG_BYTES) throw new Error(`--size ${text}: expected 16M or more`);
  return bytes;
}
