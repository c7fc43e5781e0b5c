/** The metrics page on the network: who reaches it may read it, and all together hold a few connections. */
import { createServer, type Server, type ServerResponse } from 'node:http';
import { isIP, type Socket } from 'node:net';
import { hostname } from 'node:os';

import { ControlError } from '../../core/control/error.ts';
import type { Log } from '../../core/base/ports.ts';
import { BurstLog } from '../log/rate-limit.ts';
import type { MetricsAddress } from './metrics.ts';
import { listenOnAll, portOf } from '../net/all-addresses.ts';
import { codeOf, reasonOf } from '../os/system-error.ts';

/** Where one more comes, the oldest goes. */
export const MOST_CONNECTIONS = 32;
/** For a whole request, from the connection on. */
const REQUEST_MS = 5000;
/** A scraper comes back after seconds or minutes, and connects again. */
const KEEP_ALIVE_MS = 5000;

export class MetricsServer {
  private readonly servers: readonly Server[];

  private constructor(servers: readonly Server[]) {
    this.servers = servers;
  }

  /** @throws ControlError address-in-use, io */
  static async listen(
    { host, port }: MetricsAddress,
    pageOf: () => Promise<string>,
    log: Log,
  ): Promise<MetricsServer> {
    const strangers = new BurstLog(log);
    const connections = new Set<Socket>();
    const make = (): Server => {
      const times = {
        headersTimeout: REQUEST_MS,
        requestTimeout: REQUEST_MS,
        connectionsCheckingInterval: REQUEST_MS / 5,
        keepAliveTimeout: KEEP_ALIVE_MS,
      };
      const server = createServer(times, (request, response) => {
        const { method, url, headers } = request;
        // Node sends no body to a HEAD.
        const isRead = method === 'GET' || method === 'HEAD';
        if (!isOurName(headers.host, host)) {
          strangers.warn(
            { host: headers.host ?? '' },
            'metrics request refused: unexpected Host header',
          );
          say(
            response,
            403,
            'request this page by IP address, or by the host name that dmiod listens on\n',
          );
        } else if (!isRead || url?.split('?')[0] !== '/metrics') {
          say(response, 404, 'not found: metrics are served at /metrics\n');
        } else {
          pageOf().then(
            (page) => say(response, 200, page),
            (error: unknown) => {
              log.error({ reason: reasonOf(error) }, 'cannot generate the metrics page');
              say(response, 500, 'cannot generate metrics; see the daemon log\n');
            },
          );
        }
      });
      return server.on('connection', (socket: Socket) => {
        connections.add(socket);
        socket.on('close', () => connections.delete(socket));
        const [oldest] = connections;
        if (connections.size <= MOST_CONNECTIONS || oldest === undefined) return;
        strangers.warn(
          { most: MOST_CONNECTIONS },
          'too many metrics connections; closing the oldest',
        );
        connections.delete(oldest);
        oldest.destroy();
      });
    };
    try {
      const servers = await listenOnAll(host, port, make);
      for (const server of servers) server.on('error', () => undefined);
      log.info(
        { metrics: `http://${hostText(host)}:${portOf(servers[0])}/metrics` },
        'serving metrics',
      );
      return new MetricsServer(servers);
    } catch (error) {
      const code = codeOf(error) === 'EADDRINUSE' ? 'address-in-use' : 'io';
      throw new ControlError(
        code,
        `cannot serve metrics on ${hostText(host)}:${port}: ${reasonOf(error)}`,
      );
    }
  }

  close(): void {
    for (const server of this.servers) {
      server.close();
      server.closeAllConnections();
    }
  }
}

/**
 * What a browser was told to call us. A stranger's web site can have its own name point to this machine, and read what
 * it gets ("DNS rebinding"); an address, localhost and our own names it cannot have.
 */
export function isOurName(header: string | undefined, listensOn: string): boolean {
  if (header === undefined) return true;
  const name = header.replace(/:\d*$/, '').toLowerCase();
  const isAddress = isIP(name.replace(/^\[(.*)\]$/, '$1')) !== 0;
  return (
    isAddress || ['localhost', listensOn, hostname()].some((own) => own.toLowerCase() === name)
  );
}

function hostText(host: string): string {
  return isIP(host) === 6 ? `[${host}]` : host;
}

function say(response: ServerResponse, status: number, text: string): void {
  response.writeHead(status, { 'content-type': 'text/plain; version=0.0.4; charset=utf-8' });
  response.end(text);
}
