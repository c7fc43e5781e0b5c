/** Connections for the kernel's nbd client that need no listener: a pair of sockets each. */
import { Socket } from 'node:net';
import { CLIENT_FLAG, OPTION, OPTION_MAGIC } from '../../core/nbd/proto.ts';
import { getStreamFds } from '../net/socket-handoff.ts';
import { systemCalls } from '../os/syscalls.ts';

/** Longest handshake with ourselves; the loop may be busy. */
const HANDSHAKE_TIMEOUT_MS = 10_000;
/** NBDMAGIC, IHAVEOPT, handshake flags. */
const GREETING_BYTES = 18;
/** The answer to EXPORT_NAME without the zeroes: size, transmission flags. */
const EXPORT_REPLY_BYTES = 10;

/** A connection in transmission, still in our hands. */
export interface LoopbackConnection {
  /** What the kernel is given. */
  readonly fd: number;
  /** Lets go of our copy; what the kernel has taken lives on. */
  release(): void;
}

/**
 * Opens a connection to this daemon itself. `serve` gets the server's end.
 * Null: the export is not there, or no sockets can be had.
 */
export async function openLoopbackConnection(
  exportName: string,
  serve: (socket: Socket) => void,
): Promise<LoopbackConnection | null> {
  const pair = systemCalls().socketPair();
  if (pair === undefined) return null;
  const [serverFd, clientFd] = pair;
  const socket = new Socket({ fd: clientFd, readable: true, writable: true });
  const negotiation = handshake(socket, exportName);
  serve(new Socket({ fd: serverFd, readable: true, writable: true, allowHalfOpen: true }));
  const isNegotiated = await negotiation;
  const fd = getStreamFds(socket, socket)?.input;
  if (!isNegotiated || fd === undefined) {
    socket.destroy();
    return null;
  }
  return { fd, release: () => socket.destroy() };
}

/** False: refused, or too late. */
function handshake(socket: Socket, exportName: string): Promise<boolean> {
  return new Promise((resolve) => {
    const timer = setTimeout(() => done(false), HANDSHAKE_TIMEOUT_MS);
    let received = Buffer.alloc(0);
    let isOptionSent = false;
    const done = (isNegotiated: boolean): void => {
      clearTimeout(timer);
      // From here on every byte is the kernel's.
      socket.pause();
      socket.removeAllListeners('data');
      resolve(isNegotiated);
    };
    socket.on('error', () => done(false));
    socket.on('close', () => done(false));
    socket.on('data', (bytes: Buffer) => {
      received = Buffer.concat([received, bytes]);
      if (!isOptionSent && received.length >= GREETING_BYTES) {
        isOptionSent = true;
        received = received.subarray(GREETING_BYTES);
        socket.write(encodeExportNameOption(exportName));
      }
      if (isOptionSent && received.length >= EXPORT_REPLY_BYTES) done(true);
    });
  });
}

/** Client flags and NBD_OPT_EXPORT_NAME, whose answer has no header. */
function encodeExportNameOption(exportName: string): Buffer {
  const name = Buffer.from(exportName);
  const bytes = Buffer.alloc(20);
  bytes.writeUInt32BE(CLIENT_FLAG.FIXED_NEWSTYLE | CLIENT_FLAG.NO_ZEROES, 0);
  bytes.writeUInt32BE(OPTION_MAGIC.HIGH, 4);
  bytes.writeUInt32BE(OPTION_MAGIC.LOW, 8);
  bytes.writeUInt32BE(OPTION.EXPORT_NAME, 12);
  bytes.writeUInt32BE(name.length, 16);
  return Buffer.concat([bytes, name]);
}
