// The part of `dmio verify` that checks backup images. The report resembles that for a leg.

import { formatBytes, pluralize } from '../../core/base/units.ts';
import { ControlError } from '../../core/control/error.ts';
import { shellQuote } from '../../core/control/shell-quote.ts';
import { formatRanges } from '../../core/control/snapshots.ts';
import type { CommandContext } from '../client/context.ts';
import { formatProgressBar } from '../format/text.ts';
import { shouldShowProgress } from '../terminal/progress.ts';
import { ProgressLine } from '../terminal/screen.ts';

const MAX_RANGES_SHOWN = 20;
const REMEDY = 'To make a correct backup, run: dmio backup create NAME DIR --compare';

/**
 * Verifies one image, and prints the result.
 * @throws ControlError with code `bad-image` if the image is damaged or incomplete
 */
export async function verifyImage(context: CommandContext, path: string): Promise<void> {
  const { report, lines } = await checkImage(context, path);
  context.print(report, lines);
  if (report.wrong.length === 0) {
    if (report.missing.length === 0) return;
    const remedy = 'Repair or overwrite those ranges on the device, and make another backup';
    throw new ControlError('bad-image', `backup image ${report.image} is incomplete. ${remedy}`);
  }
  throw new ControlError(
    'bad-image',
    `backup image ${report.image} is damaged, and other images in its directory may have the same damage. ${REMEDY}`,
  );
}

/**
 * Verifies every image in a directory, and prints the results.
 * @throws ControlError with code `bad-image` if any image is damaged or cannot be verified, or
 *   `no-snapshot` if there is none
 */
export async function verifyDirectory(context: CommandContext, directory: string): Promise<void> {
  const { listImagePaths } = await import('../local/transfer/catalog.ts');
  const results = [];
  for (const image of await listImagePaths(directory)) {
    try {
      const { report, lines } = await checkImage(context, image);
      results.push({ report: { ...report, error: null }, lines });
    } catch (error) {
      if (!(error instanceof ControlError) || error.code === 'unsupported') throw error;
      // A backup that is running may have removed the image.
      if (!(await listImagePaths(directory)).includes(image)) continue;
      results.push({
        report: { image, wrong: [], missing: [], error: error.message },
        lines: [error.message],
      });
    }
  }
  if (results.length === 0) {
    const remedy = `To make one, run: dmio backup create NAME ${shellQuote(directory)}`;
    throw new ControlError('no-snapshot', `${directory} contains no backups. ${remedy}`);
  }
  const images = results.map(({ report }) => report);
  const text = results.flatMap(({ lines }) => lines);
  context.print({ directory, images }, text);
  const bad = images.filter(
    ({ wrong, missing, error }) => wrong.length + missing.length > 0 || error !== null,
  ).length;
  if (bad === 0) return;
  const count = `${bad} of ${pluralize(images.length, 'backup')}`;
  throw new ControlError('bad-image', `${count} in ${directory} failed verification. ${REMEDY}`);
}

async function checkImage(context: CommandContext, pathOrLink: string) {
  const { withImage } = await import('../local/transfer/catalog.ts');
  const line = shouldShowProgress(context) ? new ProgressLine() : null;
  const onProgress = (done: number, total: number): void =>
    line?.show(
      () => `${formatProgressBar(done / total)}  ${formatBytes(done)} of ${formatBytes(total)}`,
    );
  const onWarning = (warning: string): void => context.printWarnings([warning]);
  const { image, ranges } = await withImage(pathOrLink, { onWarning }, async (opened) => ({
    image: opened,
    ranges: await opened.verify(onProgress).finally(() => line?.close()),
  }));
  const { path, sizeBytes, missing } = image;
  const wrong = ranges.map(({ offsetBytes, lengthBytes }) => ({
    byte: offsetBytes,
    bytes: lengthBytes,
  }));
  const wrongBytes = wrong.reduce((sum, { bytes }) => sum + bytes, 0);
  const result = wrongBytes === 0 ? 'no corruption found' : `${formatBytes(wrongBytes)} corrupt`;
  const totalBytes = missing.reduce((sum, { lengthBytes }) => sum + lengthBytes, 0);
  const skipped = { ranges: missing, totalBytes };
  const rest = wrong.length - MAX_RANGES_SHOWN;
  const lines = [
    `${path}: ${formatBytes(sizeBytes)} verified, ${result}`,
    ...wrong
      .slice(0, MAX_RANGES_SHOWN)
      .map(({ byte, bytes }) => `  byte ${byte}: ${formatBytes(bytes)}`),
    ...(rest > 0 ? [`  and ${rest} more`] : []),
    ...(missing.length > 0
      ? [`  INCOMPLETE: the backup could not read ${formatRanges(skipped, MAX_RANGES_SHOWN)}`]
      : []),
  ];
  return {
    report: { image: path, dataBytes: sizeBytes, checkedBytes: sizeBytes, wrong, missing },
    lines,
  };
}
