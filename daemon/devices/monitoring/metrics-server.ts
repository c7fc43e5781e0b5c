/**
 * Serves the Prometheus metrics page over HTTP. The endpoint has no authentication, so the number
 * and duration of connections are limited.
 */
import { createServer, type Server, type ServerResponse } from 'node:http';
import { isIP, type Socket } from 'node:net';
import { hostname } from 'node:os';

import { ControlError } from '../../../core/control/error.ts';
import type { Log } from '../../../core/base/ports.ts';
import { RateLimitedLog } from '../../host/log/rate-limit.ts';
import type { MetricsAddress, MetricsDetail } from './metrics.ts';
import { listenOnHost, getBoundPort } from '../../nbd/server/all-addresses.ts';
import { getErrorCode, describeError } from '../../host/os/system-error.ts';

/** When a new connection exceeds this limit, the oldest connection is closed. */
export const MAX_METRICS_CONNECTIONS = 32;
/** The time limit for receiving a complete request, measured from the start of the connection. */
const REQUEST_TIMEOUT_MS = 5000;
/**
 * Idle connections are closed early, because a scraper returns only after seconds or minutes and
 * can reconnect.
 */
const KEEP_ALIVE_MS = 5000;

/** The HTTP servers of the metrics endpoint, one for each address of the configured host. */
export class MetricsServer {
  private readonly servers: readonly Server[];

  private constructor(servers: readonly Server[]) {
    this.servers = servers;
  }

  /**
   * Starts serving /metrics on every address of the host, and calls `renderPage` for each GET or
   * HEAD request for that path. A request gets status 403 if `isAllowedHostHeader` refuses it, 404
   * for any other path or method, and 500 if `renderPage` fails. Errors of the listening sockets
   * after startup are ignored.
   * @throws ControlError with code `address-in-use` or `io` if the server cannot listen.
   */
  static async listen(
    { host, port }: MetricsAddress,
    renderPage: (detail: MetricsDetail) => Promise<string>,
    log: Log,
  ): Promise<MetricsServer> {
    const rateLimitedLog = new RateLimitedLog(log);
    const connections = new Set<Socket>();
    const makeServer = (): Server => {
      const timeouts = {
        headersTimeout: REQUEST_TIMEOUT_MS,
        requestTimeout: REQUEST_TIMEOUT_MS,
        connectionsCheckingInterval: REQUEST_TIMEOUT_MS / 5,
        keepAliveTimeout: KEEP_ALIVE_MS,
      };
      const server = createServer(timeouts, (request, response) => {
        const { method, url, headers } = request;
        // Treat HEAD like GET, because Node.js itself omits the response body for a HEAD request.
        const isRead = method === 'GET' || method === 'HEAD';
        if (!isAllowedHostHeader(headers.host, host)) {
          rateLimitedLog.warn(
            { host: headers.host ?? '' },
            'metrics request refused: unexpected Host header',
          );
          respond(
            response,
            403,
            'request this page by IP address, or by the host name that dmiod listens on\n',
          );
        } else if (!isRead || url?.split('?')[0] !== '/metrics') {
          respond(response, 404, 'not found: metrics are served at /metrics\n');
        } else {
          const query = new URLSearchParams(url.slice('/metrics'.length));
          renderPage(query.get('detail') === 'full' ? 'full' : 'basic').then(
            (page) => respond(response, 200, page),
            (error: unknown) => {
              log.error({ reason: describeError(error) }, 'cannot generate the metrics page');
              respond(response, 500, 'cannot generate metrics; see the daemon log\n');
            },
          );
        }
      });
      return server.on('connection', (socket: Socket) => {
        connections.add(socket);
        socket.on('close', () => connections.delete(socket));
        const [oldest] = connections;
        if (connections.size <= MAX_METRICS_CONNECTIONS || oldest === undefined) return;
        rateLimitedLog.warn(
          { most: MAX_METRICS_CONNECTIONS },
          'too many metrics connections; closing the oldest',
        );
        connections.delete(oldest);
        oldest.destroy();
      });
    };
    try {
      const servers = await listenOnHost(host, port, makeServer);
      for (const server of servers) server.on('error', () => undefined);
      log.info(
        { metrics: `http://${formatHost(host)}:${getBoundPort(servers[0])}/metrics` },
        'serving metrics',
      );
      return new MetricsServer(servers);
    } catch (error) {
      const code = getErrorCode(error) === 'EADDRINUSE' ? 'address-in-use' : 'io';
      const message = `cannot serve metrics on ${formatHost(host)}:${port}: ${describeError(error)}`;
      throw Object.assign(new ControlError(code, message), { cause: error });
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
 * Returns true if the Host header is absent, an IP address, `localhost`, the listen host or the
 * name of this host.
 *
 * This check prevents DNS rebinding, in which a malicious website points its own domain name at
 * this host so that a visitor's browser can read the page. The browser then sends that domain name
 * in the Host header.
 */
export function isAllowedHostHeader(header: string | undefined, listenHost: string): boolean {
  if (header === undefined) return true;
  const name = header.replace(/:\d*$/, '').toLowerCase();
  const isAddress = isIP(name.replace(/^\[(.*)\]$/, '$1')) !== 0;
  return (
    isAddress ||
    ['localhost', listenHost, hostname()].some((allowed) => allowed.toLowerCase() === name)
  );
}

function formatHost(host: string): string {
  return isIP(host) === 6 ? `[${host}]` : host;
}

function respond(response: ServerResponse, status: number, text: string): void {
  response.writeHead(status, { 'content-type': 'text/plain; version=0.0.4; charset=utf-8' });
  response.end(text);
}
