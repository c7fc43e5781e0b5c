/* Generates X.509 certificates and revocation lists for TLS tests, with openssl and certtool. */

import { existsSync, mkdirSync, writeFileSync } from 'node:fs';
import { join } from 'node:path';
import { runSync } from '../process/run.ts';

interface CertificateOptions {
  /**
   * The subject alternative names in OpenSSL's syntax, for example `DNS:localhost,IP:127.0.0.1`.
   */
  readonly hosts?: string;
  /** The validity period, two days by default. */
  readonly days?: number;
  /** How long ago the certificate became valid. `days` still counts from now. */
  readonly ageDays?: number;
  /** The size of an RSA key, instead of a key on the curve P-256. */
  readonly rsaBits?: number;
}

/**
 * A certificate authority in `dir`. Each issued certificate gets a subdirectory in the layout that
 * libnbd, QEMU and nbdkit expect: ROLE-cert.pem, ROLE-key.pem and ca-cert.pem, where ROLE is
 * `server` or `client`.
 */
export class TestCa {
  readonly dir: string;

  /**
   * Creates `dir`, and generates the authority's key and a self-signed certificate that is valid
   * for two days.
   */
  constructor(dir: string) {
    this.dir = dir;
    mkdirSync(dir, { recursive: true });
    this.openssl(
      ...['req', '-x509', '-newkey', 'ec', '-pkeyopt', 'ec_paramgen_curve:P-256', '-nodes'],
      ...['-keyout', 'ca-key.pem', '-out', 'ca-cert.pem', '-days', '2', '-subj', '/CN=test CA'],
    );
  }

  /**
   * Issues a key and a certificate into the subdirectory `name`, and returns that directory's path.
   * `subject` is a name such as `/CN=localhost`. By default, the certificate is valid for localhost
   * and 127.0.0.1. A negative `days` produces a certificate that expired that many days ago.
   */
  issue(
    name: string,
    role: 'server' | 'client',
    subject: string,
    overrides: CertificateOptions = {},
  ): string {
    const { hosts = 'DNS:localhost,IP:127.0.0.1', days = 2, rsaBits } = overrides;
    // The validity must begin before it ends, or OpenSSL 3.5 refuses to issue the certificate.
    const ageDays = overrides.ageDays ?? (days < 0 ? 1 - days : undefined);
    const keyType = rsaBits ? [`rsa:${rsaBits}`] : ['ec', '-pkeyopt', 'ec_paramgen_curve:P-256'];
    const dir = join(this.dir, name);
    mkdirSync(dir, { recursive: true });
    const [key, request, cert] = ['key', 'req', 'cert'].map((kind) =>
      join(dir, `${role}-${kind}.pem`),
    );
    const usage = role === 'server' ? 'serverAuth' : 'clientAuth';
    const extensions = join(dir, 'extensions');
    const altNames = `subjectAltName=${hosts}\n`;
    writeFileSync(extensions, `${altNames}extendedKeyUsage=${usage}\n`);
    this.openssl(
      ...['req', '-newkey', ...keyType, '-nodes'],
      ...['-keyout', key ?? '', '-out', request ?? '', '-subj', subject],
    );
    if (ageDays !== undefined) {
      const toDate = (inDays: number): string =>
        new Date(Date.now() + inDays * 86_400_000).toISOString().replace(/[-:T]|\.\d+/g, '');
      this.openssl(
        ...[
          ...this.prepareCaCommand(),
          '-batch',
          '-notext',
          '-in',
          request ?? '',
          '-out',
          cert ?? '',
        ],
        ...['-startdate', toDate(-ageDays), '-enddate', toDate(days), '-extfile', extensions],
      );
    } else
      this.openssl(
        ...['x509', '-req', '-in', request ?? '', '-CA', 'ca-cert.pem', '-CAkey', 'ca-key.pem'],
        ...['-CAcreateserial', '-out', cert ?? '', '-days', String(days), '-extfile', extensions],
      );
    this.openssl('x509', '-in', 'ca-cert.pem', '-out', join(dir, 'ca-cert.pem'));
    return dir;
  }

  /**
   * Uses `tool` to write a list that revokes the certificates in `dirs`, which are directories
   * returned by `issue`. Returns the path of the list. Each call overwrites the same file.
   */
  createCrl(tool: 'openssl' | 'certtool', dirs: readonly string[]): string {
    const file = join(this.dir, 'list.pem');
    const certificates = dirs.flatMap((dir) =>
      ['server', 'client'].map((role) => join(dir, `${role}-cert.pem`)).filter(existsSync),
    );
    if (tool === 'openssl') this.createCrlWithOpenssl(file, certificates);
    else this.createCrlWithCerttool(file, certificates);
    return file;
  }

  /** Empties the database of `openssl ca`, and returns the first arguments of that command. */
  private prepareCaCommand(): readonly string[] {
    writeFileSync(join(this.dir, 'index'), '');
    const settings =
      'database = index\ndefault_md = sha256\ndefault_crl_days = 2\n' +
      'rand_serial = yes\nnew_certs_dir = .\npolicy = names\n[names]\ncommonName = optional\n';
    writeFileSync(join(this.dir, 'list.cnf'), `[ca]\ndefault_ca = ours\n[ours]\n${settings}`);
    return ['ca', '-config', 'list.cnf', '-keyfile', 'ca-key.pem', '-cert', 'ca-cert.pem'];
  }

  private createCrlWithOpenssl(file: string, certificates: readonly string[]): void {
    const caArgs = this.prepareCaCommand();
    for (const certificate of certificates) this.openssl(...caArgs, '-revoke', certificate);
    this.openssl(...caArgs, '-gencrl', '-out', file);
  }

  private createCrlWithCerttool(file: string, certificates: readonly string[]): void {
    writeFileSync(join(this.dir, 'list.tmpl'), 'crl_next_update = 2\ncrl_number = 1\n');
    const certificateArgs = certificates.flatMap((certificate) => [
      '--load-certificate',
      certificate,
    ]);
    const caArgs = ['--load-ca-privkey', 'ca-key.pem', '--load-ca-certificate', 'ca-cert.pem'];
    const args = [
      '--generate-crl',
      ...caArgs,
      ...certificateArgs,
      '--template',
      'list.tmpl',
      '--outfile',
      file,
    ];
    const result = runSync(this.dir, 'certtool', ...args);
    if (result.code !== 0) throw new Error(`certtool: ${result.stderr}`);
  }

  /** Runs openssl in the authority's directory, and throws if it fails. */
  private openssl(...args: readonly string[]): void {
    const result = runSync(this.dir, 'openssl', ...args);
    if (result.code !== 0) throw new Error(`openssl ${args[0] ?? ''}: ${result.stderr}`);
  }
}
