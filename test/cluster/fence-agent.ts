// The hosts' fence_ipmilan: `fence-agent.js SOCKET`, with Pacemaker's KEY=VALUE lines on stdin. It names its victim to
// the power switch behind SOCKET (pair.ts), which answers when all processes of that host are gone.
import { readFileSync } from 'node:fs';
import { connect } from 'node:net';
import { hostname } from 'node:os';

const METADATA = `<?xml version="1.0"?>
<resource-agent name="fence_ipmilan" shortdesc="Kills a host of test/cluster">
<parameters><parameter name="plug"><content type="string"/></parameter></parameters>
<actions><action name="reboot"/><action name="off"/><action name="monitor"/><action name="metadata"/></actions>
</resource-agent>`;

const input = readFileSync(0, 'utf8');
const getParameter = (key: string): string =>
  new RegExp(`^${key}=(.*)$`, 'm').exec(input)?.[1] ?? '';
const action = getParameter('action');

if (action === 'metadata') console.log(METADATA);
if (action === 'reboot' || action === 'off') {
  process.exitCode = 1;
  const power = connect(process.argv[2] ?? '');
  power.write(`${hostname()} ${getParameter('plug')}`);
  power.on('data', () => (process.exitCode = 0));
}
