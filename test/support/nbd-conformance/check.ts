/*
 * Defines a conformance check: a test of one MUST or SHOULD rule of the NBD specification
 * (doc/proto.md in the NetworkBlockDevice/nbd repository).
 */

import type { Endpoint } from './client.ts';

export interface ProtocolCheck {
  readonly level: 'MUST' | 'SHOULD';
  /** The section of the specification that states the rule. */
  readonly section: string;
  /** Describes the behavior of a conforming server. */
  readonly text: string;
  /**
   * Throws ProtocolViolation if the server breaks the rule, or NotSupported if the rule does not
   * apply.
   */
  run(endpoint: Endpoint): Promise<void>;
}

type CheckBody = (endpoint: Endpoint) => Promise<void>;

export const must = (section: string, text: string, run: CheckBody): ProtocolCheck => {
  return { level: 'MUST', section, text, run };
};
export const should = (section: string, text: string, run: CheckBody): ProtocolCheck => {
  return { level: 'SHOULD', section, text, run };
};
