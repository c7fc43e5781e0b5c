/*
 * Tests the control server, which receives the commands of `dmio` as one JSON object per line, on a
 * real Unix socket: framing, limits, backpressure and shutdown.
 */

import { statSync } from 'node:fs';
import { stat } from 'node:fs/promises';
import { connect } from 'node:net';
import { join } from 'node:path';
import { once } from 'node:events';
import { text } from 'node:stream/consumers';

import { call } from '../../../cli/client/connection.ts';
import { SILENT_LOG } from '../../../core/base/ports.ts';
import { ControlError } from '../../../core/control/error.ts';
import { MAX_REQUEST_BYTES } from '../../../core/control/messages.ts';
import { ControlServer } from '../../../daemon/service/control/server.ts';
import type { CommandHandler } from '../../../daemon/service/control/server.ts';
import { createTempDir } from '../../support/util/temp-dir.ts';
import { pollUntil } from '../../support/util/poll.ts';

const dir = createTempDir();
let path = '';
let count = 0;
let server: ControlServer;

/**
 * A fake command handler. `ls` succeeds, `version` returns 1 MB, `resume` fails with a ControlError,
 * `create` waits for `finishCreate`, `wait` blocks until it is aborted, and any other command
 * throws an unexpected error. The handler also updates the three counters below.
 */
const handler: CommandHandler = async ({ command }, signal) => {
  if (command === 'ls') return { devices: [] };
  if (command === 'version') {
    largeReplyCount += 1;
    return 'x'.repeat(1_000_000);
  }
  if (command === 'resume') throw new ControlError('no-device', 'no device x');
  if (command === 'create') {
    await new Promise<void>((resolve) => (finishCreate = resolve));
    return { name: 'x' };
  }
  if (command === 'wait') {
    waiting += 1;
    await new Promise((resolve) => {
      signal.addEventListener('abort', resolve);
    });
    aborted += 1;
    return {};
  }
  if (command === 'attached') return stat('/dev/null/file');
  throw new Error('injected bug');
};
/** The number of `version` commands that were handled. */
let largeReplyCount = 0;
/** The number of `wait` commands that were aborted. */
let aborted = 0;
/** The number of `wait` commands that were started, including those that have ended. */
let waiting = 0;
let finishCreate: (() => void) | null = null;

beforeEach(async () => {
  count += 1;
  path = join(dir, `c${count}`);
  server = await ControlServer.listen(path, SILENT_LOG, handler);
});
afterEach(() => {
  server.close();
  return server.drain();
});

/**
 * Sends `chunks` on a new connection. Once `replyCount` lines have arrived, or the connection has
 * closed or failed, closes the socket and returns the lines received.
 */
function exchange(chunks: readonly string[], replyCount: number): Promise<string[]> {
  return new Promise((resolve) => {
    let text = '';
    const socket = connect(path);
    const done = (): void => {
      socket.destroy();
      resolve(text.split('\n').filter((line) => line !== ''));
    };
    socket.on('data', (data) => {
      text += data.toString();
      if (text.split('\n').length > replyCount) done();
    });
    socket.on('close', done);
    socket.on('error', done);
    for (const chunk of chunks) socket.write(chunk);
  });
}

describe('the control socket', () => {
  it('is accessible only to its owner and group', () => {
    expect(statSync(path).mode & 0o777).toBe(0o660);
  });

  it('answers requests that are split across writes or share one write', async () => {
    const lines = [
      '{"id":1,"comm',
      'and":"ls"}\n\n{"id":2,"command":"resume","args":{"name":"x"}}\n',
    ];
    expect((await exchange(lines, 2)).map((line) => JSON.parse(line) as unknown)).toEqual([
      { id: 1, result: { devices: [] } },
      { id: 2, error: { code: 'no-device', exit: 4, message: 'no device x' } },
    ]);
  });

  it('answers malformed requests with an error and keeps the connection open', async () => {
    const replies = await exchange(
      ['nonsense\n{"id":5,"command":"fly"}\n{"id":6,"command":"ls"}\n'],
      3,
    );
    expect(replies[0]).toContain('"id":null,"error":{"code":"bad-request","exit":1,');
    expect(replies[1]).toContain('"id":5,"error":{"code":"bad-request"');
    expect(replies[2]).toContain('"id":6,"result"');
  });

  it('reports an internal error without the stack trace', async () => {
    const [reply] = await exchange(['{"id":1,"command":"status"}\n'], 1);
    expect(reply).toBe(
      '{"id":1,"error":{"code":"internal","exit":1,"message":"internal error: injected bug; see the daemon\'s log"}}',
    );
  });

  it('reports a failed system call as an I/O error', async () => {
    const [reply] = await exchange(['{"id":1,"command":"attached"}\n'], 1);
    expect(reply).toContain('"code":"io","exit":1,"message":"stat failed: not a directory. Check');
  });

  it('closes the connection if a request line is too long', async () => {
    const [reply] = await exchange(['x'.repeat(MAX_REQUEST_BYTES), 'y'], 100);
    expect(reply).toContain('the request is too long (maximum 524288 bytes)');
  });

  it('accepts 32 concurrent requests per client, and aborts them when the client disconnects', async () => {
    const requests = Array.from(
      { length: 33 },
      (_, id) => `{"id":${id},"command":"wait","args":{"name":"x"}}\n`,
    );
    const [reply] = await exchange(requests, 1);
    expect(reply).toBe(
      '{"id":32,"error":{"code":"busy","exit":5,"message":"too many ' +
        'concurrent requests on this connection (maximum 32)"}}',
    );
    await pollUntil(() => aborted >= 32);
  });

  it('answers a half-closed client, and aborts its requests only when it disconnects', async () => {
    for (const line of ['{"id":1,"command":"status"}\n', '{"id":1,"command":"status"}']) {
      const socket = connect({ path, allowHalfOpen: true });
      socket.end(line);
      expect(await text(socket)).toContain('"code":"internal"');
    }
    const before = { aborted, waiting };
    const waiter = connect({ path, allowHalfOpen: true });
    waiter.end('{"id":1,"command":"wait","args":{"name":"x"}}\n');
    await pollUntil(() => waiting !== before.waiting);
    // The reply on a later connection proves that the server has processed the half-close.
    await exchange(['{"id":1,"command":"ls"}\n'], 1);
    expect(aborted).toBe(before.aborted);
    waiter.destroy();
    await pollUntil(() => aborted !== before.aborted);
  });

  it('serves 2048 clients, and names the limit when it refuses another', async () => {
    const others = Array.from({ length: 2048 }, () => connect(path));
    await Promise.all(others.map((socket) => once(socket, 'connect')));
    const busy = `the daemon is busy: 2048 clients are connected to ${path}. To allow more, raise control-connections in [limits] of dmiod.toml`;
    await expect(call(path, 'ls', {})).rejects.toEqual(new ControlError('busy', busy));
    others[0]?.destroy();
    await pollUntil(async () => (await call(path, 'ls', {}).catch(() => undefined)) !== undefined);
    for (const socket of others) socket.destroy();
  });

  it('stops reading requests from a client that does not read its replies', async () => {
    const socket = connect(path).pause();
    for (let id = 0; id < 20; id += 1) {
      socket.write(`{"id":${id},"command":"version"}\n`);
      await exchange(['{"id":1,"command":"ls"}\n'], 1);
    }
    expect(largeReplyCount).toBeLessThan(5);
    // The client receives all replies once it starts reading.
    socket.end();
    expect((await text(socket)).match(/\n/g)).toHaveLength(20);
    expect(largeReplyCount).toBe(20);
  });

  it('drains by completing modifying commands and aborting waiting ones', async () => {
    const idle = exchange([], 1);
    const before = waiting;
    const waiter = exchange(['{"id":1,"command":"wait","args":{"name":"x"}}\n'], 1);
    const creating = exchange(['{"id":2,"command":"create","args":{"name":"x"}}\n'], 1);
    await pollUntil(() => finishCreate !== null && waiting !== before);
    const closed = server.drain();
    expect(await idle).toEqual([]);
    expect(await waiter).toEqual(['{"id":1,"result":{}}']);
    finishCreate?.();
    await closed;
    expect(await creating).toEqual(['{"id":2,"result":{"name":"x"}}']);
  });
});
