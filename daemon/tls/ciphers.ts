// The cipher suites that the TLS server and the TLS client use with pre-shared keys (PSK).

/**
 * Cipher suites for pre-shared keys with forward secrecy, in order of preference. The TLS 1.3
 * suites are limited to SHA-256, because OpenSSL assumes SHA-256 for a key that specifies no hash
 * and cannot use such a key with another hash.
 */
export const PSK_CIPHERS =
  'TLS_AES_128_GCM_SHA256:TLS_CHACHA20_POLY1305_SHA256:ECDHE-PSK-CHACHA20-POLY1305:DHE-PSK-AES256-GCM-SHA384:DHE-PSK-AES128-GCM-SHA256';
