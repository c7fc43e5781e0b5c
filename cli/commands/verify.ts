/*
 * `dmio verify` checks the data on one leg against the checksums stored on that leg. The `dmio`
 * process reads the leg itself, so the command works without the daemon.
 */

import { stat } from 'node:fs/promises';
import type { Command } from 'commander';
import { fallBackOn, isSystemError } from '../../core/base/expected-errors.ts';
import { ControlError } from '../../core/control/error.ts';
import { formatBytes } from '../../core/base/units.ts';
import type { VerifyReport } from '../../core/control/verify.ts';
import { reflow } from '../../core/control/reflow.ts';
import { resolveLegPath, CommandContext, withExample } from '../client/context.ts';
import { shouldShowProgress } from '../terminal/progress.ts';
import { ProgressLine } from '../terminal/screen.ts';
import { formatProgressBar } from '../format/text.ts';
import { reportNewestBackup, reportNewestBeside } from './newest-backup.ts';
import { verifyDirectory, verifyImage } from './verify-image.ts';

/** Maximum number of corrupt ranges to list in the human-readable output. */
const MAX_RANGES_SHOWN = 20;
const CHECKSUM_BLOCK_BYTES = 4096;

/**
 * Registers `dmio verify`. The command shows a progress bar on a terminal, and prints how much of
 * the leg's data is covered by checksums. If the leg is corrupt, the command also prints the
 * corrupt ranges and then fails with exit code 13 (error code `legs-differ`).
 *
 * If there is no mismatch but written data lacks checksums, the command fails with exit code 14
 * (error code `unverified`).
 */
export function addVerify(program: Command): void {
  const command = program
    .command('verify')
    .summary('verify backup images or a single leg against their checksums')
    .description(
      reflow(`
        Read an image that "dmio backup" has written, all images in a backup directory, or a leg that is
        not part of a running mirror, and verify the data against its checksums. For a running mirror,
        use "dmio scrub". Only a scrub finds a write that a leg has lost together with its checksum.

        This command modifies neither a leg nor an image, and works without the daemon. It marks an image
        that fails as damaged, until it passes again. No backup is based on such an image, and the status
        does not count it.

        Exit status: 0 if all written data matches its checksums, 13 if any block does not, 14 if no
        mismatch was found but some written data has no valid checksum.
      `),
    )
    .argument('<LEG|IMAGE|DIR>', 'a file, a directory, a block device or an NBD URI');
  withExample(
    command,
    'dmio verify /srv/a.img',
    'dmio verify /backup/data/data-2026-03-01T020000.000Z.img',
    'dmio verify /backup/data',
    'dmio --json verify /dev/sdb1',
  );
  command.action(async (legArg: string) => {
    const context = new CommandContext(command);
    const leg = resolveLegPath(legArg);
    if ((await stat(leg).catch(fallBackOn(isSystemError, null)))?.isDirectory() === true)
      return verifyDirectory(context, leg).finally(() => reportNewestBackup(context, leg));
    const images = await import('../local/transfer/image.ts');
    if (images.isBackupImage(images.resolveImage(leg)))
      return verifyImage(context, leg).finally(() => reportNewestBeside(context, leg));
    const { verifyLeg } = await import('../local/tools/verify.ts');
    const line = shouldShowProgress(context) ? new ProgressLine() : null;
    const report = await verifyLeg(leg, (done, total) => {
      line?.show(
        () => `${formatProgressBar(done / total)}  ${formatBytes(done)} of ${formatBytes(total)}`,
      );
    }).finally(() => line?.close());
    context.print(report, formatReport(report));
    if (report.wrong.length === 0) {
      if (report.uncheckedBytes === 0) return;
      throw new ControlError('unverified', describeUnchecked(report));
    }
    const remedy = 'To repair a leg of a running mirror, run: dmio scrub NAME';
    throw new ControlError(
      'legs-differ',
      `${leg} contains data that does not match its checksums. ${remedy}`,
    );
  });
}

function formatReport(report: VerifyReport): readonly string[] {
  const { leg, dataBytes, checkedBytes, wrong, suspect } = report;
  const formatRanges = (ranges: VerifyReport['wrong'], note: string): string[] => {
    const lines = ranges.slice(0, MAX_RANGES_SHOWN).map(({ byte, bytes }) => {
      const where = byte >= (report.snapshotStoreByte ?? Infinity) ? ' in the snapshot store' : '';
      return `  byte ${byte}: ${formatBytes(bytes)}${where}${note}`;
    });
    const rest = ranges.length - lines.length;
    return rest > 0 ? [...lines, `  and ${rest} more`] : lines;
  };
  const formatTotal = (ranges: VerifyReport['wrong']): string =>
    formatBytes(ranges.reduce((sum, { bytes }) => sum + bytes, 0));
  let result = checkedBytes === 0 ? 'so nothing was verified' : 'no corruption found';
  if (wrong.length > 0) result = `${formatTotal(wrong)} corrupt`;
  else if (suspect.length > 0) result = `${formatTotal(suspect)} possibly corrupt`;
  return [
    `${leg}: ${formatBytes(checkedBytes)} of ${formatBytes(dataBytes)} covered by checksums, ${result}`,
    ...formatRanges(wrong, ''),
    ...formatRanges(suspect, ', either corrupt or recently written (dirty region)'),
  ];
}

function describeUnchecked({ leg, uncheckedBytes }: VerifyReport): string {
  const reason =
    uncheckedBytes < CHECKSUM_BLOCK_BYTES
      ? 'the size of the device is not a multiple of 4 KiB, and the partial block at the end has no checksum'
      : 'that data has no valid checksum. This is normal for recent writes and after a crash';
  return `${formatBytes(uncheckedBytes)} of the data on ${leg} could not be verified, because ${reason}. To check a running mirror, run: dmio scrub NAME`;
}
