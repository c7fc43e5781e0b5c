// A writer for the power-cut tests. It runs in the guest and reports each fsynced record on the
// console, so the host knows which records must survive when the guest is killed.

/**
 * A Perl program that verifies the numbered 512-byte records in /srv/records, truncates an
 * incomplete last record, and prints `FOUND n`, the number of complete records. It then appends
 * records forever, and prints `ACK n` after each fsync. It dies if a record is wrong.
 */
const WRITER = `
use strict; use IO::Handle;
open(my $f, '+>>', '/srv/records') or die; open(my $c, '>', '/dev/console') or die; $c->autoflush(1);
my $n = (-s '/srv/records') / 512;
$n = int($n);
seek($f, 0, 0);
for my $i (1 .. $n) { read($f, my $r, 512) == 512 or die "record $i"; $r eq sprintf("%-511d\\n", $i) or die "record $i is wrong"; }
truncate($f, $n * 512);
print $c "FOUND $n\\n";
exit if @ARGV;
while (1) { $n++; syswrite($f, sprintf("%-511d\\n", $n)) == 512 or die; $f->sync or die; print $c "ACK $n\\n"; }
`;

/**
 * Shell code that installs the writer as /root/writer.pl. With any argument, the writer exits after
 * printing `FOUND n`.
 */
export const INSTALL_WRITER = `cat > /root/writer.pl <<'W'
${WRITER}
W`;

/** Returns the number of the last record whose fsync completed, or 0 if there is none. */
export function parseLastAcked(console: string): number {
  const acked = [...console.matchAll(/^ACK (\d+)\r?$/gm)].map((match) => Number(match[1]));
  return Math.max(0, ...acked);
}

/**
 * Returns the number of complete records that the writer found at startup, or NaN if it printed
 * none.
 */
export function parseFoundCount(console: string): number {
  return Number(/FOUND (\d+)/.exec(console)?.[1]);
}
