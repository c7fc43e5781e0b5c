/*
 * Tests the control protocol between dmio and the daemon (one JSON object per line): requests,
 * replies, error codes and device names.
 */

import { ControlError, ERROR_EXIT, escapeControlChars } from '../../../core/control/error.ts';
import { extractRequestId, parseRequest } from '../../../core/control/messages.ts';
import { validateDeviceName } from '../../../core/control/name.ts';
import {
  encodeLine,
  fromReplyError,
  parseReply,
  toReplyError,
} from '../../../core/control/reply.ts';
import { parseCommand } from '../../../core/control/commands.ts';

describe('a request', () => {
  it('is parsed, and its arguments are parsed with the schema of its command', () => {
    const request = parseRequest('{"id":7,"command":"status","args":{"name":"data"}}');
    expect(request).toEqual({ id: 7, command: 'status', args: { name: 'data' } });
    expect(parseCommand('status', request.args).args).toEqual({ name: 'data' });
    expect(parseRequest('{"id":1,"command":"ls"}').args).toEqual({});
  });

  it.each([
    ['', 'invalid request: expected object, received undefined'],
    ['{"id":1.5,"command":"ls"}', 'invalid request: id: expected int, received number'],
    ['{"id":1,"command":"ls","more":1}', 'invalid request: Unrecognized key: "more"'],
  ])('is refused if it is malformed: %s', (line, message) => {
    expect(() => parseRequest(line)).toThrow(message);
  });

  it('with an unknown command is refused with a list of the known commands', () => {
    expect(() => parseRequest('{"id":1,"command":"toString"}')).toThrow(
      /^unknown command "toString" \(known: create, assemble, remove, .*events\)$/,
    );
  });

  it.each([
    ['status', { nam: 'x' }, 'status: Unrecognized key: "nam"'],
    ['remove', {}, 'remove: name: expected string, received undefined'],
  ] as const)('%s %j is refused', (command, args, message) => {
    expect(() => parseCommand(command, args)).toThrow(message);
  });

  it('yields its id even if the rest is invalid', () => {
    expect(extractRequestId('{"id":3,"command":9}')).toBe(3);
    expect(extractRequestId('{"id":"3"}')).toBeNull();
    expect(extractRequestId('nonsense')).toBeNull();
  });
});

describe('a reply', () => {
  it('survives encoding and parsing unchanged', () => {
    for (const reply of [
      { id: 1, result: { devices: [] } },
      { id: 3, error: toReplyError(new ControlError('no-device', 'no device x')) },
      { id: null, error: toReplyError(new ControlError('bad-request', 'invalid request')) },
    ]) {
      expect(parseReply(encodeLine(reply))).toEqual(reply);
    }
  });

  it.each([
    '',
    '1',
    'null',
    '{}',
    '{"id":1}',
    '{"id":1,"error":{}}',
    '{"result":1}',
    'HTTP/1.1 400',
  ])('is not recognized in the malformed line %s', (line) => {
    expect(parseReply(line)).toBeUndefined();
  });

  it('carries an error with its exit code, and an unknown code becomes "internal"', () => {
    const error = fromReplyError({ code: 'no-leg', exit: 4, message: 'no leg' });
    expect(error.code).toBe('no-leg');
    expect(error.exit).toBe(4);
    expect(error.message).toBe('no leg');
    expect(fromReplyError({ code: 'new', exit: 9, message: 'm' }).code).toBe('internal');
  });
});

describe('errors', () => {
  it('have the documented exit codes', () => {
    const codes = Object.values(ERROR_EXIT);
    expect(new Set(codes)).toEqual(new Set([1, 2, 3, 4, 5, 13, 14]));
    expect(ERROR_EXIT).toMatchObject({
      'bad-argument': 2,
      unreachable: 3,
      'no-device': 4,
      'no-leg': 4,
      busy: 5,
      'would-lose-data': 5,
      'legs-differ': 13,
    });
  });

  it('escape control characters, so that a message is always one line', () => {
    expect(new ControlError('bad-leg', 'leg a\nb\u001b[2J').message).toBe(
      'leg a\\u000ab\\u001b[2J',
    );
    expect(escapeControlChars('plain "text" äöü')).toBe('plain "text" äöü');
  });
});

describe('a device name', () => {
  it.each(['data', 'Data 1', 'a.b', '.hidden', 'größe', '0', 'x'.repeat(127)])(
    'may be %s',
    (name) => {
      expect(validateDeviceName(name)).toBeUndefined();
    },
  );

  it.each([
    ['', 'must not be empty'],
    ['a/b', 'must not contain "/"'],
    ['-x', 'must not begin with "-"'],
    ['.', 'must not be "." or ".."'],
    ['..', 'must not be "." or ".."'],
    ['a\0b', 'control characters'],
    ['a\nb', 'control characters'],
    ['x'.repeat(128), '128 bytes (maximum 127)'],
    ['ö'.repeat(64), '128 bytes (maximum 127)'],
    ['\ud800', 'well-formed'],
  ])('may not be %j', (name, message) => {
    expect(validateDeviceName(name)).toContain(message);
    expect(validateDeviceName(name)).not.toMatch(/[\n\0]/);
  });
});
