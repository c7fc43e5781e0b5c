// Tests what a machine on the network path can do to a leg without having the key, with real daemons.
import { writeFileSync } from 'node:fs';
import { join } from 'node:path';

import { Relay } from '../support/nbd/relay.ts';
import { HOST_OPTIONS } from '../support/process/move-fixture.ts';
import { type MoveHost, waitForProgress } from '../support/process/move-hosts.ts';
import { getPeerAddress } from '../support/process/peers.ts';
import { runAsync } from '../support/process/run.ts';
import { readLegData } from '../support/process/sandbox.ts';
import { SharedHosts } from '../support/process/shared-hosts.ts';
import { pollUntil } from '../support/util/poll.ts';
import { createTempDir } from '../support/util/temp-dir.ts';

const PEER_PORT = 10810;
const CLIENT_PORT = 10809;
const OFFSET = 8 * 2 ** 20;
const BLOCK_BYTES = 4096;
const keys = join(createTempDir(), 'keys');
writeFileSync(keys, `pair:${'17'.repeat(32)}\n`, { mode: 0o600 });

/**
 * Returns a function that gives a test of the current block two hosts, which both export "disk". The connections
 * from "a" to the second leg pass the relay.
 */
function useHosts(kind: 'peers' | 'a shared key') {
  const port = kind === 'peers' ? PEER_PORT : CLIENT_PORT;
  const relay = new Relay({ host: getPeerAddress('b'), port });
  const reflect = () => (relay.target = { host: getPeerAddress('a'), port });
  const restore = () => (relay.target = { host: getPeerAddress('b'), port });
  let address = '';
  beforeAll(async () => {
    address = await relay.listen();
  });
  afterEach(() => {
    restore();
    relay.cut();
  });
  afterAll(() => relay.close());
  const hosts = new SharedHosts({ ...HOST_OPTIONS, clientPort: CLIENT_PORT }, (config, name) => {
    const text = `${config}[tls]\nmode = "selective"\npsk-file = "${keys}"\n`;
    const isRelayed = name === 'a' && kind === 'peers';
    return isRelayed ? text.replace(`"${getPeerAddress('b')}"`, `"${address}"`) : text;
  });
  return async () => {
    const [a, b] = await hosts.start();
    const toUri = (server: string): string => `nbds://pair@${server}/disk?tls-psk-file=${keys}`;
    const legs = kind === 'peers' ? [a.leg, b.leg] : [getPeerAddress('a'), address].map(toUri);
    const create = `create data --mirror ${legs.join(' ')} --assume-clean --size 64M`;
    return { a, b, relay, create, reflect, restore };
  };
}

/** Writes a block of `byte` with FUA to the mirror. */
async function write({ dir, socket }: MoveHost, byte: number, offset = OFFSET): Promise<void> {
  const command = `write -f -P ${byte} ${offset} ${BLOCK_BYTES}`;
  const uri = `nbd+unix:///data?socket=${socket}`;
  expect(await runAsync(dir, 'qemu-io', '-f', 'raw', '-c', command, uri)).toMatchObject({
    code: 0,
  });
}

function readLeg({ dir }: MoveHost): number | undefined {
  return readLegData(join(dir, 'disk.img'), OFFSET + 1)[OFFSET];
}

function waitForInSync(host: MoveHost): Promise<unknown> {
  return host.waitForStatus(({ state }) => state === 'in-sync');
}

describe('between peers', () => {
  const startHosts = useHosts('peers');

  it('replaces the connection of a forwarder if only that connection has gone silent', async () => {
    const { a, b, relay } = await startHosts();
    await b.ok(`create data --mirror ${b.leg} --assume-clean --size 64M`);
    await a.ok('create data --forward b');
    const writer = await a.startLightWriter();
    relay.hold();
    await pollUntil(() => a.daemon?.stderr.includes('the serving host sends no replies') === true);
    await waitForProgress(writer);
    await writer.stop();
    expect(writer.errors).toEqual(new Map());
  });

  it('says in the status why a leg whose server answers cannot be re-added', async () => {
    const { a, b, relay, create, reflect } = await startHosts();
    await a.ok(create);
    await a.ok(`set data --leg-timeout ${b.leg}=3`);
    reflect();
    relay.cut();
    await write(a, 1);
    const readAdvice = async (): Promise<string> => (await a.status()).conditions[0]?.message ?? '';
    await pollUntil(async () => (await readAdvice()).includes('The last attempt'), {
      intervalMs: 100,
    });
    expect(await readAdvice()).toContain(`the host that answered is not ${b.name}`);
  });
});

describe.each(['peers', 'a shared key'] as const)('with %s', (kind) => {
  const startHosts = useHosts(kind);

  it('refuses to create a mirror whose second leg is redirected to the first', async () => {
    const { a, create, reflect } = await startHosts();
    reflect();
    const { code, stderr } = await a.dmio(create);
    expect(stderr).toContain(kind === 'peers' ? 'is not b' : 'already in use by this daemon as');
    expect(code).not.toBe(0);
  });

  it('does not take its own host for the other one, and continues when the relay stops', async () => {
    const { a, b, relay, create, reflect, restore } = await startHosts();
    await a.ok(create);
    await write(a, 1);
    reflect();
    relay.cut();
    const reason = kind === 'peers' ? 'the host that answered is not b' : 'another server answers';
    await pollUntil(() => a.daemon?.stderr.includes(reason) === true);
    restore();
    await write(a, 2);
    await waitForInSync(a);
    expect([readLeg(a), readLeg(b)]).toEqual([2, 2]);
  });

  it('discards a write that a relay delivers after a forged close and a newer write', async () => {
    const { a, b, relay, create } = await startHosts();
    await a.ok(create);
    // The region is then dirty, so that the held request is the data, and not an update of the bitmap.
    await write(a, 1);
    relay.hold();
    const older = write(a, 2);
    await pollUntil(() => relay.heldBytes > BLOCK_BYTES);
    relay.forgeClose();
    await older;
    await write(a, 3);
    await waitForInSync(a);
    await relay.release();
    // A clean stop waits for any request that the old connections have started.
    await a.kill();
    await b.kill('SIGTERM');
    expect([readLeg(a), readLeg(b)]).toEqual([3, 3]);
  });
});
