// The ESLint configuration. Besides the general rules and the rules for tests, it enforces four
// architectural constraints: core/ must not depend on Node.js, hot files (the code that runs for
// every I/O request) must not allocate, the code for legs must not block, and only one module opens
// legs by path. The rules for these are in scripts/eslint-rules.js.
import eslintComments from '@eslint-community/eslint-plugin-eslint-comments';
import stylistic from '@stylistic/eslint-plugin';
import jest from 'eslint-plugin-jest';
import jsdoc from 'eslint-plugin-jsdoc';
import { defineConfig, globalIgnores } from 'eslint/config';
import tseslint from 'typescript-eslint';

import {
  blindCatchSyntax,
  blockingSyntax,
  coreRules,
  HOT_FILES,
  hotSyntax,
  LEG_FILES,
  legPathConfig,
} from './scripts/eslint-rules.js';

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
      // This rule rejects `Promise.withResolvers<void>()`.
      '@typescript-eslint/no-invalid-void-type': 'off',
      // A zod transform reports an error by returning `z.NEVER`.
      '@typescript-eslint/no-unsafe-never': 'off',
    },
  },
  {
    // A describe() block or a conformance suite is necessarily one long function.
    files: ['**/*.test.ts', 'test/unit/conformance/**/*.ts'],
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
      'no-restricted-syntax': [
        'error',
        {
          selector:
            'IfStatement CallExpression:matches([callee.name=/^(it|describe)$/], [callee.object.name=/^(it|describe)$/])',
          message: 'Define the test on every machine, and declare what it needs with needs().',
        },
      ],
    },
  },
  {
    files: ['{core,daemon,cli,kubernetes}/**/*.{ts,tsx}'],
    plugins: { jsdoc },
    rules: {
      'no-restricted-syntax': ['error', blindCatchSyntax],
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
  {
    // The Kubernetes client declares its plain JSON objects as classes.
    files: ['kubernetes/**/*.ts', 'test/*/{kubernetes,kubernetes-api,kubelets}/**/*.ts'],
    rules: {
      '@typescript-eslint/no-unsafe-class-instance-assignment': 'off',
      '@typescript-eslint/no-misused-spread': 'off',
    },
  },
  { files: ['core/**/*.ts'], rules: coreRules },
  legPathConfig,
  {
    files: LEG_FILES,
    rules: { 'no-restricted-syntax': ['error', blindCatchSyntax, blockingSyntax] },
  },
  {
    files: HOT_FILES,
    rules: {
      'no-restricted-syntax': ['error', blindCatchSyntax, blockingSyntax, ...hotSyntax()],
      // With noUncheckedIndexedAccess, every typed-array read needs `!` or a run-time check. Only
      // hot files may use `!`.
      '@typescript-eslint/no-non-null-assertion': 'off',
    },
  },
  {
    // These files call `target.map(bio)`, which is not Array.prototype.map.
    files: ['core/target/{linear,suspendable}.ts'],
    rules: {
      'no-restricted-syntax': [
        'error',
        blindCatchSyntax,
        ...hotSyntax('subarray|slice|filter|bind'),
      ],
    },
  },
);
