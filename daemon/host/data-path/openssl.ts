/*
 * Binds the OpenSSL library that Node.js contains and exports for its addons. Node's own TLS sockets
 * belong to the event loop of one thread, whereas an SSL object can move to an I/O thread.
 */

import { createRequire } from 'node:module';
import type Koffi from 'koffi';

import { ControlError, getErrorMessage } from '../../../core/control/error.ts';

export type Pointer = bigint;
type Argument = Pointer | number | string | ArrayBufferView | null;

/** The result and the parameters of each function. See `TYPES` for the letters. */
const SIGNATURES = {
  BIO_free: 'i:p',
  BIO_new_bio_pair: 'i:plpl',
  BIO_new: 'p:p',
  BIO_s_mem: 'p:',
  BIO_nread: 'i:ppi',
  BIO_nread0: 'i:pp',
  BIO_nwrite: 'i:ppi',
  BIO_nwrite0: 'i:pp',
  BIO_read: 'i:ppi',
  BIO_up_ref: 'i:p',
  BIO_write: 'i:ppi',
  ERR_clear_error: 'v:',
  ERR_get_error: 'l:',
  ERR_reason_error_string: 's:l',
  EVP_PKEY_free: 'v:p',
  PEM_read_bio_PrivateKey: 'p:ppps',
  PEM_read_bio_X509_AUX: 'p:ppps',
  PEM_read_bio_X509_CRL: 'p:ppps',
  SSL_CIPHER_get_name: 's:p',
  SSL_CTX_free: 'v:p',
  SSL_CTX_get_cert_store: 'p:p',
  SSL_CTX_new: 'p:p',
  SSL_add_client_CA: 'i:pp',
  SSL_ctrl: 'l:pilp',
  SSL_do_handshake: 'i:p',
  SSL_free: 'v:p',
  SSL_get0_param: 'p:p',
  SSL_get0_peer_certificate: 'p:p',
  SSL_get_SSL_CTX: 'p:p',
  SSL_get_current_cipher: 'p:p',
  SSL_get_error: 'i:pi',
  SSL_get_verify_result: 'l:p',
  SSL_get_version: 's:p',
  SSL_new: 'p:p',
  SSL_read: 'i:ppi',
  SSL_session_reused: 'i:p',
  SSL_set_accept_state: 'v:p',
  SSL_set_bio: 'v:ppp',
  SSL_set_cipher_list: 'i:ps',
  SSL_set_ciphersuites: 'i:ps',
  SSL_set_connect_state: 'v:p',
  SSL_set_num_tickets: 'i:pl',
  SSL_set_options: 'l:pl',
  SSL_set_psk_client_callback: 'v:pp',
  SSL_set_psk_server_callback: 'v:pp',
  SSL_set_session_id_context: 'i:psi',
  SSL_set_verify: 'v:pip',
  SSL_shutdown: 'i:p',
  SSL_up_ref: 'i:p',
  SSL_use_PrivateKey: 'i:pp',
  SSL_use_certificate: 'i:pp',
  SSL_write: 'i:ppi',
  TLS_method: 'p:',
  X509_CRL_free: 'v:p',
  X509_STORE_add_cert: 'i:pp',
  X509_STORE_add_crl: 'i:pp',
  X509_STORE_new: 'p:',
  X509_VERIFY_PARAM_set1_host: 'i:psl',
  X509_VERIFY_PARAM_set1_ip_asc: 'i:ps',
  X509_VERIFY_PARAM_set_flags: 'i:pl',
  X509_free: 'v:p',
  X509_verify_cert_error_string: 's:l',
  i2d_X509: 'i:pp',
  memcpy: 'v:ppl',
} as const;

const TYPES = { i: 'int', l: 'long', p: 'void *', s: 'const char *', v: 'void' } as const;
type Result<Signature> = Signature extends `p${string}`
  ? Pointer | null
  : Signature extends `s${string}`
    ? string | null
    : number;

type OpenSsl = {
  readonly [Name in keyof typeof SIGNATURES]: (
    ...args: readonly Argument[]
  ) => Result<(typeof SIGNATURES)[Name]>;
};

let library: OpenSsl | undefined;
const loadKoffi = (): typeof Koffi => createRequire(import.meta.url)('koffi') as typeof Koffi;

function parseSignature(signature: string): [result: string, parameters: string[]] {
  const [result = '', ...parameters] = Array.from(
    signature.replace(':', ''),
    (letter) => TYPES[letter as keyof typeof TYPES],
  );
  return [result, parameters];
}

/**
 * Returns the functions, which are bound on first use.
 * @throws ControlError with code `bad-config` if this build of Node.js does not export all of them.
 */
export function openssl(): OpenSsl {
  return (library ??= bindOpenSsl(null));
}

/** Binds the functions of the shared library `path`, or of the running program if `path` is null. */
export function bindOpenSsl(path: string | null): OpenSsl {
  try {
    const program = loadKoffi().load(path);
    const functions = Object.entries(SIGNATURES).map(([name, signature]) => [
      name,
      program.func(name, ...parseSignature(signature)),
    ]);
    return Object.fromEntries(functions) as OpenSsl;
  } catch (error) {
    throw new ControlError(
      'bad-config',
      `TLS is unavailable, because ${process.execPath} does not export OpenSSL 3 (${getErrorMessage(error)}). Use a build of Node.js from nodejs.org`,
    );
  }
}

/** Returns a C function pointer, which is never freed and may be called only in this thread. */
export function registerCallback(
  signature: string,
  callback: (...args: never[]) => number,
): Pointer {
  const koffi = loadKoffi();
  return koffi.register(callback, koffi.pointer(koffi.proto(...parseSignature(signature))));
}

/** Returns the address of a buffer, which must be outside the V8 heap. */
export function toPointer(bytes: Uint8Array): Pointer {
  return loadKoffi().address(bytes);
}
