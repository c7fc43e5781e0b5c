// Explains how to mount a device on a kernel without the nbd driver.
import { shellQuote } from '../../../core/control/shell-quote.ts';

/**
 * Returns the error message of `dmio attach` for a missing driver. The message ends with a command
 * that presents the export as a file through nbdfuse.
 * @param uri the URI of the export, or null if the daemon has no listener for clients
 */
export function describeMissingDriver(name: string, uri: string | null, readOnly: boolean): string {
  const problem = 'the nbd kernel module is not loaded. If this kernel provides it, run';
  if (uri === null) return `${problem}: modprobe nbd`;
  const file = shellQuote(`/run/dmiod-${name}`);
  // nbdfuse stays in the foreground, and a closed terminal would end it. The file is empty until the mount.
  const steps = [
    `touch ${file}`,
    `setsid -f nbdfuse ${readOnly ? '--readonly ' : ''}${file} ${shellQuote(uri)}`,
    `timeout 10 sh -c ${shellQuote(`until test -s ${file}; do sleep 0.1; done`)}`,
  ];
  return (
    `${problem} "modprobe nbd". Otherwise, nbdfuse (package libnbd-bin) can present ${name} as the file ${file}, ` +
    'for mkfs and "mount -o loop". Unmount the filesystem and then that file before the daemon stops or restarts. ' +
    `To create the file, run: ${steps.join(' && ')}`
  );
}
