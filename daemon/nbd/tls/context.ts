/*
 * Parses certificates, keys and revocation lists into an SSL_CTX, which all connections with those
 * credentials share. A revocation list can have megabytes, so no connection may cause it to be parsed.
 */
import { OPENSSL, openssl, type Pointer } from '../../host/data-path/openssl.ts';
import { listAuthorities } from '../../host/os/authorities.ts';
import { NO_CERTIFICATES, SECURITY_LEVEL, tlsConfigError, type Pems } from './credentials.ts';
import { takeError } from './session.ts';
import { readCertificateValidity, readCrlValidity, type Validity } from './x509.ts';

export interface TlsContext {
  readonly pointer: Pointer<'SSL_CTX'>;
  /** A client's authorities are missing, because only the one that its server uses matters. */
  readonly validities: readonly Validity[];
}

const contexts = new WeakMap<Pems, TlsContext>();
/** Each session has its own reference, so it can outlive the credentials. */
const finalizer = new FinalizationRegistry((pointer: Pointer<'SSL_CTX'>) =>
  openssl().SSL_CTX_free(pointer),
);
let defaultStore: Pointer<'X509_STORE'> | null = null;

/**
 * Returns the context for `pems`, which is created on first use and lasts as long as that object.
 * @throws ControlError with code `bad-config` if OpenSSL rejects the credentials.
 */
export function getContext(pems: Pems): TlsContext {
  const key = pems.cert === null && pems.ca === null ? NO_CERTIFICATES : pems;
  const context = contexts.get(key) ?? createContext(key);
  contexts.set(key, context);
  return context;
}

/**
 * Frees the context of replaced credentials once its sessions have ended. The garbage collector would
 * take long to do that, because it does not see OpenSSL's memory.
 */
export function releaseContext(pems: Pems): void {
  const context = contexts.get(pems);
  if (context === undefined) return;
  contexts.delete(pems);
  finalizer.unregister(context);
  openssl().SSL_CTX_free(context.pointer);
}

function createContext(pems: Pems): TlsContext {
  const { cert, key, ca, crl } = pems;
  const role = 'serverName' in pems ? 'client' : 'server';
  const c = openssl();
  c.ERR_clear_error();
  const pointer = c.SSL_CTX_new(c.TLS_method());
  if (pointer === null) throw tlsConfigError(`cannot set up TLS: ${takeError()}`);
  const validities: Validity[] = [];
  const context = { pointer, validities };
  finalizer.register(context, pointer, context);
  c.SSL_CTX_set_security_level(pointer, SECURITY_LEVEL);
  // A resumed session would skip the verification, and would look like the use of a pre-shared key.
  c.SSL_CTX_ctrl(pointer, OPENSSL.SSL_CTRL_SET_SESS_CACHE_MODE, OPENSSL.SSL_SESS_CACHE_OFF, null);
  const store = c.SSL_CTX_get_cert_store(pointer);
  forEachPem(cert, 'X509', (x509, i) => {
    validities.push(readCertificateValidity(x509, `in ${role}-cert.pem`));
    return i === 0
      ? c.SSL_CTX_use_certificate(pointer, x509)
      : c.SSL_CTX_ctrl(pointer, OPENSSL.SSL_CTRL_CHAIN_CERT, 1, x509);
  });
  forEachPem(key, 'EVP_PKEY', (pkey) => c.SSL_CTX_use_PrivateKey(pointer, pkey));
  forEachPem(ca, 'X509', (x509) => {
    if (role === 'server') validities.push(readCertificateValidity(x509, 'in ca-cert.pem'));
    return c.X509_STORE_add_cert(store, x509) && c.SSL_CTX_add_client_CA(pointer, x509);
  });
  forEachPem(crl, 'X509_CRL', (list) => {
    validities.push(...readCrlValidity(list));
    return c.X509_STORE_add_crl(store, list);
  });
  const flags = OPENSSL.X509_V_FLAG_CRL_CHECK | OPENSSL.X509_V_FLAG_CRL_CHECK_ALL;
  if (crl !== null) check(c.X509_VERIFY_PARAM_set_flags(c.SSL_CTX_get0_param(pointer), flags));
  return context;
}

/** Throws OpenSSL's error unless `result` is 1. */
export function check(result: number): void {
  if (result !== 1) throw tlsConfigError(`cannot set up TLS: ${takeError()}`);
}

/** Returns the authorities for a leg whose URI names none. */
export function getDefaultStore(): Pointer<'X509_STORE'> | null {
  if (defaultStore !== null) return defaultStore;
  const pems = listAuthorities();
  const store = openssl().X509_STORE_new();
  forEachPem(pems.join('\n'), 'X509', (x509) => openssl().X509_STORE_add_cert(store, x509));
  defaultStore = store;
  return store;
}

type PemKind = 'X509' | 'X509_CRL' | 'EVP_PKEY';
type PemFunctions = {
  readonly [Kind in PemKind]: readonly [
    read: (
      bio: Pointer<'BIO'> | null,
      into: null,
      ask: null,
      passphrase: Uint8Array,
    ) => Pointer<Kind> | null,
    free: (object: Pointer<Kind>) => void,
  ];
};

/** Calls `use`, which returns 1 on success, for each object of one kind in `text`. */
function forEachPem<Kind extends PemKind>(
  text: string | null,
  kind: Kind,
  use: (object: Pointer<Kind>, index: number) => number,
): void {
  if (text === null) return;
  const c = openssl();
  const functions: PemFunctions = {
    X509: [c.PEM_read_bio_X509_AUX, c.X509_free],
    X509_CRL: [c.PEM_read_bio_X509_CRL, c.X509_CRL_free],
    EVP_PKEY: [c.PEM_read_bio_PrivateKey, c.EVP_PKEY_free],
  };
  const [read, free] = functions[kind];
  const bio = c.BIO_new(c.BIO_s_mem());
  c.BIO_write(bio, Buffer.from(text), Buffer.byteLength(text));
  let result = 1;
  for (let i = 0; result === 1; i += 1) {
    // The empty passphrase keeps OpenSSL from prompting for one.
    const object = read(bio, null, null, Buffer.from('\0'));
    if (object === null) break;
    result = use(object, i);
    free(object);
  }
  c.BIO_free(bio);
  check(result);
  c.ERR_clear_error();
}
