/**
 * Creates connections from the kernel's nbd driver to this daemon, to replace connections that have
 * died. Each one is a Unix socket pair, so no listener is needed. The driver expects a socket that
 * is already in the NBD transmission phase, so this module performs the client's side of the
 * handshake.
 */
import { Socket } from 'node:net';
import { CLIENT_FLAG, OPTION, OPTION_MAGIC } from '../../core/nbd/proto.ts';
import { getStreamFds } from '../net/socket-handoff.ts';
import { systemCalls } from '../os/syscalls.ts';

/**
 * The timeout for the handshake with this daemon's own server. It is generous because the event
 * loop may be busy.
 */
const HANDSHAKE_TIMEOUT_MS = 10_000;
/** The size of the server's greeting: NBDMAGIC, IHAVEOPT and the handshake flags. */
const GREETING_BYTES = 18;
/**
 * The size of the reply to NBD_OPT_EXPORT_NAME without the zero padding: the export size and the
 * transmission flags.
 */
const EXPORT_REPLY_BYTES = 10;

/** A connection that has completed the handshake and is ready to be passed to the kernel. */
export interface LoopbackConnection {
  /** The descriptor of the client's end, which is passed to the kernel. */
  readonly fd: number;
  /**
   * Closes this process's descriptor. If the kernel has taken the socket, the connection stays
   * open.
   */
  release(): void;
}

/**
 * Opens a connection to the export `exportName` of this daemon. `serve` receives the server's end
 * and must start serving it. Returns null if no socket pair can be created or the handshake fails,
 * for example because the export does not exist.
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

/**
 * Performs the client's side of the handshake without validating the server's replies, and then
 * stops reading from the socket. Resolves to true on success, and to false if the socket fails or
 * closes or the handshake times out.
 */
function handshake(socket: Socket, exportName: string): Promise<boolean> {
  return new Promise((resolve) => {
    const timer = setTimeout(() => done(false), HANDSHAKE_TIMEOUT_MS);
    let received = Buffer.alloc(0);
    let isOptionSent = false;
    const done = (isNegotiated: boolean): void => {
      clearTimeout(timer);
      // Stop reading from the socket once the handshake has ended, because all further bytes belong
      // to the kernel.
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

/**
 * Encodes the client flags followed by NBD_OPT_EXPORT_NAME. The reply to this option has a fixed
 * size and no header.
 */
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
