// A proxy between an agent and the API server, with which a test delays requests and drops replies.
import { once } from 'node:events';
import { readFileSync } from 'node:fs';
import type { IncomingMessage, ServerResponse } from 'node:http';
import { createServer, request, type Server } from 'node:https';
import type { AddressInfo } from 'node:net';
import { pipeline } from 'node:stream';
import { buffer } from 'node:stream/consumers';

import { volumeSchema, type Volume } from '../../../kubernetes/api/resources.ts';
import type { ApiServer } from './api-server.ts';

/** A write of a volume's status that the proxy has taken out of the normal flow. */
export interface HeldWrite {
  /** Sends the request to the server, and returns the HTTP status. The agent gets no reply. */
  deliver(): Promise<number | undefined>;
  /** Like `deliver`, but passes the reply on. */
  answer(): Promise<number | undefined>;
  /** Breaks the agent's connection. */
  disconnect(): void;
}

export class ApiProxy {
  /** Sees each write of a volume's status, and returns true to keep it from being forwarded. */
  intercept: ((volume: Volume, write: HeldWrite) => boolean) | undefined;
  private readonly api: ApiServer;
  private readonly server: Server;

  constructor(api: ApiServer) {
    this.api = api;
    const credentials = { cert: readFileSync(api.certFile), key: readFileSync(api.keyFile) };
    this.server = createServer(credentials, (incoming, reply) => {
      this.handle(incoming, reply).catch(() => reply.destroy());
    });
  }

  /** Starts listening if necessary, and returns the URL. */
  async listen(): Promise<string> {
    if (!this.server.listening) await once(this.server.listen(0, '127.0.0.1'), 'listening');
    return `https://127.0.0.1:${(this.server.address() as AddressInfo).port}`;
  }

  close(): void {
    this.server.close().closeAllConnections();
  }

  /** Resolves with the next write for which `matches` is true. */
  hold(matches: (volume: Volume) => boolean): Promise<HeldWrite> {
    return new Promise((resolve) => {
      this.intercept = (volume, write) => {
        if (!matches(volume)) return false;
        this.intercept = undefined;
        resolve(write);
        return true;
      };
    });
  }

  private async handle(incoming: IncomingMessage, reply: ServerResponse): Promise<void> {
    const { method, headers, url = '' } = incoming;
    const body = await buffer(incoming);
    const forward = async (): Promise<IncomingMessage> => {
      const options = { method, headers, ca: readFileSync(this.api.certFile) };
      const outgoing = request(this.api.url + url, options).end(body);
      const [response] = (await once(outgoing, 'response')) as [IncomingMessage];
      outgoing.on('error', () => reply.destroy());
      return response;
    };
    const answer = async (): Promise<number | undefined> => {
      const response = await forward();
      reply.writeHead(response.statusCode ?? 502, response.headers).flushHeaders();
      pipeline(response, reply, () => undefined);
      return response.statusCode;
    };
    if (method === 'PUT' && url.includes('/dmiodvolumes/')) {
      const write = {
        deliver: async () => (await forward()).resume().statusCode,
        answer,
        disconnect: () => void reply.destroy(),
      };
      if (this.intercept?.(volumeSchema.parse(JSON.parse(body.toString())), write)) return;
    }
    await answer();
  }
}
