// Lets the C compiler compare the hand-written bindings of OpenSSL with the headers of Node.js.
import { writeFileSync } from 'node:fs';
import { join } from 'node:path';
import koffi from 'koffi';

import {
  CALLBACKS,
  CHECKED_MAJOR_VERSION,
  FUNCTIONS,
  OPENSSL,
  OPENSSL_3_2,
  type openssl,
  toKoffiType,
  type Pointer,
} from '../../../daemon/host/data-path/openssl.ts';
import { runSync } from '../../support/process/run.ts';
import { createTempDir } from '../../support/util/temp-dir.ts';

type Prototypes = Readonly<Record<string, readonly [string, ...string[]]>>;

interface Bindings {
  readonly functions?: Prototypes;
  readonly callbacks?: Prototypes;
  readonly constants?: Readonly<Record<string, number>>;
}

/**
 * Where the running Node.js has the headers of its OpenSSL: in the builds of nodejs.org, and in those
 * of conda-forge. Debian's Node.js uses the system's library, whose headers the compiler finds itself.
 */
const INCLUDE_FLAGS = ['include/node', 'include'].map(
  (dir) => `-I${join(process.execPath, '../..', dir)}`,
);

/** Returns the names of the bindings that differ from the headers. */
function findMismatches(bindings: Bindings): string[] {
  const { functions = {}, callbacks = {}, constants = {} } = bindings;
  const matches = (type: string, [result, ...parameters]: Prototypes[string]): string =>
    [
      `__builtin_types_compatible_p(${type}, ${result} (*)(${parameters.join(', ') || 'void'}))`,
      ...[result, ...parameters]
        .filter((name) => name !== 'void')
        .map((name) => `sizeof(${name}) == ${koffi.sizeof(toKoffiType(name))}`),
    ].join(' && ');
  const conditions = [
    ...Object.entries(functions).map(([name, types]) => [name, matches(`typeof(&${name})`, types)]),
    ...Object.entries(callbacks).map(([name, types]) => [name, matches(name, types)]),
    ...Object.entries(constants).map(([name, value]) => [name, `${name} == ${value}`]),
  ];
  const dir = createTempDir();
  const source = [
    ...['string', 'openssl/ssl', 'openssl/err'].map((name) => `#include <${name}.h>`),
    ...conditions.map(([name, condition]) => `_Static_assert(${condition}, "${name}");`),
  ];
  writeFileSync(join(dir, 'check.c'), source.join('\n'));
  const { code, stderr } = runSync(dir, 'gcc', '-fsyntax-only', ...INCLUDE_FLAGS, 'check.c');
  const errors = stderr.split('\n').filter((line) => line.includes('error:'));
  if (code !== 0 && errors.length === 0) throw new Error(`gcc failed: ${stderr}`);
  return errors.map((line) => /static assertion failed: "(\w+)"/.exec(line)?.[1] ?? line);
}

test('the bindings match the headers of the OpenSSL that Node.js uses', () => {
  const minor = Number(process.versions.openssl.split('.')[1]);
  const constants = {
    OPENSSL_VERSION_MAJOR: CHECKED_MAJOR_VERSION,
    ...OPENSSL,
    ...(minor >= 2 && OPENSSL_3_2),
  };
  expect(findMismatches({ functions: FUNCTIONS, callbacks: CALLBACKS, constants })).toEqual([]);
});

test('detects a wrong width, sign, pointer type, arity, result, callback and constant', () => {
  const functions: Prototypes = {
    SSL_set_num_tickets: ['int', 'SSL *', 'unsigned int'],
    ERR_get_error: ['long'],
    SSL_free: ['void', 'SSL_CTX *'],
    SSL_read: ['int', 'SSL *', 'void *'],
    TLS_method: ['const SSL_METHOD *', 'int'],
    SSL_new: ['int', 'SSL_CTX *'],
  };
  const callbacks: Prototypes = { SSL_verify_cb: ['int', 'int', 'X509_STORE *'] };
  const constants = { SSL_VERIFY_PEER: 2 };
  expect(findMismatches({ functions, callbacks, constants })).toEqual(
    Object.keys({ ...functions, ...callbacks, ...constants }),
  );
});

test('TypeScript derives the parameters and the result from the prototype', () => {
  type Equals<A, B> = [A, B] extends [B, A] ? true : false;
  type Functions = ReturnType<typeof openssl>;
  const checks: [
    Equals<Pointer<'SSL'>, Pointer<'BIO'>>,
    Equals<Parameters<Functions['SSL_get_error']>, [Pointer<'SSL'> | null, number]>,
    Equals<ReturnType<Functions['TLS_method']>, Pointer<'SSL_METHOD'> | null>,
  ] = [false, true, true];
  expect(checks).toHaveLength(3);
});
