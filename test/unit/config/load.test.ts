/*
 * Tests parsing and validation of dmiod.toml. The error message for an invalid setting must name
 * the file, the line and the key. A TOML syntax error names only the file and the line.
 */

import { mkdirSync, writeFileSync } from 'node:fs';
import { join } from 'node:path';

import { loadConfig, NO_CONFIG, parseConfig } from '../../../daemon/config/load.ts';
import { validateMetricsHost } from '../../../daemon/config/network.ts';
import { ACCESS_RULE_FORMAT } from '../../../daemon/net/access.ts';
import { createTempDir } from '../../support/util/temp-dir.ts';
import { parseDeviceSpec } from '../../../daemon/table/parse.ts';
import { OPTION_LIST } from '../../../core/control/options.ts';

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
mirror = ["/srv/a.img", "b.img"]
size = "1GiB"
region-size = "64K"
read-policy = "prefer=1"
cache = "b.img=none"
leg-timeout = [60, "b.img=5"]
write-mostly = ["b.img"]
log = "core"
assume-clean = true

[device."one leg"]
linear = "c.img"
read-only = true

[device.raw]
table = """
0 8 zero
8 8 linear d.img 8
"""

[device.pair]
table = "0 8192 mirror disk 2 log 64 2 /srv/a.img 0 dm:raw 0 1 handle_errors"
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
      device: {
        data: {
          mirror: ['/srv/a.img', '/etc/dmiod/b.img'],
          size: 2 ** 30,
          'region-size': 65536,
          'read-policy': 'prefer=1',
          cache: ['/etc/dmiod/b.img=none'],
          'leg-timeout': ['60', '/etc/dmiod/b.img=5'],
          'write-mostly': ['/etc/dmiod/b.img'],
          log: 'core',
          'assume-clean': true,
        },
        'one leg': { linear: '/etc/dmiod/c.img', 'read-only': true },
        raw: { table: parseDeviceSpec('0 8 zero\n8 8 linear /etc/dmiod/d.img 8') },
        pair: {
          table: parseDeviceSpec(
            '0 8192 mirror disk 2 /etc/dmiod/log 64 2 /srv/a.img 0 dm:raw 0 1 handle_errors',
          ),
        },
      },
    });
  });

  it('may be empty', () => {
    expect(parseConfig(FILE, '')).toEqual(NO_CONFIG);
    expect(parseConfig(FILE, '# nothing\n')).toEqual(NO_CONFIG);
  });
});

const LISTEN_FORMAT = 'unix:PATH or tcp:HOST:PORT';
const KEYS =
  'control, state-dir, listen, socket-mode, metrics, allow-remote-metrics, engine, log-level, auto-re-add, re-add-delay, allow-plain-tcp, allow, allow-read, [tls], [limits], [device.NAME]';
const OPTION_NAMES = OPTION_LIST.map(({ name }) => name).join(', ');
const DEVICE_KEYS = `mirror, linear, table, size, log, region-size, metadata, ${OPTION_NAMES}, write-mostly, read-only, assume-clean, tls, allow, allow-read`;
const SIZE_FORMAT = 'a size such as 4096, 64KiB, 64K, 1GiB, 1G or 8s (sectors)';

const NBD_SYNTAX_ERROR =
  'invalid leg nbd:x:1: for an NBD server, use nbd://HOST:PORT/NAME or ' +
  'nbd+unix:///NAME?socket=PATH. For a file with this name, use ./nbd:x:1';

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

/** Invalid lines in the section of a mirror with the legs /a and /b. */
const BAD_MIRROR_VALUES: readonly BadValue[] = [
  ['size = "12Q"', `expected ${SIZE_FORMAT}`],
  ['size = 1000', 'expected a positive multiple of 512 bytes'],
  ['region-size = "3K"', 'expected a power of two from 1 KiB to 1 TiB'],
  ['log = "paper"', 'expected "native", "core" or "disk=PATH"'],
  ['metadata = "external:here"', 'expected "internal" or "external:/DIR"'],
  ['read-policy = "fast"', 'expected least-pending, round-robin or prefer=N (leg number N)'],
  ['read-policy = "prefer=2"', 'the leg number must be one of 0, 1'],
  ['cache = 1', 'expected none, writeback, LEG=none or LEG=writeback'],
  ['cache = ["none", "/c=writeback"]', 'the device has no leg /c'],
  ['write-mostly = ["/c"]', 'the device has no leg /c'],
  ['read-only = "no"', 'expected true or false'],
  ['tls = "required"', 'TLS is disabled. Set mode = "selective" or "required" in [tls]'],
  ['mirorr = 1', `unknown key (allowed: ${DEVICE_KEYS})`],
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
      '--allow-plain-tcp (in the config file: allow-plain-tcp = true)',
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
    '[tls]\nmode = "off"\npsk-file = "x"\n[device.a]\nlinear = "x"\nallow-read = ["psk:x"]',
    6,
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
    '[device."a/b"]\nlinear = "/x"',
    1,
    'key "device.a/b": device name "a/b": a name must not contain "/"',
  ],
  ['[device.x]', 1, 'key "device.x": expected exactly one of mirror, linear, table; found none'],
  ['[device.a]\nlinear = "x"\nsize = 1G', 3, 'key "size": a string must be quoted: "1G"'],
  ['[device.a]\nlinear = "x"\nsize =', 3, `key "device.a.size": expected ${SIZE_FORMAT}`],
  ['[device.a]\nlinear = "dm:a"', 2, 'key "device.a.linear": a device cannot use itself as a leg'],
  ['[device.a]\nlinear = "nbd:x:1"', 2, `key "device.a.linear": ${NBD_SYNTAX_ERROR}`],
  [
    '[device.x]\nlinear = "/a"\nassume-clean = true',
    3,
    'key "device.x.assume-clean": this key is only valid for a mirror',
  ],
  ['[device.x]\nmirror = "/a"', 2, 'key "device.x.mirror": expected an array of legs'],
  ['[device.x]\nmirror = ["/a",\n  7]', 3, 'key "device.x.mirror.1": expected a path, as a string'],
  ['[device.x]\nmirror = []', 2, 'key "device.x.mirror": a mirror needs 1 to 64 legs, got 0'],
  ['[device.x]\nmirror = ["/a", "/a"]', 2, 'key "device.x.mirror": leg "/a" is specified twice'],
  [
    '[device.x]\nmirror = ["/a", "/b"]\nregion-size = "4M"\nsize = "1M"',
    3,
    'key "device.x.region-size": exceeds the size of the device (1048576 bytes)',
  ],
  [
    '[device.x]\nmirror = ["/a", "/b"]\nlog = "core"\nmetadata = "external:/m"',
    4,
    'key "device.x.metadata": external metadata requires the native log',
  ],
  ['[device.a]\ntable = "0 8 linear nbd:x:1 0"', 2, `key "device.a.table": ${NBD_SYNTAX_ERROR}`],
  [
    '[device.x]\ntable = "0 8 zero\\n8 8 nope"',
    2,
    'key "device.x.table": table line 2: unknown target "nope" (known: delay, ' +
      'dust, error, flakey, linear, mirror, striped, zero)',
  ],
  [
    '[device.x]\ntable = "0 8 linear 8:16 0"',
    2,
    'key "device.x.table": ambiguous device 8:16: specify a path (for a file in this directory: ./8:16)',
  ],
  [
    '[device.x]\ntable = "0 8192 mirror core 1 1024 0"',
    2,
    'key "device.x.table": table line 1: a mirror needs 1 to 64 legs, got 0',
  ],
  [
    '[device.x]\ntable = "0 1 zero"\nsize = 512',
    3,
    'key "device.x.size": not valid with a table, which defines its own size',
  ],
  // The error names a misspelled key, not the other errors that the misspelling causes.
  [
    '[device.a]\ncache = "/a=none"\nmirrorr = ["/a", "/b"]',
    3,
    `key "device.a.mirrorr": unknown key (allowed: ${DEVICE_KEYS})`,
  ],
  [
    '[device.a]\nlinear = "/x"\ntls = "required"\n[tsl]\nmode = "required"',
    4,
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

  it.each(BAD_MIRROR_VALUES)('is rejected for the mirror setting %s', (line, message) => {
    const [key = ''] = line.split(' ');
    const text = `[device.x]\nmirror = ["/a", "/b"]\n${line}`;
    expectRefused(text, `3: key "device.x.${key}": ${message}`);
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
  const text = '[device.toString]\nlinear = "/x"';
  for (const { device } of [NO_CONFIG, parseConfig('x.toml', text)]) {
    expect('constructor' in device).toBe(false);
  }
  expect(parseConfig('x.toml', text).device['toString']).toEqual({ linear: '/x' });
});
