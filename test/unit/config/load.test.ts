/*
 * Tests parsing and validation of dmiod.toml. The error message for an invalid setting must name
 * the file, the line and the key. A TOML syntax error names only the file and the line.
 */

import { mkdirSync, writeFileSync } from 'node:fs';
import { join } from 'node:path';

import { loadConfig, NO_CONFIG, parseConfig } from '../../../daemon/service/config/load.ts';
import { validateMetricsHost } from '../../../daemon/service/config/network.ts';
import { ACCESS_RULE_FORMAT } from '../../../daemon/nbd/server/access.ts';
import { createTempDir } from '../../support/util/temp-dir.ts';

const FILE = '/etc/dmiod/dmiod.toml';

describe('a config file', () => {
  it('is parsed completely, with relative paths resolved against its directory', () => {
    const text = `
control = "/run/x/control.sock"
state-dir = "state"
listen = ["unix:nbd.sock", "tcp:127.0.0.1:10809", "tcp:[::1]:0"]
engine = "auto"
log-level = "debug"
auto-re-add = false
re-add-delay = 2.5

[device.data]
allow = ["uid:0"]

[device."one leg"]
allow-read = ["gid:1"]
`;
    expect(parseConfig(FILE, text)).toEqual({
      control: '/run/x/control.sock',
      'state-dir': '/etc/dmiod/state',
      listen: [
        { kind: 'unix', path: '/etc/dmiod/nbd.sock' },
        { kind: 'tcp', host: '127.0.0.1', port: 10809 },
        { kind: 'tcp', host: '::1', port: 0 },
      ],
      engine: 'auto',
      'log-level': 'debug',
      'auto-re-add': false,
      're-add-delay': 2.5,
      device: { data: { allow: ['uid:0'] }, 'one leg': { 'allow-read': ['gid:1'] } },
    });
  });

  it('may be empty', () => {
    expect(parseConfig(FILE, '')).toEqual(NO_CONFIG);
    expect(parseConfig(FILE, '# nothing\n')).toEqual(NO_CONFIG);
  });
});

const LISTEN_FORMAT = 'unix:PATH or tcp:HOST:PORT';
const KEYS =
  'control, state-dir, listen, socket-mode, metrics, allow-remote-metrics, engine, log-level, auto-re-add, re-add-delay, allow-plain-tcp, allow, allow-read, allow-snapshots, [tls], [limits], [peers], [alerts], [device.NAME]';
const DEVICE_KEYS = 'tls, allow, allow-read';

/** A line that assigns an invalid value to a key, and the expected error message. */
type BadValue = readonly [line: string, message: string];

const BAD_VALUES: readonly BadValue[] = [
  ['control = ', 'a path must not be empty'],
  ['control = 5', 'expected a path, as a string'],
  [`control = "/${'x'.repeat(107)}"`, 'the socket path is too long: 108 bytes (maximum 107)'],
  ['listen = "unix:/x"', `expected an array of ${LISTEN_FORMAT}`],
  ['listen = []', 'expected at least one address'],
  ['socket-mode = "rw"', 'expected an octal mode as a string, such as "0660"'],
  ['metrics = "0.0.0.0:9100"', validateMetricsHost('0.0.0.0') ?? ''],
  ['log-level = debug', 'a string must be quoted: "debug"'],
  ['log-level = "loud"', 'expected one of trace, debug, info, warn, error, fatal, silent'],
  ['re-add-delay = 0', 'expected seconds, 0.1 to 86400'],
  ['device = 1', 'expected tables: [device.NAME]'],
  ['mirror = 1', `unknown key (allowed: ${KEYS})`],
];

const UNKNOWN_DEVICE_KEY = `unknown key (allowed: ${DEVICE_KEYS}). The config file does not define devices: use dmio create and dmio set`;

/** Invalid lines in the section of the device x. */
const BAD_DEVICE_VALUES: readonly BadValue[] = [
  ['mirror = ["/a", "/b"]', UNKNOWN_DEVICE_KEY],
  ['verify-reads = true', UNKNOWN_DEVICE_KEY],
  ['tls = "required"', 'TLS is disabled. Set mode = "selective" or "required" in [tls]'],
  ['mirorr = 1', UNKNOWN_DEVICE_KEY],
];

/** Invalid files as [text, line number of the error, message after the line number]. */
const BAD_CONFIGS: readonly (readonly [string, number, string])[] = [
  [
    '\nengine = # auto\n\n# more\ncontrol = "c"\n',
    2,
    'key "engine": expected one of auto, uring, node',
  ],
  ['engine = "auto', 1, 'invalid TOML: unterminated string constant'],
  ['listen = [\n  "unix:a",\n]\n= 3\n', 4, 'invalid TOML: unexpected token'],
  ['engine = "auto"\nengine = "node"', 2, 'invalid TOML: defining a key multiple times is invalid'],
  ['[device.__proto__]\nlinear = "x"', 1, 'key "__proto__": not allowed'],
  ['listen = [\n "unix:/x",\n "udp:1"]', 3, `key "listen.1": "udp:1": expected ${LISTEN_FORMAT}`],
  [
    '\nlisten = ["tcp:127.0.0.1:1", "tcp:0.0.0.0:2"]',
    2,
    'key "listen.1": 0.0.0.0 is reachable from other hosts, but TLS is not ' +
      'required. Require TLS, or allow unencrypted connections with ' +
      'allow-plain-tcp = true in the config file, or with dmiod --allow-plain-tcp',
  ],
  ['[tls]\nmode = "on"', 2, 'key "tls.mode": expected one of off, selective, required'],
  ['[tls]\nmode = "required"', 1, 'key "tls": expected certificates = DIR or psk-file = FILE'],
  ['allow = ["gid:1", "user:x"]', 1, `key "allow.1": expected ${ACCESS_RULE_FORMAT}`],
  [
    'allow = ["uid:0", "subject:CN=x"]\n[tls]\nmode = "required"\ncertificates = "x"',
    1,
    'key "allow.1": this rule can never match unless TLS is enabled with verify-clients = true in [tls]',
  ],
  [
    '[tls]\nmode = "off"\npsk-file = "x"\n[device.a]\nallow-read = ["psk:x"]',
    5,
    'key "device.a.allow-read.0": this rule can never match unless ' +
      'TLS is enabled with psk-file = FILE in [tls]',
  ],
  [
    '[limits]\nconnections = 0',
    2,
    'key "limits.connections": expected a whole number from 1 to 4096',
  ],
  [
    '[limits]\nmemory = "100M"',
    2,
    'key "limits.memory": expected a power of two from "64MiB" to "1GiB"',
  ],
  ['[device]\nx = 1', 2, 'key "device.x": expected a table: [device.NAME]'],
  [
    '[device."a/b"]\nallow = ["uid:0"]',
    1,
    'key "device.a/b": device name "a/b": a name must not contain "/"',
  ],
  ['[limits]\nmemory = 1G', 2, 'key "memory": a string must be quoted: "1G"'],
  // The error names a misspelled key, not the other errors that the misspelling causes.
  [
    '[device.a]\ntls = "required"\n[tsl]\nmode = "required"',
    3,
    `key "tsl": unknown key (allowed: ${KEYS})`,
  ],
  ['engine = "x"\nbad2 = 2\nbad1 = 1', 2, `key "bad2": unknown key (allowed: ${KEYS})`],
];

describe('a bad config file', () => {
  const dir = createTempDir();

  /**
   * Asserts that parsing `text` as x.toml throws a bad-config error. `message` is the expected text
   * after "x.toml:", and starts with the line number.
   */
  function expectRefused(text: string, message: string): void {
    const expectedError = { code: 'bad-config', exit: 1, message: `x.toml:${message}` };
    expect(() => parseConfig('x.toml', text)).toThrow(
      expect.objectContaining(expectedError) as Error,
    );
  }

  it.each(BAD_VALUES)('is rejected for the line %s', (line, message) => {
    const [key = ''] = line.split(' ');
    expectRefused(line, `1: key "${key}": ${message}`);
  });

  it.each(BAD_DEVICE_VALUES)('is rejected for the device setting %s', (line, message) => {
    const [key = ''] = line.split(' ');
    const text = `[device.x]\n${line}`;
    expectRefused(text, `2: key "device.x.${key}": ${message}`);
  });

  it.each(BAD_CONFIGS)('is rejected for the text %j', (text, line, message) => {
    expectRefused(text, `${line}: ${message}`);
  });

  it('is reported if its path does not exist or is a directory, unlike a valid file', () => {
    expect(() => loadConfig(join(dir, 'none.toml'))).toThrow(
      `${dir}/none.toml: no such file or directory`,
    );
    mkdirSync(join(dir, 'd.toml'));
    expect(() => loadConfig(join(dir, 'd.toml'))).toThrow(`${dir}/d.toml: is a directory`);
    writeFileSync(join(dir, 'ok.toml'), 'engine = "node"\n');
    expect(loadConfig(join(dir, 'ok.toml'))).toEqual({ engine: 'node', device: {} });
  });
});

it('does not confuse device names with properties of Object.prototype', () => {
  const text = '[device.toString]\nallow = ["uid:0"]';
  for (const { device } of [NO_CONFIG, parseConfig('x.toml', text)]) {
    expect('constructor' in device).toBe(false);
  }
  expect(parseConfig('x.toml', text).device['toString']).toEqual({ allow: ['uid:0'] });
});
