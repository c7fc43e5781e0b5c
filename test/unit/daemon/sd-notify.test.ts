// Tests the messages that the daemon sends to systemd (sd_notify) and to the journal. The receiver
// is a Python program, because Node.js has no Unix datagram sockets.
import { spawn } from 'node:child_process';
import { existsSync } from 'node:fs';
import { join } from 'node:path';

import { formatJournalEntry, toJournalLine } from '../../../daemon/host/log/journal.ts';
import { EVENT_TYPES } from '../../../core/control/events.ts';
import { openNotifier } from '../../../daemon/host/os/sd-notify.ts';
import { CHILD_ENV } from '../../support/process/run.ts';
import { createTempDir } from '../../support/util/temp-dir.ts';
import { pollUntil } from '../../support/util/poll.ts';

const dir = createTempDir();

const LISTENER = `
import socket, sys
s = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
s.bind(sys.argv[1])
for i in range(int(sys.argv[2])):
    print(repr(s.recv(4096).decode()), flush=True)
`;

/**
 * Calls `send` with the path of a datagram socket, waits for `count` datagrams, and returns the
 * Python repr of each.
 */
async function captureDatagrams(count: number, send: (path: string) => void): Promise<string[]> {
  const path = join(dir, 'notify');
  const child = spawn('python3', ['-c', LISTENER, path, String(count)], {
    env: CHILD_ENV,
    stdio: ['ignore', 'pipe', 'inherit'],
  });
  let text = '';
  child.stdout.on('data', (data: Buffer) => (text += data.toString()));
  const exited = new Promise((resolve) => child.on('close', resolve));
  await pollUntil(() => existsSync(path), { intervalMs: 20 });
  send(path);
  await exited;
  return text.trim().split('\n');
}

it('notifies systemd of ready, reloading and stopping, and pings the watchdog', async () => {
  const lines = await captureDatagrams(4, (path) => {
    const environment: NodeJS.ProcessEnv = { NOTIFY_SOCKET: path, WATCHDOG_USEC: '200000' };
    const notifier = openNotifier(environment, 7, () => Promise.resolve());
    expect(environment).toEqual({});
    notifier.ready();
    notifier.reloading();
    notifier.stopping();
  });
  expect(lines[0]).toBe("'READY=1'");
  expect(lines[1]).toMatch(/^'RELOADING=1\\nMONOTONIC_USEC=\d+'$/);
  expect(lines[2]).toMatch(/^'STOPPING=1\\n/);
  expect(lines[3]).toBe("'WATCHDOG=1'");
});

it('does nothing without NOTIFY_SOCKET, and ignores a watchdog for another process', () => {
  const environment: NodeJS.ProcessEnv = { WATCHDOG_USEC: '1000', WATCHDOG_PID: '8' };
  openNotifier(environment, 7, () => Promise.resolve()).ready();
  expect(environment).toEqual({});
});

it('turns a JSON log line into one readable line with its priority', () => {
  /**
   * Returns the journal line for a JSON log line with `fields`. The levels 30, 40 and 50 mean info,
   * warning and error.
   */
  const line = (fields: object): string =>
    toJournalLine(JSON.stringify({ time: 1, pid: 2, hostname: 'h', ...fields }));
  expect(line({ level: 30, msg: 'stopped' })).toBe('<6>stopped\n');
  expect(
    line({ level: 50, device: 'data', leg: '/a\n<2>b', tries: 2, msg: 'cannot re-add the leg' }),
  ).toBe('<3>data: cannot re-add the leg (leg: /a\\u000a<2>b, tries: 2)\n');
});

it('shows the contents of an object field in a journal line', () => {
  const line = JSON.stringify({ level: 40, subject: { CN: ['eve'] }, msg: 'client refused' });
  expect(toJournalLine(line)).toBe('<4>client refused (subject: {"CN":["eve"]})\n');
});

it('creates journal entries only for events, and keeps a leg name from injecting fields', () => {
  const fields = { event: 'leg-failed', device: 'data', eventNr: 3, leg: '/a\nMESSAGE=forged' };
  expect(formatJournalEntry(4, fields, 'leg failed')).toBe(
    `MESSAGE=data: leg failed\nMESSAGE_ID=6f2f8f2d4b5d4a0d9c5d3f0c8f6b1a01\nPRIORITY=4\nSYSLOG_IDENTIFIER=dmiod\n` +
      'DMIOD_EVENT=leg-failed\nDMIOD_DEVICE=data\nDMIOD_EVENT_NR=3\nDMIOD_LEG=/a MESSAGE=forged\n',
  );
  expect(formatJournalEntry(4, { device: 'data' }, 'x')).toBeUndefined();
  const ids = Object.values(EVENT_TYPES).map(({ messageId }) => messageId);
  expect(ids).toEqual([...new Set(ids)]);
});
