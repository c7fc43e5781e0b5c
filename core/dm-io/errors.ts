/*
 * The exceptions of the dm-io library. Both report misuse by the caller. I/O errors are never
 * thrown: they are reported through the error bits of the request.
 */

import { ERRNO } from '../base/errno.ts';

/**
 * Reports an invalid argument. The library throws this before starting any I/O or changing any
 * state. `argument` names the offending value from the caller's point of view, for example `rw`,
 * `regions`, `regions[3].sector` or `vecs[0].length`.
 */
export class DmIoArgumentError extends Error {
  override readonly name = 'DmIoArgumentError';
  readonly errno = ERRNO.EINVAL;
  readonly argument: string;

  constructor(argument: string, message: string) {
    super(`${argument}: ${message}`);
    this.argument = argument;
  }
}

/**
 * Reports a synchronous call that would deadlock. Either the call was made from a completion
 * callback, or the devices cannot complete I/O while the calling thread is blocked.
 */
export class DmIoWaitError extends Error {
  override readonly name = 'DmIoWaitError';
  readonly errno = ERRNO.EDEADLK;
  /**
   * True while the request is still in flight. The caller must not reuse the request's memory until
   * the library sets this to false.
   */
  inFlight: boolean;

  constructor(message: string, inFlight: boolean) {
    super(message);
    this.inFlight = inFlight;
  }
}
