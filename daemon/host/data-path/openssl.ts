/*
 * Binds the OpenSSL that Node.js uses, which is built in or the system's libssl. Node's own TLS sockets
 * belong to the event loop of one thread, whereas an SSL object can move to an I/O thread.
 *
 * The tables below repeat OpenSSL's headers. The TypeScript types and the calling convention are
 * both derived from them, and test/unit/net/openssl-headers.test.ts lets a C compiler compare them
 * with the headers of Node.js. Declare every function, callback and constant here for that reason.
 */

import { createRequire } from 'node:module';
import type Koffi from 'koffi';

import { ControlError, getErrorMessage } from '../../../core/control/error.ts';

/**
 * The major version of OpenSSL against whose headers the tables have been checked. OpenSSL keeps its
 * ABI within a major version. With another one, a call could corrupt memory or skip a verification.
 */
export const CHECKED_MAJOR_VERSION = 3;

/** The C prototype of each function: its result, followed by its parameters. */
export const FUNCTIONS = {
  BIO_ctrl_get_read_request: ['size_t', 'BIO *'],
  BIO_ctrl_reset_read_request: ['int', 'BIO *'],
  ASN1_TIME_print: ['int', 'BIO *', 'const ASN1_TIME *'],
  BIO_free: ['int', 'BIO *'],
  BIO_new: ['BIO *', 'const BIO_METHOD *'],
  BIO_new_bio_pair: ['int', 'BIO **', 'size_t', 'BIO **', 'size_t'],
  BIO_nread: ['int', 'BIO *', 'char **', 'int'],
  BIO_nread0: ['int', 'BIO *', 'char **'],
  BIO_read: ['int', 'BIO *', 'void *', 'int'],
  BIO_s_mem: ['const BIO_METHOD *'],
  BIO_up_ref: ['int', 'BIO *'],
  BIO_write: ['int', 'BIO *', 'const void *', 'int'],
  ERR_clear_error: ['void'],
  ERR_get_error: ['unsigned long'],
  ERR_reason_error_string: ['const char *', 'unsigned long'],
  EVP_PKEY_free: ['void', 'EVP_PKEY *'],
  OPENSSL_sk_num: ['int', 'const OPENSSL_STACK *'],
  OPENSSL_sk_value: ['void *', 'const OPENSSL_STACK *', 'int'],
  PEM_read_bio_PrivateKey: ['EVP_PKEY *', 'BIO *', 'EVP_PKEY **', 'pem_password_cb *', 'void *'],
  PEM_read_bio_X509_AUX: ['X509 *', 'BIO *', 'X509 **', 'pem_password_cb *', 'void *'],
  PEM_read_bio_X509_CRL: ['X509_CRL *', 'BIO *', 'X509_CRL **', 'pem_password_cb *', 'void *'],
  SSL_CIPHER_get_name: ['const char *', 'const SSL_CIPHER *'],
  SSL_CTX_add_client_CA: ['int', 'SSL_CTX *', 'X509 *'],
  SSL_CTX_ctrl: ['long', 'SSL_CTX *', 'int', 'long', 'void *'],
  SSL_CTX_free: ['void', 'SSL_CTX *'],
  SSL_CTX_get0_param: ['X509_VERIFY_PARAM *', 'SSL_CTX *'],
  SSL_CTX_get_cert_store: ['X509_STORE *', 'const SSL_CTX *'],
  SSL_CTX_new: ['SSL_CTX *', 'const SSL_METHOD *'],
  SSL_CTX_set_security_level: ['void', 'SSL_CTX *', 'int'],
  SSL_CTX_use_PrivateKey: ['int', 'SSL_CTX *', 'EVP_PKEY *'],
  SSL_CTX_use_certificate: ['int', 'SSL_CTX *', 'X509 *'],
  SSL_ctrl: ['long', 'SSL *', 'int', 'long', 'void *'],
  SSL_do_handshake: ['int', 'SSL *'],
  SSL_free: ['void', 'SSL *'],
  SSL_get0_param: ['X509_VERIFY_PARAM *', 'SSL *'],
  SSL_get0_peer_certificate: ['X509 *', 'const SSL *'],
  SSL_get0_verified_chain: ['STACK_OF(X509) *', 'const SSL *'],
  SSL_get_current_cipher: ['const SSL_CIPHER *', 'const SSL *'],
  SSL_get_error: ['int', 'const SSL *', 'int'],
  SSL_get_rbio: ['BIO *', 'const SSL *'],
  SSL_get_verify_result: ['long', 'const SSL *'],
  SSL_get_version: ['const char *', 'const SSL *'],
  SSL_new: ['SSL *', 'SSL_CTX *'],
  SSL_pending: ['int', 'const SSL *'],
  SSL_read: ['int', 'SSL *', 'void *', 'int'],
  SSL_session_reused: ['int', 'const SSL *'],
  SSL_set_accept_state: ['void', 'SSL *'],
  SSL_set_bio: ['void', 'SSL *', 'BIO *', 'BIO *'],
  SSL_set_cipher_list: ['int', 'SSL *', 'const char *'],
  SSL_set_ciphersuites: ['int', 'SSL *', 'const char *'],
  SSL_set_connect_state: ['void', 'SSL *'],
  SSL_set_num_tickets: ['int', 'SSL *', 'size_t'],
  SSL_set_options: ['uint64_t', 'SSL *', 'uint64_t'],
  SSL_set_psk_client_callback: ['void', 'SSL *', 'SSL_psk_client_cb_func'],
  SSL_set_psk_server_callback: ['void', 'SSL *', 'SSL_psk_server_cb_func'],
  SSL_set_session_id_context: ['int', 'SSL *', 'const unsigned char *', 'unsigned int'],
  SSL_set_verify: ['void', 'SSL *', 'int', 'SSL_verify_cb'],
  SSL_set_verify_depth: ['void', 'SSL *', 'int'],
  SSL_shutdown: ['int', 'SSL *'],
  SSL_up_ref: ['int', 'SSL *'],
  SSL_write: ['int', 'SSL *', 'const void *', 'int'],
  TLS_method: ['const SSL_METHOD *'],
  X509_CRL_free: ['void', 'X509_CRL *'],
  X509_CRL_get0_lastUpdate: ['const ASN1_TIME *', 'const X509_CRL *'],
  X509_CRL_get0_nextUpdate: ['const ASN1_TIME *', 'const X509_CRL *'],
  X509_STORE_add_cert: ['int', 'X509_STORE *', 'X509 *'],
  X509_STORE_add_crl: ['int', 'X509_STORE *', 'X509_CRL *'],
  X509_STORE_new: ['X509_STORE *'],
  X509_VERIFY_PARAM_set1_host: ['int', 'X509_VERIFY_PARAM *', 'const char *', 'size_t'],
  X509_VERIFY_PARAM_set1_ip_asc: ['int', 'X509_VERIFY_PARAM *', 'const char *'],
  X509_VERIFY_PARAM_set_flags: ['int', 'X509_VERIFY_PARAM *', 'unsigned long'],
  X509_free: ['void', 'X509 *'],
  X509_verify_cert_error_string: ['const char *', 'long'],
  i2d_X509: ['int', 'const X509 *', 'unsigned char **'],
  memcpy: ['void *', 'void *', 'const void *', 'size_t'],
} as const;

/** The prototype of each type of function pointer. */
export const CALLBACKS = {
  SSL_psk_client_cb_func: [
    'unsigned int',
    'SSL *',
    'const char *',
    'char *',
    'unsigned int',
    'unsigned char *',
    'unsigned int',
  ],
  SSL_psk_server_cb_func: [
    'unsigned int',
    'SSL *',
    'const char *',
    'unsigned char *',
    'unsigned int',
  ],
  SSL_verify_cb: ['int', 'int', 'X509_STORE_CTX *'],
} as const;

export const OPENSSL = {
  SSL3_RT_HEADER_LENGTH: 5,
  SSL_CTRL_CHAIN_CERT: 89,
  SSL_CTRL_CLEAR_MODE: 78,
  SSL_CTRL_SET_DH_AUTO: 118,
  SSL_CTRL_SET_MAX_CERT_LIST: 51,
  SSL_CTRL_SET_MIN_PROTO_VERSION: 123,
  SSL_CTRL_SET_SESS_CACHE_MODE: 44,
  SSL_CTRL_SET_TLSEXT_HOSTNAME: 55,
  SSL_CTRL_SET_VERIFY_CERT_STORE: 106,
  SSL_ERROR_WANT_READ: 2,
  SSL_ERROR_ZERO_RETURN: 6,
  SSL_MODE_AUTO_RETRY: 4,
  SSL_OP_CIPHER_SERVER_PREFERENCE: 1 << 22,
  SSL_OP_NO_RENEGOTIATION: 1 << 30,
  SSL_OP_NO_TICKET: 1 << 14,
  SSL_SESS_CACHE_OFF: 0,
  SSL_VERIFY_FAIL_IF_NO_PEER_CERT: 2,
  SSL_VERIFY_PEER: 1,
  TLS1_2_VERSION: 0x303,
  TLS1_3_VERSION: 0x304,
  TLSEXT_NAMETYPE_host_name: 0,
  X509_V_ERR_CERT_HAS_EXPIRED: 10,
  X509_V_ERR_CERT_NOT_YET_VALID: 9,
  X509_V_ERR_CERT_REVOKED: 23,
  X509_V_ERR_CERT_SIGNATURE_FAILURE: 7,
  X509_V_ERR_CERT_UNTRUSTED: 27,
  X509_V_ERR_CRL_HAS_EXPIRED: 12,
  X509_V_ERR_DEPTH_ZERO_SELF_SIGNED_CERT: 18,
  X509_V_ERR_HOSTNAME_MISMATCH: 62,
  X509_V_ERR_INVALID_PURPOSE: 26,
  X509_V_ERR_IP_ADDRESS_MISMATCH: 64,
  X509_V_ERR_SELF_SIGNED_CERT_IN_CHAIN: 19,
  X509_V_ERR_UNABLE_TO_GET_CRL: 3,
  X509_V_ERR_UNABLE_TO_GET_ISSUER_CERT: 2,
  X509_V_ERR_UNABLE_TO_GET_ISSUER_CERT_LOCALLY: 20,
  X509_V_ERR_UNABLE_TO_VERIFY_LEAF_SIGNATURE: 21,
  X509_V_FLAG_CRL_CHECK: 4,
  X509_V_FLAG_CRL_CHECK_ALL: 8,
  X509_V_OK: 0,
} as const;

/** Options that were added in OpenSSL 3.2. Earlier versions ignore these bits. */
export const OPENSSL_3_2 = { SSL_OP_NO_RX_CERTIFICATE_COMPRESSION: 2 ** 33 } as const;

/** The address of a C object. For example, `Pointer<'SSL'>` is `SSL *`, and is not accepted as `BIO *`. */
export type Pointer<Target extends string> = bigint & { readonly target: Target };

type Integer = 'int' | 'unsigned int' | 'long' | 'unsigned long' | 'size_t' | 'uint64_t';
type CallbackName = keyof typeof CALLBACKS;

/** The value that C code provides for a type: the result of a function, or an argument of a callback. */
type FromC<Type> = Type extends Integer
  ? number
  : Type extends 'const char *'
    ? string | null
    : Type extends `${infer Target} *`
      ? Pointer<Target extends `const ${infer Name}` ? Name : Target> | null
      : undefined;

/** The values that C code accepts for a type. A number in place of a buffer is its address. */
type ToC<Type> = Type extends CallbackName
  ? Pointer<Type> | null
  : Type extends 'const char *'
    ? string
    : Type extends `${string} **`
      ? BigUint64Array | Uint32Array | null
      : Type extends 'void *' | 'const void *'
        ? Uint8Array | number | Pointer<string> | null
        : Type extends 'const unsigned char *'
          ? Uint8Array
          : FromC<Type>;

type Imported<Prototype> = Prototype extends readonly [infer Result, ...infer Types]
  ? (...args: { [Index in keyof Types]: ToC<Types[Index]> }) => FromC<Result>
  : never;

type Exported<Prototype> = Prototype extends readonly [infer Result, ...infer Types]
  ? (...args: { [Index in keyof Types]: FromC<Types[Index]> }) => ToC<Result>
  : never;

export type CallbackArguments<Name extends CallbackName> = Parameters<
  Exported<(typeof CALLBACKS)[Name]>
>;

type OpenSsl = { readonly [Name in keyof typeof FUNCTIONS]: Imported<(typeof FUNCTIONS)[Name]> };

let library: OpenSsl | undefined;
let koffiModule: typeof Koffi | undefined;
const loadKoffi = (): typeof Koffi =>
  (koffiModule ??= createRequire(import.meta.url)('koffi') as typeof Koffi);

/** Returns the type as which koffi passes a C type. Only the TypeScript types tell pointers apart. */
export function toKoffiType(type: string): string {
  const isPointer = type in CALLBACKS || (type.endsWith('*') && type !== 'const char *');
  return isPointer ? 'void *' : type;
}

function toKoffiPrototype([result, ...parameters]: readonly [string, ...string[]]): [
  result: string,
  parameters: string[],
] {
  return [toKoffiType(result), parameters.map(toKoffiType)];
}

/**
 * Returns the functions, which are bound on first use.
 * @throws ControlError with code `bad-config` if this build of Node.js has another major version of
 *   OpenSSL, or does not export all of the functions.
 */
export function openssl(): OpenSsl {
  return (library ??= bindOpenSsl(null));
}

/** Binds the functions of the shared library `path`, or of the running program if `path` is null. */
export function bindOpenSsl(path: string | null): OpenSsl {
  const version = process.versions.openssl;
  if (Number.parseInt(version) !== CHECKED_MAJOR_VERSION)
    throw tlsUnavailable(
      `uses OpenSSL ${version}, whose interface dmiod has not been checked against`,
    );
  try {
    const program = loadKoffi().load(path);
    const functions = Object.entries(FUNCTIONS).map(([name, prototype]) => [
      name,
      program.func(name, ...toKoffiPrototype(prototype)),
    ]);
    return Object.fromEntries(functions) as OpenSsl;
  } catch (error) {
    throw tlsUnavailable(`does not export OpenSSL (${getErrorMessage(error)})`);
  }
}

function tlsUnavailable(reason: string): ControlError {
  return new ControlError(
    'bad-config',
    `TLS is unavailable, because ${process.execPath} ${reason}. Use a build of Node.js with OpenSSL ${CHECKED_MAJOR_VERSION}`,
  );
}

/** Returns a C function pointer, which is never freed and may be called only in this thread. */
export function registerCallback<Name extends CallbackName>(
  name: Name,
  callback: Exported<(typeof CALLBACKS)[Name]>,
): Pointer<Name> {
  const koffi = loadKoffi();
  const type = koffi.pointer(koffi.proto(...toKoffiPrototype(CALLBACKS[name])));
  return koffi.register(callback, type) as Pointer<Name>;
}

/** Returns the address of a buffer, which must be outside the V8 heap. */
export function toPointer(bytes: Uint8Array): Pointer<'unsigned char'> {
  return loadKoffi().address(bytes) as Pointer<'unsigned char'>;
}

/** Returns the pointer that a function has stored through a parameter of the type `Target **`. */
export function readPointer<Target extends string>(slot: BigUint64Array): Pointer<Target> {
  return slot[0] as Pointer<Target>;
}
