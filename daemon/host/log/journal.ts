/**
 * Logging to the systemd journal.
 *
 * Messages about events, such as the failure of a mirror's leg, are sent with systemd's Native
 * Journal Protocol. They carry a message ID and structured fields, so that `journalctl
 * MESSAGE_ID=...` or `journalctl DMIOD_DEVICE=data` finds them. All other messages go to stderr as
 * text lines with a priority prefix, which systemd forwards to the journal.
 */
import { fstatSync } from 'node:fs';
import { isSystemError } from '../../../core/base/expected-errors.ts';
import type { LogFields } from '../../../core/base/ports.ts';
import { findEventType } from '../../../core/control/events.ts';
import { AF, SOCK, systemCalls, encodeSockaddrUn } from '../os/syscalls.ts';
import { escapeControlChars } from '../../../core/control/error.ts';

const JOURNAL_SOCKET = '/run/systemd/journal/socket';
/** Maps the numeric levels of the pino logger to the priorities of syslog(3). */
const PRIORITIES: Readonly<Record<string, number>> = { 10: 7, 20: 7, 30: 6, 40: 4, 50: 3, 60: 2 };

/**
 * Returns true if `fd` (stderr by default) is connected to the journal, according to JOURNAL_STREAM
 * in systemd.exec(5).
 */
export function isJournalStream(environment: NodeJS.ProcessEnv, fd = 2): boolean {
  try {
    const { dev, ino } = fstatSync(fd);
    return environment['JOURNAL_STREAM'] === `${dev}:${ino}`;
  } catch (error) {
    if (!isSystemError(error)) throw error;
    return false;
  }
}

/**
 * Converts a JSON line from pino to a readable line of the form `<PRIORITY>DEVICE: MESSAGE (key:
 * value, ...)`. The priority prefix is that of sd-daemon(3). Control characters are escaped.
 */
export function toJournalLine(jsonLine: string): string {
  const { level, msg, ...fields } = JSON.parse(jsonLine) as {
    level: number;
    msg: string;
  } & LogFields;
  // Omit the time, process ID and host name, because the journal adds them itself.
  const { time: _time, pid: _pid, hostname: _hostname, device, ...details } = fields;
  const pairs = Object.entries(details).map(([key, value]) => `${key}: ${formatValue(value)}`);
  const suffix = pairs.length === 0 ? '' : ` (${pairs.join(', ')})`;
  return `<${PRIORITIES[level] ?? 6}>${escapeControlChars(withDevice(device, msg) + suffix)}\n`;
}

function formatValue(value: LogFields[string]): string {
  return typeof value === 'object' ? JSON.stringify(value) : String(value);
}

function withDevice(device: LogFields[string] | undefined, message: string): string {
  return device === undefined ? message : `${String(device)}: ${message}`;
}

/**
 * Formats a message as an entry in the native protocol. Each log field becomes a journal field, for
 * example `sizeBytes` becomes DMIOD_SIZE_BYTES. Returns undefined unless `fields.event` names an
 * event with a message ID.
 */
export function formatJournalEntry(
  priority: number,
  fields: LogFields,
  message: string,
): string | undefined {
  const event = fields['event'];
  const type = typeof event === 'string' ? findEventType(event) : undefined;
  if (type === undefined) return undefined;
  const customFields = Object.entries(fields).map(
    ([key, value]) => [`DMIOD_${key.replace(/([A-Z])/g, '_$1').toUpperCase()}`, value] as const,
  );
  const entry = [
    ['MESSAGE', withDevice(fields['device'], message)],
    ['MESSAGE_ID', type.messageId],
    ['PRIORITY', priority],
    ['SYSLOG_IDENTIFIER', 'dmiod'],
    ...customFields,
  ] as const;
  // Replace newlines, because a newline would start another field.
  return entry.map(([key, value]) => `${key}=${String(value).replace(/\n/g, ' ')}\n`).join('');
}

/**
 * Opens a socket to the journal and returns a function that sends one entry without blocking. That
 * function returns false if the journal is unavailable or its queue is full.
 */
export function openJournal(path = JOURNAL_SOCKET): (entry: string) => boolean {
  const calls = systemCalls();
  const fd = calls.socket(AF.UNIX, SOCK.DGRAM | SOCK.CLOEXEC | SOCK.NONBLOCK, 0);
  const address = encodeSockaddrUn(path);
  return (entry) => fd >= 0 && calls.sendTo(fd, Buffer.from(entry), address) > 0;
}
