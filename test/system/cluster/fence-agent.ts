// The fence agent that the simulated hosts of the cluster test have in place of fence_ipmilan.
// Usage: `fence-agent.js SOCKET`, with Pacemaker's KEY=VALUE lines on stdin.
//
// For the actions `off` and `reboot`, the agent sends its own hostname and that of the target (the
// parameter `plug`) to the test's power switch, which listens on SOCKET (pair.ts). The switch
// replies once the target is off, and only then does the agent exit with 0. Even `reboot` leaves
// the target off. The action `metadata` prints the agent's description, and all other actions
// succeed without doing anything.
import { readFileSync } from 'node:fs';
import { connect } from 'node:net';
import { hostname } from 'node:os';

const METADATA = `<?xml version="1.0"?>
<resource-agent name="fence_ipmilan" shortdesc="Kills a host of test/system/cluster">
<parameters><parameter name="plug"><content type="string"/></parameter></parameters>
<actions><action name="reboot"/><action name="off"/><action name="monitor"/><action name="metadata"/></actions>
</resource-agent>`;

const input = readFileSync(0, 'utf8');
/** Returns the value of `key` on stdin, or '' if the key is absent. */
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
