// The project's own ESLint restrictions: core/ must not use Node.js, and hot files (those whose
// code runs for every I/O request) must not allocate memory per request. The rules are separate
// from eslint.config.js so that test/unit/repository/eslint-rules.test.ts can load them without the
// ESLint plugins, which do not work inside Jest's module sandbox.
import fs from 'node:fs';
import { builtinModules } from 'node:module';

/** The files on the per-request I/O path, to which the `hotSyntax` rules apply. */
export const HOT_FILES = [
  'core/block/bio.ts',
  'core/block/range-lock.ts',
  'core/block/extent.ts',
  'core/block/offset-device.ts',
  'core/block/arena.ts',
  'core/dm-io/memory.ts',
  'core/dm-io/request.ts',
  'core/dm-io/client.ts',
  'core/target/suspendable.ts',
  'core/target/linear.ts',
  'core/mirror/io/read.ts',
  'core/mirror/io/request-pool.ts',
  'core/mirror/legs/read-policy.ts',
  'core/mirror/bitmap/pending-writes.ts',
  'core/mirror/bitset.ts',
  'core/mirror/bitmap/dirty-state.ts',
  'core/mirror/legs/io-accounting.ts',
  'core/mirror/background/compare-bytes.ts',
  'core/mirror/checksums/block-checksum.ts',
  'core/mirror/checksums/table.ts',
  'core/mirror/background/throughput.ts',
  'core/snapshot/era-map.ts',
  'core/snapshot/exceptions.ts',
  'core/snapshot/view.ts',
  'core/snapshot/write-path.ts',
  'core/stats/histogram.ts',
  'core/stats/io-stats.ts',
  'core/mirror/io/write.ts',
  'core/nbd/wire.ts',
  'core/nbd/transmission.ts',
  'core/nbd/chunk.ts',
  'core/nbd/errno.ts',
  'core/nbd/client-replies.ts',
  'core/nbd/coverage.ts',
  'core/remote/deadlines.ts',
  'core/remote/device.ts',
  'core/remote/digest.ts',
  'core/remote/forwarder.ts',
  'core/remote/link.ts',
  'core/remote/request.ts',
  'core/remote/fingerprints.ts',
  'core/export/session.ts',
  'core/export/request.ts',
  'core/export/reply-queue.ts',
  'core/export/block-status.ts',
  'core/export/read-extents.ts',
  'core/export/block-range.ts',
  'core/export/validate.ts',
  'daemon/engine/uring/ring.ts',
  'daemon/engine/uring/kernel-workers.ts',
  'daemon/engine/uring/engine.ts',
  'daemon/engine/uring/reply-coalescing.ts',
  'daemon/engine/uring/disk-op.ts',
  'daemon/host/data-path/folio-split.ts',
  'daemon/host/files/verified-discard.ts',
  'daemon/engine/uring/sync-batcher.ts',
  'daemon/engine/uring/stream.ts',
  'daemon/engine/uring/remote-link.ts',
  'daemon/engine/uring/message-buffers.ts',
  'daemon/engine/uring/stopwatch.ts',
  'daemon/engine/uring/tls-records.ts',
  'daemon/nbd/tls/session.ts',
  'daemon/engine/uring/write-turns.ts',
];

/** The files that handle legs. No thread that runs them may wait for a leg (ARCHITECTURE.md). */
export const LEG_FILES = [
  'daemon/{engine,legs,service/commands,host/data-path,host/files}/**/*.ts',
  'daemon/devices/*.ts',
  'daemon/devices/!(monitoring)/*.ts',
];

const syncFsCalls = `/^(${Object.keys(fs)
  .filter((name) => name.endsWith('Sync'))
  .join('|')})$/`;

/** The `no-restricted-syntax` entry for `LEG_FILES`, which bans synchronous filesystem calls. */
export const blockingSyntax = {
  selector:
    `CallExpression:matches([callee.name=${syncFsCalls}], [callee.property.name=${syncFsCalls}], ` +
    '[callee.property.name=/^(flock|lseek)$/])',
  message: 'A leg can hang: use an asynchronous call, or explain why this call cannot block.',
};

/** The `no-restricted-syntax` entry for the whole product, which bans handlers that cannot see their error. */
export const blindCatchSyntax = {
  selector:
    'CatchClause[param=null], ' +
    'CallExpression[callee.property.name="catch"] > :function[params.length=0], ' +
    'CallExpression[callee.property.name="then"] > :function[params.length=0]:nth-child(2)',
  message: 'Name the errors that this handler expects. See core/base/expected-errors.ts.',
};

/** The functions of node:fs that open, create, change or delete a file by its path. */
const PATH_CALLS = [
  ...['open', 'createReadStream', 'createWriteStream', 'writeFile', 'appendFile', 'truncate'],
  ...['copyFile', 'cp', 'link', 'rename', 'rm', 'unlink', 'chmod', 'chown', 'utimes'],
].flatMap((name) => [name, `${name}Sync`]);
const PATH_MESSAGE =
  'A leg must go through daemon/host/files/leg-path.ts. For any other file, see legPathConfig.';

/** Bans `PATH_CALLS`, except in the modules that are known to use them for files other than legs. */
export const legPathConfig = {
  files: ['{daemon,cli,kubernetes}/**/*.ts'],
  ignores: [
    'daemon/host/files/leg-path.ts',
    // The library opens what its caller names, with the caller's privileges.
    'daemon/library/open.ts',
    // The state and runtime directories, sockets, /proc and /sys.
    'daemon/{main,serve,service/demo}.ts',
    'daemon/{state,nbd/attach}/*.ts',
    'daemon/devices/{monitoring/event-log,startup/late-disks}.ts',
    'daemon/host/{log/sink,os/final-kill,os/mount-holders,os/reserve-fds,os/snapshot-mounts,os/state-reader}.ts',
    'daemon/{nbd/server/unix-socket,service/accepted-config}.ts',
    'cli/{commands/persistent,local/tools/lvm-check,monitor/state}.ts',
    'cli/local/monitor/{old-file,report}.ts',
    'kubernetes/{runtime,agent/agent,agent/disk,agent/host,agent/service,csi/server}.ts',
    // Overlays in a private directory, and backups, which have their own checks.
    'cli/local/{mount/*,transfer/directory-handle}.ts',
  ],
  rules: {
    'no-restricted-imports': [
      'error',
      ...['node:fs', 'fs'].flatMap((name) => [
        { name, importNames: [...PATH_CALLS, 'promises'], message: PATH_MESSAGE },
        {
          name: `${name}/promises`,
          importNames: [...PATH_CALLS, 'default'],
          message: PATH_MESSAGE,
        },
      ]),
    ],
    'no-restricted-properties': [
      'error',
      ...[...PATH_CALLS, 'promises'].map((property) => ({
        object: 'fs',
        property,
        message: PATH_MESSAGE,
      })),
    ],
  },
};

// Selects every function except constructors. A constructor may allocate, because it runs only once
// per pooled object or engine. A closure created in a constructor is still selected.
const HOT = ':function:not(MethodDefinition[kind="constructor"] > FunctionExpression)';
// Allocations in a throw statement are allowed, because a normal request never reaches them.
const NOT_THROWN = ':not(ThrowStatement *)';
// Allows a factory that is passed to a constructor, as in `new Pool(n, () => new Bio())`. The
// factory runs only when the pool grows.
const NOT_A_FACTORY = ':not(NewExpression > ArrowFunctionExpression > NewExpression)';

/**
 * Returns a selector for calls, outside constructors, of the methods that match the regular
 * expression `names`.
 */
const selectCalls = (names) => `${HOT} CallExpression[callee.property.name=/^(${names})$/]`;

/**
 * Returns the `no-restricted-syntax` entries for hot files. They ban syntax that allocates, such as
 * closures, async functions, object and array literals, `new`, spread and bigint. `calls` is a
 * regular expression for the names of the methods that are banned as well.
 */
export const hotSyntax = (calls = 'subarray|slice|map|filter|bind') => [
  { selector: `${HOT} :function`, message: 'Hot file: no nested function; make it a method.' },
  { selector: ':function[async=true]', message: 'Hot file: no async; complete by callback.' },
  { selector: `${HOT} AwaitExpression`, message: 'Hot file: no await; complete by callback.' },
  {
    selector: `${HOT} ObjectExpression${NOT_THROWN}`,
    message: 'Hot file: no object literal; reuse a pooled object.',
  },
  {
    selector: `${HOT} ArrayExpression${NOT_THROWN}`,
    message: 'Hot file: no array literal; allocate it in the constructor.',
  },
  {
    selector: `${HOT} NewExpression${NOT_THROWN}${NOT_A_FACTORY}`,
    message: 'Hot file: no `new` outside a constructor; reuse a pooled object.',
  },
  { selector: `${HOT} SpreadElement`, message: 'Hot file: no spread; pass arguments by name.' },
  { selector: `${HOT} RestElement`, message: 'Hot file: no rest element; it allocates an array.' },
  { selector: `${HOT} ForOfStatement`, message: 'Hot file: no for-of; count with an index.' },
  { selector: `${HOT} ArrayPattern`, message: 'Hot file: no array pattern; read by index.' },
  {
    selector: `${HOT} Literal[bigint]`,
    message: 'Hot file: no bigint; use two u32 words or a number below 2^53.',
  },
  {
    selector: selectCalls(calls),
    message: 'Hot file: no subarray/slice/map/filter/bind; use offsets into the arena.',
  },
];

/**
 * The rules for core/, which may reach the outside world only through interfaces that its caller
 * implements (Clock, Log, BlockDevice, ByteStream). The rules ban Node.js modules and globals,
 * clocks, timers and Math.random.
 */
export const coreRules = {
  'no-restricted-imports': [
    'error',
    {
      paths: builtinModules.map((name) => ({ name, message: 'core/ must not depend on Node.js.' })),
      patterns: [{ group: ['node:*'], message: 'core/ must not depend on Node.js.' }],
    },
  ],
  'no-restricted-globals': [
    'error',
    ...['process', 'Buffer', 'console', 'global', 'globalThis', 'fetch', 'crypto', 'require'].map(
      (name) => ({
        name,
        message: 'core/ must not depend on Node.js; use a port (core/base/ports.ts).',
      }),
    ),
    ...['Date', 'performance'].map((name) => ({ name, message: 'core/ must use the Clock port.' })),
    ...[
      'setTimeout',
      'setInterval',
      'setImmediate',
      'clearTimeout',
      'clearInterval',
      'clearImmediate',
      'queueMicrotask',
    ].map((name) => ({ name, message: 'core/ must use Clock.after or Loop.defer.' })),
  ],
  'no-restricted-properties': [
    'error',
    { object: 'Math', property: 'random', message: 'core/ must be deterministic.' },
  ],
};
