/**
 * Generates the dmio(1) manual page in roff format. The sections on commands and options are built
 * from the same commander definitions as `--help`, so that the two cannot disagree. The other
 * sections are the constants below.
 */
import type { Command } from 'commander';
import { VERSION } from '../../core/control/version.ts';
import { reflow } from '../../core/control/reflow.ts';

const DESCRIPTION = reflow(`
  dmio controls dmiod(8), a daemon that provides software RAID 1 in user space and serves it over NBD. A
  mirror keeps the same data on 1 to 64 legs, which are files, block devices or exports of other NBD
  servers. Clients use the mirror as one block device, either directly over NBD or through /dev/nbdN.

  If a leg fails, I/O continues on the remaining legs, and "dmio status" shows the failed leg and the
  command to run next. When the leg returns, a bitmap resync copies only the regions that were written
  in the meantime.

  The output of --json and the exit statuses are the stable interface for scripts. The text output and
  the wording of messages can change in any version.
`);

const EXAMPLES = [
  ['Create a mirror of two files:', 'dmio create data --mirror /srv/a.img /srv/b.img --size 1G'],
  [
    'Create a filesystem on the mirror and mount it:',
    'dmio attach data && mkfs.ext4 /dev/dmiod/data && mount /dev/dmiod/data /mnt',
  ],
  ['Check the health of all mirrors:', 'dmio status'],
  ['Replace a failed disk:', 'dmio leg replace data /dev/sdb /dev/sdc'],
  ['Send alerts by email:', 'dmio monitor --mail root'],
] as const;

const EXIT_STATUSES = [
  ['0', 'Success.'],
  ['1', 'The operation failed. The reason is printed to standard error.'],
  ['2', 'Invalid usage.'],
  ['3', 'The daemon is unreachable.'],
  ['4', 'The device or leg does not exist.'],
  ['5', 'The operation was refused because the device is busy or data would be lost.'],
  [
    '10, 11, 12',
    'From status --check: a device is degraded or suspended (10), resyncing (11) or failed (12).',
  ],
  [
    '13',
    'From scrub, verify and status --check: corruption or mismatches were found and not repaired.',
  ],
  ['14', 'From verify: no mismatch was found, but some written data has no checksum.'],
  ['15', 'From status --check: a device needs attention for another reason.'],
] as const;

const ENVIRONMENT = [
  ['DMIO_CONTROL', 'Path of the control socket, unless --control is given.'],
  ['NO_COLOR', 'If set, disables colored output.'],
] as const;

const FILES = [
  [
    '/run/dmiod/control.sock',
    "Control socket of the daemon, accessible to root and the socket's group.",
  ],
  [
    '/etc/dmiod/dmiod.toml',
    'Optional configuration file of the daemon and the monitor; see dmiod.toml(5).',
  ],
  ['/etc/dmiod/webhook', 'Webhook URLs for dmiod-monitor.service, one per line. Use mode 0600.'],
  ['/usr/share/doc/dmiod', 'Tutorial, how-to guides and troubleshooting.'],
  ['/var/lib/dmiod', 'State directory, which contains the device records and the event log.'],
] as const;

/** Returns the complete manual page for the root command `program`. */
export function renderManPage(program: Command): string {
  const lines = [
    `.TH DMIO 1 "" "dmiod ${VERSION}" "User Commands"`,
    '.SH NAME',
    `dmio \\- ${escapeRoff(program.summary())}`,
    '.SH SYNOPSIS',
    '.B dmio',
    '[\\fIOPTIONS\\fR] \\fICOMMAND\\fR ...',
    '.SH DESCRIPTION',
    paragraphs(DESCRIPTION),
    '.SH EXAMPLES',
    ...EXAMPLES.flatMap(([description, line]) => [
      '.TP',
      escapeRoff(description),
      `.B ${escapeRoff(line)}`,
    ]),
    '.SH OPTIONS',
    ...renderOptions(program),
    '.SH COMMANDS',
    ...renderCommands(program, 'dmio'),
    '.SH EXIT STATUS',
    ...EXIT_STATUSES.flatMap(([status, meaning]) => entry(status, meaning)),
    '.SH ENVIRONMENT',
    ...ENVIRONMENT.flatMap(([name, description]) => entry(name, description)),
    '.SH FILES',
    ...FILES.flatMap(([path, description]) => ['.TP', `.I ${path}`, escapeRoff(description)]),
    '.SH SEE ALSO',
    'dmiod(8), dmiod.toml(5), nbd\\-client(8)',
  ];
  return `${lines.join('\n')}\n`;
}

function renderCommands(command: Command, path: string): readonly string[] {
  const help = command.createHelp();
  return help
    .visibleCommands(command)
    .filter((subcommand) => subcommand.name() !== 'help')
    .flatMap((subcommand) => {
      const name = `${path} ${subcommand.name()}`;
      if (subcommand.commands.length > 0) return renderCommands(subcommand, name);
      const usage = subcommand.usage().replace(/^\[options\] ?/, '');
      return [
        `.SS "${escapeRoff(`${name} ${usage}`.trim())}"`,
        paragraphs(subcommand.description()),
        ...subcommand.registeredArguments.flatMap((argument) =>
          entry(argument.name(), help.argumentDescription(argument)),
        ),
        ...renderOptions(subcommand),
      ];
    });
}

function renderOptions(command: Command): readonly string[] {
  const help = command.createHelp();
  return help
    .visibleOptions(command)
    .filter(({ long }) => long !== '--help')
    .flatMap((option) => entry(option.flags, help.optionDescription(option)));
}

function entry(term: string, text: string): readonly string[] {
  return ['.TP', `.B ${escapeRoff(term)}`, escapeRoff(text)];
}

function paragraphs(text: string): string {
  return text.split('\n\n').map(escapeRoff).join('\n.PP\n');
}

/**
 * Escapes backslashes, hyphens and double quotes for roff, and prevents a leading `.` or `'` from
 * being read as a roff request.
 */
function escapeRoff(text: string): string {
  return text
    .replace(/\\/g, '\\e')
    .replace(/-/g, '\\-')
    .replace(/^(?=[.'])/gm, '\\&')
    .replace(/"/g, '\\(dq');
}
