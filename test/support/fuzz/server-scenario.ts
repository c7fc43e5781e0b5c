// Fuzzes the NBD server (core/nbd and core/export). One run interleaves up to six fuzzed clients,
// of which some follow the protocol and some do not. An additional, well-behaved client verifies
// that its own data stays intact. At the end, all clients that follow the protocol must have their
// replies, and the server must hold no resources.
import { Prng } from '../util/prng.ts';
import { COMMAND } from '../../../core/nbd/proto.ts';
import { runUntilIdle } from '../fakes/manual-loop.ts';
import { encodeRequest } from '../nbd/messages.ts';
import { SessionClient } from '../nbd/session-client.ts';
import { assertThat, type FuzzStats } from './finding.ts';
import { FuzzClient } from './fuzz-client.ts';
import { ServerFixture } from './server-fixture.ts';

/** Runs one seed, and throws if the server misbehaves. */
export function fuzzServer(seed: number, stats: FuzzStats): void {
  const prng = new Prng(seed);
  const fixture = new ServerFixture(prng);
  const control = new ControlClient(fixture, prng);
  const clients = Array.from(
    { length: prng.between(1, 6) },
    () => new FuzzClient(fixture, prng, stats),
  );
  const shutsDown = prng.ratio(1, 25);
  let activeClients = [...clients];
  while (activeClients.length > 0) {
    const client = prng.pick(activeClients);
    if (!client.step()) activeClients = activeClients.filter((other) => other !== client);
    if (prng.ratio(1, 2)) fixture.loop.run();
    if (prng.ratio(1, 10)) control.sendRequest();
    if (shutsDown && prng.ratio(1, 60)) fixture.shutDown();
  }
  if (prng.ratio(1, 2)) runUntilIdle(fixture.loop);
  // Drop the misbehaving clients, which may be blocking others, as the real server's timeouts
  // would.
  for (const client of clients) if (!client.isConforming) client.disconnect();
  runUntilIdle(fixture.loop);
  control.checkAllServed();
  for (const client of clients) client.checkAllServed();
  for (const client of clients) client.disconnect();
  control.disconnect();
  runUntilIdle(fixture.loop);
  fixture.checkNoLeaks();
}

const BLOCK_BYTES = 512;

/**
 * A well-behaved client with its own export on the same server. It must always read back what it
 * wrote.
 */
class ControlClient {
  private readonly client: SessionClient;
  private readonly prng: Prng;
  /** The byte with which each written block was last filled, by block number. */
  private readonly model = new Map<number, number>();
  /** The byte that each READ must return, by cookie. */
  private readonly expected = new Map<number, number>();
  private cookie = 0;

  constructor({ controlExport: control, arena }: ServerFixture, prng: Prng) {
    this.client = new SessionClient(control, arena);
    this.prng = prng;
  }

  /**
   * Writes a random block or reads one that it wrote earlier. Does nothing while the previous
   * request is unanswered.
   */
  sendRequest(): void {
    if (this.client.replies.length < this.cookie) return;
    const { prng } = this;
    const block = prng.below(60);
    this.cookie += 1;
    const expectedPattern = this.model.get(block);
    const [cookie, offset] = [this.cookie, block * BLOCK_BYTES];
    if (expectedPattern === undefined || prng.ratio(1, 2)) {
      const pattern = prng.between(1, 255);
      this.model.set(block, pattern);
      this.client.send(
        encodeRequest(
          { type: COMMAND.WRITE, cookie, offset },
          new Uint8Array(BLOCK_BYTES).fill(pattern),
        ),
      );
    } else {
      this.expected.set(cookie, expectedPattern);
      this.client.send(encodeRequest({ type: COMMAND.READ, cookie, offset, length: BLOCK_BYTES }));
    }
  }

  /**
   * Checks that the client is still connected, that every request has succeeded, and that each READ
   * returned the data written last.
   */
  checkAllServed(): void {
    const { replies, endReason } = this.client;
    assertThat(endReason === undefined, `the control client was dropped: ${endReason ?? ''}`);
    assertThat(replies.length === this.cookie, 'the control client has an unanswered request');
    for (const { cookie, error, data } of replies) {
      assertThat(error === 0, `the control client got error ${error}`);
      const pattern = this.expected.get(cookie);
      const matches = pattern === undefined || data.every((other) => other === pattern);
      assertThat(matches, 'the control client read other data than it wrote');
    }
  }

  disconnect(): void {
    this.client.session.abandon();
  }
}
