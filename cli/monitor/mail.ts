// Formats alerts as a mail for `sendmail -t`.
import { assert } from '../../core/base/assert.ts';
import { escapeControlChars } from '../../core/base/control-chars.ts';
import { sortWorstFirst } from '../../core/control/conditions.ts';
import { formatMessage } from '../format/commands.ts';
import { prefixText, type Alert } from './alerts.ts';

/** Text that needs no encoding: ASCII that stays below 998 characters with a header's name (RFC 5322, 2.1.1). */
const PLAIN_LINE = /^[ -~]{0,900}$/;
/** Up to 36 bytes of whole characters, with which a header line stays within 76 characters (RFC 2047, 2 and 5). */
const WORD_CONTENT = /[ -~]{10,36}|.{1,9}/gsu;
/** RFC 2045, 6.8. */
const BASE64_LINE = /.{1,76}/g;
const MIME_HEADERS = [
  'MIME-Version: 1.0',
  'Content-Type: text/plain; charset=utf-8',
  'Content-Transfer-Encoding: base64',
];

/**
 * Returns one mail, including headers, for a batch of alerts. The alert with the worst health supplies the
 * subject, and the body has each distinct message. Control characters are escaped, so that no text can add a header.
 */
export function formatMail(alerts: readonly Alert[], address: string, sender: string): string {
  const [worst] = sortWorstFirst(alerts);
  assert(worst !== undefined, 'a mail without alerts');
  const subject = escapeControlChars(prefixText(worst, sender, worst.subject));
  const messages = [...new Set(alerts.map(({ message }) => message))].flatMap(formatMessage);
  const body = [`${sender}:`, ...messages].map(escapeControlChars);
  const to = escapeControlChars(address).replace(/^[^<]+?(?= *<)/, encodeHeaderText);
  const headers = [`To: ${to}`, `Subject: ${encodeHeaderText(subject)}`];
  const isPlain = [to + subject, ...body].every((line) => PLAIN_LINE.test(line));
  const content = isPlain ? ['', ...body] : [...MIME_HEADERS, '', ...encodeBody(body)];
  return `${[...headers, ...content].join('\n')}\n`;
}

/** Returns a subject or the name of a recipient, if necessary as encoded words (RFC 2047). */
function encodeHeaderText(text: string): string {
  if (PLAIN_LINE.test(text)) return text;
  const words = text.match(WORD_CONTENT) ?? [];
  return words.map((word) => `=?UTF-8?B?${toBase64(word)}?=`).join('\n ');
}

/** Encoded text has CRLF line ends (RFC 2046, 4.1.1). */
function encodeBody(lines: readonly string[]): string[] {
  return toBase64(`${lines.join('\r\n')}\r\n`).match(BASE64_LINE) ?? [];
}

function toBase64(text: string): string {
  return Buffer.from(text).toString('base64');
}
