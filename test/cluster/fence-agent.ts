// The fence agent that the simulated hosts have in place of fence_ipmilan. Usage: `fence-agent.js
// SOCKET`, with Pacemaker's KEY=VALUE lines on stdin.
//
// To fence a host, the agent sends its own hostname and that of the target to the test's power
// switch, which listens on SOCKET (pair.ts). The switch replies once the target is off, and only
// then does the agent exit with 0.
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
