/**
 * Recognizes a client across its connections, and across restarts of the daemon (client-registry.ts).
 * A local client is a process. Any other client is known by its address or user, and by its TLS name.
 */
import { readFileSync } from 'node:fs';
import * as z from 'zod';

import { isSystemError } from '../../../core/base/expected-errors.ts';
import { readBootId } from '../../host/os/boot-id.ts';
import { getErrorCode } from '../../host/os/system-error.ts';
import type { ClientIdentity } from './client.ts';

export const clientKeySchema = z.strictObject({
  /** Null for TCP, and for a process in another PID namespace, whose PID the kernel reports as 0. */
  process: z
    .strictObject({
      pid: z.int().positive(),
      /** The boot ID and the start time, which tell a reused PID from the original. */
      start: z.string(),
    })
    .nullable(),
  uid: z.int().nullable(),
  address: z.string().nullable(),
  /** The name of the pre-shared key, or the subject of the certificate. */
  tlsName: z.string().nullable(),
  /** A forwarding dmiod is known only by this identity, which outlives its process. */
  forwarder: z.strictObject({ id: z.string(), host: z.string() }).optional(),
});

export type ClientKey = z.infer<typeof clientKeySchema>;

/** The position of `starttime` among the fields that follow the command name in /proc/PID/stat. */
const START_TIME_FIELD = 19;

/** Returns the key of the client that has made a connection. */
export function createClientKey({
  credentials,
  address,
  tls,
  forwarder,
}: ClientIdentity): ClientKey {
  if (forwarder !== undefined) {
    const { id, host } = forwarder;
    return { process: null, uid: null, address: null, tlsName: null, forwarder: { id, host } };
  }
  const pid = credentials?.pid ?? 0;
  const subject = Object.entries(tls?.subject ?? {}).map(
    ([key, values]) => `${key}=${values.join('+')}`,
  );
  return {
    process: pid > 0 ? { pid, start: readProcess(pid)?.start ?? '' } : null,
    uid: credentials?.uid ?? null,
    address,
    tlsName: tls?.psk ?? (subject.length > 0 ? subject.join(',') : null),
  };
}

export function hasExited({ process }: ClientKey): boolean {
  return process !== null && readProcess(process.pid)?.start !== process.start;
}

/** Returns true for a local program that inspects disks, and so cannot be the destination of a migration. */
export function isProbe({ process }: ClientKey): boolean {
  const command = process && readProcess(process.pid)?.command;
  return command === 'qemu-img' || command === 'nbdinfo';
}

/** Returns the name of a client for messages, such as "qemu-system-x86 (PID 812, UID 64055)". */
export function describeClient(key: ClientKey): string {
  const { process, uid, address, tlsName, forwarder } = key;
  if (forwarder !== undefined) return `the clients of host ${forwarder.host}`;
  const found = process && readProcess(process.pid);
  const command = found !== null && found.start === process?.start ? found.command : 'process';
  const details = [
    ...(process === null ? [] : [`PID ${process.pid}`]),
    ...(uid === null ? [] : [`UID ${uid}`]),
    ...(tlsName === null ? [] : [`TLS ${tlsName}`]),
  ];
  return `${address ?? command}${details.length > 0 ? ` (${details.join(', ')})` : ''}`;
}

function readProcess(pid: number): { readonly command: string; readonly start: string } | null {
  let bootId = '';
  let stat = '';
  try {
    bootId = readBootId();
    stat = readFileSync(`/proc/${pid}/stat`, 'utf8');
  } catch (error) {
    if (!isSystemError(error)) throw error;
    // The mount option hidepid hides the processes of other users. The PID must then suffice.
    return exists(pid) ? { command: 'process', start: bootId } : null;
  }
  // The command name may itself contain parentheses and spaces.
  const end = stat.lastIndexOf(')');
  const fields = stat.slice(end + 2).split(' ');
  if (fields[0] === 'Z') return null;
  const command = stat.slice(stat.indexOf('(') + 1, end);
  return { command, start: `${bootId} ${fields[START_TIME_FIELD] ?? ''}` };
}

function exists(pid: number): boolean {
  try {
    return process.kill(pid, 0);
  } catch (error) {
    return getErrorCode(error) !== 'ESRCH';
  }
}
