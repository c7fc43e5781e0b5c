// The ESLint configuration. Besides the general rules and the rules for tests, it enforces two
// architectural constraints: core/ must not depend on Node.js, and hot files (the code that runs
// for every I/O request) must not allocate. The rules for both are exported, so that
// test/repository/eslint-rules.test.ts can check them against deliberately bad code.
import { builtinModules } from 'node:module';
import eslintComments from '@eslint-community/eslint-plugin-eslint-comments';
import stylistic from '@stylistic/eslint-plugin';
import jest from 'eslint-plugin-jest';
import jsdoc from 'eslint-plugin-jsdoc';
import { defineConfig, globalIgnores } from 'eslint/config';
import tseslint from 'typescript-eslint';

/** The files on the per-request I/O path, to which the `hotSyntax` rules apply. */
export const HOT_FILES = [
  'core/block/bio.ts',
  'core/block/range-lock.ts',
  'core/block/extent.ts',
  'core/block/arena.ts',
  'core/dm-io/memory.ts',
  'core/dm-io/request.ts',
  'core/dm-io/client.ts',
  'core/dm/table.ts',
  'core/dm/mapped-device.ts',
  'core/dm/remap.ts',
  'core/mirror/io/read.ts',
  'core/mirror/io/request-pool.ts',
  'core/mirror/io/read-policy.ts',
  'core/mirror/bitmap/pending-writes.ts',
  'core/mirror/bitmap/bitset.ts',
  'core/mirror/bitmap/dirty-state.ts',
  'core/mirror/legs/io-accounting.ts',
  'core/mirror/resync/compare-bytes.ts',
  'core/mirror/checksums/block-checksum.ts',
  'core/mirror/checksums/payload.ts',
  'core/mirror/checksums/table.ts',
  'core/mirror/resync/throughput.ts',
  'core/stats/window.ts',
  'core/stats/histogram.ts',
  'core/stats/io-stats.ts',
  'core/mirror/io/write.ts',
  'core/nbd/wire.ts',
  'core/nbd/transmission.ts',
  'core/nbd/chunk.ts',
  'core/nbd/errno.ts',
  'core/nbd/client-replies.ts',
  'core/nbd/coverage.ts',
  'core/remote/age-list.ts',
  'core/remote/device.ts',
  'core/remote/digest.ts',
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
  'daemon/uring/ring.ts',
  'daemon/uring/engine.ts',
  'daemon/uring/reply-coalescing.ts',
  'daemon/uring/disk-op.ts',
  'daemon/uring/folio-split.ts',
  'daemon/uring/sync-batcher.ts',
  'daemon/uring/stream.ts',
  'daemon/uring/remote-link.ts',
  'daemon/uring/message-buffers.ts',
  'daemon/uring/stopwatch.ts',
  'daemon/uring/inline-write-gate.ts',
];

// Selects every function except constructors. A constructor may allocate, because it runs only once
// per pooled object or engine. A closure created in a constructor is still selected.
const HOT = ':function:not(MethodDefinition[kind="constructor"] > FunctionExpression)';
// Allocations in a throw statement are allowed, because a normal request never reaches them.
const NOT_THROWN = ':not(ThrowStatement *)';
// Allows a factory that is passed to a constructor, as in `new Pool(n, () => new Bio())`. The
// factory runs only when the pool grows.
const NOT_A_FACTORY = ':not(NewExpression > ArrowFunctionExpression > NewExpression)';

const selectCalls = (names) => `${HOT} CallExpression[callee.property.name=/^(${names})$/]`;

/**
 * Returns the `no-restricted-syntax` entries for hot files. `calls` is a regular expression for the
 * banned method names.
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
 * The rules for core/, which may reach the outside world only through its port interfaces (Clock,
 * Log, BlockDevice, ByteStream).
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
    { object: 'Math', property: 'random', message: 'core/ must use the seeded base/prng.ts.' },
  ],
};

export default defineConfig(
  globalIgnores(['dist/', 'node_modules/', 'var/', 'coverage/']),
  { linterOptions: { reportUnusedDisableDirectives: 'error' } },
  {
    files: ['**/*.ts', '**/*.tsx'],
    extends: [tseslint.configs.strictTypeChecked],
    languageOptions: {
      parserOptions: { projectService: true, tsconfigRootDir: import.meta.dirname },
    },
    plugins: { 'eslint-comments': eslintComments, '@stylistic': stylistic },
    rules: {
      // Prettier wraps code but not comments.
      '@stylistic/max-len': [
        'error',
        { code: 120, ignoreUrls: true, ignoreStrings: true, ignoreTemplateLiterals: true },
      ],
      // Unfinished work belongs in an issue.
      'no-warning-comments': ['error', { location: 'anywhere' }],
      'eslint-comments/require-description': 'error',
      '@typescript-eslint/switch-exhaustiveness-check': [
        'error',
        // A switch over a plain number, such as a protocol code, needs a default case. A switch
        // over a union must list every case, and may also have a default.
        { requireDefaultForNonUnion: true, allowDefaultCaseForExhaustiveSwitch: true },
      ],
      '@typescript-eslint/no-floating-promises': 'error',
      '@typescript-eslint/no-explicit-any': 'error',
      '@typescript-eslint/consistent-type-imports': [
        'error',
        { fixStyle: 'separate-type-imports' },
      ],
      '@typescript-eslint/no-non-null-assertion': 'error',
      'max-lines-per-function': ['error', { max: 70, skipBlankLines: true, skipComments: true }],
      eqeqeq: 'error',

      // The remaining entries relax strictTypeChecked.
      //
      // Numbers and booleans convert to sensible text in messages.
      '@typescript-eslint/restrict-template-expressions': [
        'error',
        { allowNumber: true, allowBoolean: true },
      ],
      // `() => this.close()` is clear without braces.
      '@typescript-eslint/no-confusing-void-expression': ['error', { ignoreArrowShorthand: true }],
      // This rule reports assertions as always true if the types already imply them. Those
      // assertions are deliberate, because types can be wrong at run time.
      '@typescript-eslint/no-unnecessary-condition': 'off',
      // tsc already reports unused names (noUnusedLocals, noUnusedParameters).
      '@typescript-eslint/no-unused-vars': 'off',
      // An interface may require a Promise even if one implementation has nothing to await.
      '@typescript-eslint/require-await': 'off',
      // An implementation of a target or port interface may have nothing to do in some methods.
      '@typescript-eslint/no-empty-function': 'off',
    },
  },
  {
    // A describe() block or a conformance suite is necessarily one long function.
    files: ['**/*.test.ts', 'test/conformance/**/*.ts'],
    rules: {
      'max-lines-per-function': 'off',
      // `expect(device.submit)` refers to a method without calling it.
      '@typescript-eslint/unbound-method': 'off',
    },
  },
  {
    files: ['test/**/*.ts'],
    plugins: { jest },
    rules: {
      'jest/no-disabled-tests': 'error',
      'jest/no-focused-tests': 'error',
      'jest/expect-expect': [
        'error',
        { assertFunctionNames: ['expect*', '**.expect*', 'assert*', '**.assert*'] },
      ],
      'no-restricted-properties': [
        'error',
        { object: 'it', property: 'todo' },
        { object: 'test', property: 'todo' },
      ],
    },
  },
  {
    files: ['{core,daemon,cli}/**/*.{ts,tsx}'],
    plugins: { jsdoc },
    rules: {
      // A short function is exempt, because its name and types often say everything.
      'jsdoc/require-jsdoc': [
        'error',
        {
          publicOnly: true,
          enableFixer: false,
          require: { FunctionDeclaration: false },
          contexts: ['ClassDeclaration', { context: 'FunctionDeclaration', minLineCount: 6 }],
        },
      ],
      // Rejects a docstring that only repeats the name.
      'jsdoc/informative-docs': 'error',
      'jsdoc/no-blank-blocks': 'error',
      'jsdoc/check-tag-names': ['error', { typed: true }],
    },
  },
  { files: ['core/**/*.ts'], rules: coreRules },
  {
    files: HOT_FILES,
    rules: {
      'no-restricted-syntax': ['error', ...hotSyntax()],
      // With noUncheckedIndexedAccess, every typed-array read needs `!` or a run-time check. Only
      // hot files may use `!`.
      '@typescript-eslint/no-non-null-assertion': 'off',
    },
  },
  {
    // These files call `target.map(bio)`, which is the device-mapper operation and not
    // Array.prototype.map.
    files: ['core/dm/table.ts', 'core/dm/mapped-device.ts', 'core/dm/remap.ts'],
    rules: { 'no-restricted-syntax': ['error', ...hotSyntax('subarray|slice|filter|bind')] },
  },
);
