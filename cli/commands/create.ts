import { readFileSync, statfsSync, statSync } from 'node:fs';
import { dirname } from 'node:path';
import type { Command } from 'commander';
import { formatBytes } from '../../core/base/units.ts';
import { ControlError } from '../../core/control/error.ts';
import { legCountError } from '../../core/control/leg-name.ts';
import type { CreateReport } from '../../core/control/status.ts';
import type { OnPeerLoss } from '../../core/control/on-peer-loss.ts';
import {
  absoluteLeg,
  Context,
  CACHE_HELP,
  checksumsOption,
  LEG_TIMEOUT_HELP,
  LOG_HELP,
  METADATA_HELP,
  REGION_SIZE_HELP,
  VERIFY_READS_HELP,
  legsOption,
  sizeOption,
  onPeerLossOption,
  withExample,
  wordsOption,
} from '../context.ts';

interface CreateOptions {
  mirror?: string[];
  table?: string;
  size?: number;
  log?: string;
  metadata?: string;
  regionSize?: number;
  readPolicy?: string;
  cache?: string[];
  legTimeout?: string[];
  slowLeg?: string;
  checksums?: 'on' | 'off';
  verifyReads?: boolean;
  onPeerLoss?: OnPeerLoss;
  writeMostly?: string[];
  assumeClean?: boolean;
  readOnly?: boolean;
  force?: boolean;
}

export function addCreate(program: Command): void {
  const command = program
    .command('create')
    .description('make a device and export it; it comes back at the next start')
    .argument('<NAME>', 'device and export name')
    .option(
      '--mirror <LEG...>',
      'a mirror of 2 to 64 legs; the data of the first stays, and is copied over the others',
      legsOption,
    )
    .option('--table <TABLE>', "table lines, the kernel's, one a target; - reads stdin")
    .option(
      '--size <S>',
      'size; missing leg files are created (default: the smallest leg)',
      sizeOption,
    )
    .option('--log <LOG>', LOG_HELP)
    .option('--metadata <PLACE>', METADATA_HELP)
    .option('--region-size <S>', REGION_SIZE_HELP, sizeOption)
    .option(
      '--read-policy <P>',
      'which leg answers reads: least-pending (default), round-robin, prefer=N',
    )
    .option('--cache <MODE>', CACHE_HELP, wordsOption)
    .option('--leg-timeout <SECONDS>', LEG_TIMEOUT_HELP, wordsOption)
    .option(
      '--slow-leg <RULE>',
      'eject=FACTOR/SECONDS: put out a leg so many times slower than the others for so long; it comes back when it is fast again (default: it stays)',
    )
    .addOption(checksumsOption())
    .option('--verify-reads', VERIFY_READS_HELP)
    .addOption(onPeerLossOption())
    .option('--write-mostly <LEG...>', 'legs that are read only where no other is good', legsOption)
    .option('--assume-clean', 'the legs are equal already: no first resync')
    .option('--read-only', 'refuse writes, and write nothing to the legs')
    .option('--force', 'take legs that carry a file system or other data');
  withExample(
    command,
    'dmio create data --mirror /srv/a.img /srv/b.img --size 1GiB',
    'dmio create fast --mirror /srv/a.img /dev/vdb --cache none',
    "dmio create part --table '0 2048 linear /srv/a.img 0'",
  );
  command.action(async (name: string, options: CreateOptions) => {
    if ((options.mirror === undefined) === (options.table === undefined)) {
      command.error('error: say what to make: either --mirror LEG LEG... or --table TABLE');
    }
    const context = new Context(command);
    const { size, regionSize, table, mirror: given, writeMostly, ...rest } = options;
    // A single leg is none: `a.img,b.img` are two.
    const mirror = given?.length === 1 ? given[0]?.split(',') : given;
    // Known without a daemon, and wrong with any.
    const miscount = mirror === undefined ? undefined : legCountError(mirror.length);
    if (miscount !== undefined) throw new ControlError('bad-argument', miscount);
    const report = await context.call('create', {
      name,
      ...rest,
      mirror: mirror?.map(absoluteLeg),
      writeMostly: writeMostly?.map(absoluteLeg),
      table: table === '-' ? readFileSync(0, 'utf8') : table,
      cwd: process.cwd(),
      sizeBytes: size,
      regionSizeBytes: regionSize,
    });
    const made = report.createdLegs.map((leg) => `created ${leg}`);
    const facts = `${report.name}  ${formatBytes(report.sizeBytes)}  ${report.uri ?? 'no URI'}`;
    context.print(report, [...made, facts, ...roomLines(report)]);
  });
}

/** New files take no room before they are written: who has made larger ones than the disk is told now. */
function roomLines({ createdLegs, sizeBytes }: CreateReport): string[] {
  const disks = new Map<number, { readonly roomBytes: number; readonly legs: string[] }>();
  for (const leg of createdLegs) {
    try {
      const { dev } = statSync(dirname(leg));
      const { bavail, bsize } = statfsSync(dirname(leg));
      const disk = disks.get(dev) ?? { roomBytes: bavail * bsize, legs: [] };
      disks.set(dev, { ...disk, legs: [...disk.legs, leg] });
    } catch {
      // Who may speak with the daemon may not always look there.
    }
  }
  return [...disks.values()].flatMap(({ roomBytes, legs }) => {
    const takesBytes = legs.length * sizeBytes;
    if (takesBytes <= roomBytes) return [];
    const takes = `${legs.join(' and ')} may take ${formatBytes(takesBytes)}`;
    return [`there is room for ${formatBytes(roomBytes)} only, and ${takes}`];
  });
}
