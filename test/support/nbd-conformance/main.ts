/**
 * This program checks NBD servers against the specification and prints a Markdown
 * table. It exits with 1 if a server violates a MUST rule, and with 2 for a usage error.
 */
import { runChecks, formatResultTable, type CheckResult } from './run.ts';

const USAGE = `usage: node dist/test/support/nbd-conformance/main.js [LABEL=]URI...
Checks NBD servers against proto.md. Each export must be at least 64 MiB, and its data is overwritten.
example: node dist/test/support/nbd-conformance/main.js nbdkit=nbd://localhost:10809/ dmiod="nbd+unix:///data?socket=/run/dmiod/nbd.sock"
`;

const columns = new Map<string, readonly CheckResult[]>();
for (const arg of process.argv.slice(2)) {
  const [, label, uri] = /^(?:([\w.-]+)=)?(nbd.*)$/.exec(arg) ?? [];
  if (uri === undefined) break;
  columns.set(label ?? uri, await runChecks(uri));
}
if (columns.size === 0 || columns.size < process.argv.length - 2) {
  process.stderr.write(USAGE);
  process.exit(2);
}
process.stdout.write(`${formatResultTable(columns)}\n`);
const violatesMust = ({ check, result }: CheckResult): boolean =>
  result === 'no' && check.level === 'MUST';
process.exit([...columns.values()].flat().some(violatesMust) ? 1 : 0);
