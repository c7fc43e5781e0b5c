// Tests that records with little or no plaintext do not keep a thread from serving its other clients.
// test/unit/net/tls-turns.test.ts counts the turns for each kind of record.
import { writeFileSync } from 'node:fs';

import { call } from '../../../cli/client/connection.ts';
import { COMMAND } from '../../../core/nbd/proto.ts';
import { needs } from '../../support/capabilities.ts';
import { encodeRequest } from '../../support/nbd/messages.ts';
import { RawClient } from '../../support/nbd/raw-client.ts';
import {
  connectForger,
  CONTENT,
  FORGER_KEY,
  FORGER_KEY_FILE,
  listenAsForger,
  repeat,
  TICKET,
  type ForgedConnection,
} from '../../support/nbd/record-forger.ts';
import { startDaemon } from '../../support/process/programs.ts';
import { Sandbox } from '../../support/process/sandbox.ts';

needs('io_uring');

/** Without turns, a flood takes one turn for each read of the socket, which is fewer than ten. */
const MIN_TURNS = 50;
const MAX_ATTEMPTS = 5;
const READ = encodeRequest({ type: COMMAND.READ, offset: 2 ** 19, length: 512 });
const sandbox = new Sandbox();
const cleanups: (() => unknown)[] = [];
afterEach(() => cleanups.splice(0).forEach((cleanup) => cleanup()));

async function start(engine: string) {
  writeFileSync(sandbox.path('psk'), FORGER_KEY_FILE, { mode: 0o600 });
  writeFileSync(sandbox.path('dmiod.toml'), '[tls]\nmode = "selective"\npsk-file = "psk"\n');
  await startDaemon(sandbox.dir, '--config', 'dmiod.toml', '--engine', engine);
  writeFileSync(sandbox.path('far.img'), Buffer.alloc(16 * 2 ** 20));
  const control = sandbox.path('control.sock');
  await call(control, 'create', { name: 'far', linear: sandbox.path('far.img') });
  const address = { kind: 'unix', path: sandbox.path('nbd.sock') } as const;
  const open = async (name: string): Promise<RawClient> => {
    const client = await RawClient.open(address, name);
    cleanups.push(() => client.socket.destroy());
    return client;
  };
  return { control, address, open };
}

async function receiveData(client: RawClient): Promise<void> {
  expect((await client.readReply()).error).toBe(0);
  await client.read(512);
}

/**
 * Expects that `victim` completes many requests before the promise of `flood` resolves. On a busy
 * machine, this process can miss most of a flood, which is then repeated.
 */
async function expectTurns(victim: RawClient, flood: () => Promise<void>): Promise<void> {
  let turns = 0;
  for (let attempt = 0; attempt < MAX_ATTEMPTS && turns < MIN_TURNS; attempt += 1) {
    const state = { isOver: false };
    const flooded = flood().finally(() => (state.isOver = true));
    for (turns = 0; !state.isOver; turns += 1) {
      victim.send(READ);
      await receiveData(victim);
    }
    await flooded;
  }
  expect(turns).toBeGreaterThanOrEqual(MIN_TURNS);
}

describe.each(['uring', 'node'])('the %s engine', (engine) => {
  it('serves other clients between the key updates of a client', async () => {
    const { address, open } = await start(engine);
    const victim = await open('far');
    const attacker = await connectForger(address);
    const { socket, forger, replies } = attacker;
    cleanups.push(() => socket.destroy());
    const flood = (count: number): Buffer =>
      Buffer.concat([repeat(count, () => forger.updateKey(true)), forger.sealData(READ)]);
    // The control thread receives these, and must pass them on with the socket.
    await attacker.open('far', () => flood(100));
    await receiveData(replies);
    await expectTurns(victim, () => {
      socket.write(flood(5000));
      return receiveData(replies);
    });
  });

  it("serves clients between the tickets of a leg's server", async () => {
    const { control, open } = await start(engine);
    const links: ForgedConnection[] = [];
    const path = sandbox.path('forger.sock');
    const server = await listenAsForger(path, sandbox.path('nbd.sock'), 'TLSv1.3', (link) =>
      links.push(link),
    );
    cleanups.push(() => server.close());
    const uri = `nbds+unix://${FORGER_KEY.identity}@/far?socket=${path}&tls-psk-file=${sandbox.path('psk')}&connections=1&timeout=120`;
    const mirror = [sandbox.path('near.img'), uri];
    const options = { readPolicy: 'prefer=0' };
    await call(control, 'create', { name: 'data', mirror, sizeBytes: 2 ** 20, options });
    await call(control, 'wait', { name: 'data' });
    const [victim, writer] = [await open('data'), await open('data')];
    const write = async (): Promise<void> => {
      writer.send(encodeRequest({ type: COMMAND.WRITE, length: 512 }, Buffer.alloc(512)));
      expect((await writer.readReply()).error).toBe(0);
    };
    await write();
    const tickets = repeat(800, () => TICKET);
    const live = links.filter(({ socket }) => !socket.destroyed);
    await expectTurns(victim, () => {
      for (const { socket, forger } of live)
        socket.write(repeat(8, () => forger.seal(CONTENT.HANDSHAKE, tickets)));
      return write();
    });
    expect(live[0]?.socket.destroyed).toBe(false);
  });
});
