// The form of a call from the control thread to a running device (rpc.ts).
import type { ControlError } from '../../../core/control/error.ts';
import type { BuiltDevice } from './build-device.ts';

/** Completes a call. A handler calls exactly one of these methods, once. */
export interface RpcReply<V> {
  done(value: V): void;
  reject(error: ControlError): void;
}

/** A handler may throw a ControlError instead of calling `reply.reject`. */
export type CallHandler<A, V> = (parts: BuiltDevice, args: A, reply: RpcReply<V>) => void;

/** Gives a handler the types of its arguments and its result, from which those of `Runner.call` derive. */
export function defineCall<A, V = void>(handler: CallHandler<A, V>): CallHandler<A, V> {
  return handler;
}
