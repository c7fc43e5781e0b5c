// Serves gRPC on Unix sockets, and declares what the Controller and Node services have in common.
import { createHash } from 'node:crypto';
import { mkdirSync, rmSync } from 'node:fs';
import { dirname } from 'node:path';
import { promisify } from 'node:util';
import * as grpc from '@grpc/grpc-js';
import { loadSync, type PackageDefinition } from '@grpc/proto-loader';
import * as z from 'zod';

import { VERSION } from '../../core/control/version.ts';
import { DRIVER } from '../api/resources.ts';
import { DriverError } from '../rules/error.ts';
import { explainError, log } from '../runtime.ts';

type Method = (request: unknown) => object | undefined | Promise<object | undefined>;
/** The methods of one gRPC service, by their names in the .proto file. */
export type Service = Readonly<Record<string, Method>>;

/** Returns the services and messages of the .proto files, which the build copies beside this module. */
export function loadServices(): PackageDefinition {
  const options = { includeDirs: [import.meta.dirname], enums: String, longs: Number };
  return loadSync(['csi.proto', 'registration.proto'], options);
}

/** Returns a method that answers INVALID_ARGUMENT unless the request has this shape. */
export function defineMethod<Shape extends z.ZodRawShape>(
  shape: Shape,
  handle: (request: z.output<z.ZodObject<Shape>>) => ReturnType<Method> | Promise<void>,
): Method {
  const schema = z.object(shape);
  return async (request) => {
    const { data, error } = schema.safeParse(request);
    if (data !== undefined) return (await handle(data)) ?? undefined;
    const problems = error?.issues.map(({ path, message }) => `${path.join('.')}: ${message}`);
    throw new DriverError('INVALID_ARGUMENT', problems?.join('; ') ?? '');
  };
}

/** Listens on `socket`. `services` maps the full name of each service to its methods. */
export async function serve(socket: string, services: Record<string, Service>): Promise<void> {
  const definitions = loadServices();
  const server = new grpc.Server();
  for (const [service, methods] of Object.entries(services)) {
    const handlers = Object.entries(methods).map(([name, run]) => [name, toHandler(name, run)]);
    server.addService(
      definitions[service] as grpc.ServiceDefinition,
      Object.fromEntries(handlers) as grpc.UntypedServiceImplementation,
    );
  }
  mkdirSync(dirname(socket), { recursive: true });
  rmSync(socket, { force: true });
  const bind = promisify(server.bindAsync.bind(server));
  await bind(`unix:${socket}`, grpc.ServerCredentials.createInsecure());
}

function toHandler(method: string, run: Method): grpc.handleUnaryCall<unknown, object> {
  return ({ request }, reply) => {
    Promise.resolve(request)
      .then(run)
      .then(
        (response) => reply(null, response ?? {}),
        (error: unknown) => {
          const details = explainError(error);
          log.warn({ method }, details);
          // After UNAVAILABLE, a sidecar assumes that the call may still take effect, and repeats it.
          const code = error instanceof DriverError ? error.code : 'UNAVAILABLE';
          reply({ code: grpc.status[code], details });
        },
      );
  };
}

export const IDENTITY: Service = {
  GetPluginInfo: () => ({ name: DRIVER, vendorVersion: VERSION }),
  GetPluginCapabilities: () => ({
    capabilities: [
      { service: { type: 'CONTROLLER_SERVICE' } },
      { service: { type: 'VOLUME_ACCESSIBILITY_CONSTRAINTS' } },
      { volumeExpansion: { type: 'ONLINE' } },
    ],
  }),
  Probe: () => ({ ready: { value: true } }),
};

/** Returns a name that Kubernetes and dmiod accept. A CSI name can have 128 arbitrary characters. */
export function toObjectName(text: string): string {
  if (/^[a-z0-9]([a-z0-9-]{0,55}[a-z0-9])?$/.test(text) && text !== 'incoming') return text;
  return `x${createHash('sha256').update(text).digest('hex').slice(0, 40)}`;
}

export const required = z.string({ error: 'is required' }).min(1, 'is required');
export const objectName = required.transform(toObjectName);
/** The CSI message CapacityRange, in which 0 means that a bound is not given. */
export const capacityRange = z.object({
  requiredBytes: z.number().nonnegative().default(0),
  limitBytes: z.number().nonnegative().default(0),
});

/** The CSI message VolumeCapability, restricted to what the driver supports. */
export const capability = z
  .object({
    block: z.object({}).optional(),
    mount: z
      .object({
        fsType: z
          .enum(['', 'ext4', 'xfs'], 'the filesystem must be ext4 or xfs')
          .optional()
          .transform((type) => (type === 'xfs' ? type : 'ext4')),
        mountFlags: z.array(z.string()).default([]),
      })
      .optional(),
    accessMode: z.object({
      mode: z
        .string()
        .startsWith('SINGLE_NODE_', 'only ReadWriteOnce and ReadWriteOncePod are supported'),
    }),
  })
  .refine(({ block, mount }) => (block ?? mount) !== undefined, 'block or mount is required');
export type Capability = z.output<typeof capability>;
