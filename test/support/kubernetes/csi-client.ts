// Calls the driver's gRPC methods, as the sidecars and the kubelet do.
import * as grpc from '@grpc/grpc-js';

import { loadServices } from '../../../kubernetes/csi/server.ts';

const SERVICES = loadServices();

/** A failed call. `code` is the name of the gRPC status, such as ABORTED. */
export class CsiError extends Error {
  readonly code: string;

  constructor(method: string, { code, details }: grpc.ServiceError) {
    super(`${method}: ${grpc.status[code]}: ${details}`);
    this.code = grpc.status[code];
  }
}

/** Makes one call on a new connection. Rejects with a CsiError. */
export function callCsi<Response = unknown>(
  socket: string,
  service: 'Identity' | 'Controller' | 'Node' | 'Registration',
  method: string,
  request: object = {},
  timeoutMs = 120_000,
): Promise<Response> {
  const name = `${service === 'Registration' ? 'pluginregistration' : 'csi.v1'}.${service}`;
  const definition = (SERVICES[name] as grpc.ServiceDefinition)[method];
  if (definition === undefined) throw new Error(`${name} has no method ${method}`);
  const options = { 'grpc.use_local_subchannel_pool': 1 };
  const client = new grpc.Client(`unix:${socket}`, grpc.credentials.createInsecure(), options);
  return new Promise((resolve, reject) => {
    client.makeUnaryRequest<object, Response>(
      definition.path,
      definition.requestSerialize,
      definition.responseDeserialize,
      request,
      { deadline: Date.now() + timeoutMs },
      (error, response) => {
        client.close();
        if (error === null) resolve(response as Response);
        else reject(new CsiError(method, error));
      },
    );
  });
}
