// The part of `dmio verify` that checks a backup image. The report resembles that for a leg.

import { formatBytes } from '../../core/base/units.ts';
import { ControlError } from '../../core/control/error.ts';
import type { ByteRange } from '../../core/control/snapshots.ts';
import type { CommandContext } from '../context.ts';
import { formatProgressBar } from '../format/text.ts';
import { shouldShowProgress } from '../terminal/progress.ts';
import { ProgressLine } from '../terminal/screen.ts';

const MAX_RANGES_SHOWN = 20;

/** An open backup image (daemon/transfer/image.ts). */
interface Image {
  readonly path: string;
  readonly sizeBytes: number;
  verify(onProgress: (doneBytes: number, totalBytes: number) => void): Promise<ByteRange[]>;
  close(): Promise<void>;
}

/**
 * Verifies and closes the image, and prints the result.
 * @throws ControlError with code `bad-image` if any block is corrupt or unreadable
 */
export async function verifyImage(context: CommandContext, image: Image): Promise<void> {
  const { path, sizeBytes } = image;
  const line = shouldShowProgress(context) ? new ProgressLine() : null;
  const onProgress = (done: number, total: number): void =>
    line?.show(
      () => `${formatProgressBar(done / total)}  ${formatBytes(done)} of ${formatBytes(total)}`,
    );
  const ranges = await image.verify(onProgress).finally(() => {
    line?.close();
    return image.close();
  });
  const wrong = ranges.map(({ offsetBytes, lengthBytes }) => ({
    byte: offsetBytes,
    bytes: lengthBytes,
  }));
  const wrongBytes = wrong.reduce((sum, { bytes }) => sum + bytes, 0);
  const result = wrongBytes === 0 ? 'no corruption found' : `${formatBytes(wrongBytes)} corrupt`;
  const rest = wrong.length - MAX_RANGES_SHOWN;
  context.print({ image: path, dataBytes: sizeBytes, checkedBytes: sizeBytes, wrong }, [
    `${path}: ${formatBytes(sizeBytes)} verified, ${result}`,
    ...wrong
      .slice(0, MAX_RANGES_SHOWN)
      .map(({ byte, bytes }) => `  byte ${byte}: ${formatBytes(bytes)}`),
    ...(rest > 0 ? [`  and ${rest} more`] : []),
  ]);
  if (wrong.length === 0) return;
  throw new ControlError(
    'bad-image',
    `backup image ${path} is damaged, and other images in its directory may have the same damage. ` +
      'To make a correct backup, run: dmio backup NAME DIR --compare',
  );
}
