/** Tells the operator of a host without devices, such as a reinstalled one, what is on its disks. */
import { shellQuote } from '../../core/control/shell-quote.ts';

interface StoppedMirror {
  readonly name: string;
  readonly legs: readonly string[];
  /** The command that starts the mirror. */
  readonly command: string;
}

/** Returns the mirrors on the disks of this host, and the lines that describe them. */
export async function findStoppedMirrors(): Promise<{
  readonly mirrors: readonly StoppedMirror[];
  readonly lines: readonly string[];
}> {
  const { glanceAtDisks } = await import('../local/tools/scan.ts');
  const { mirrors: found, silent } = await glanceAtDisks();
  const mirrors = found.map(({ name, currentLegs: legs, unsearched }, i) => {
    const isNameTaken = found.slice(0, i).some((other) => other.name === name);
    const args = [...legs, ...unsearched, ...(isNameTaken ? ['--name', `${name}-${i + 1}`] : [])];
    return { name, legs, command: `dmio assemble ${args.map(shellQuote).join(' ')}` };
  });
  const lines = [
    ...mirrors.flatMap(({ name, legs, command }) => [
      '',
      `The mirror ${name} is on ${legs.join(' and ')}, but is not running. To start it, run:`,
      `  ${command}`,
    ]),
    ...silent.map((disk) => `${disk} does not respond, so it was not searched for a mirror.`),
  ];
  return { mirrors, lines };
}
