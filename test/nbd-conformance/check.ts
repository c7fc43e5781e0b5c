import type { Endpoint } from './client.ts';

export interface ProtocolCheck {
  readonly level: 'MUST' | 'SHOULD';
  /** Of doc/proto.md. */
  readonly section: string;
  /** What a server that conforms does. */
  readonly text: string;
  /** Throws Breach, or NotSupported. */
  run(endpoint: Endpoint): Promise<void>;
}

type CheckBody = (endpoint: Endpoint) => Promise<void>;

export const must = (section: string, text: string, run: CheckBody): ProtocolCheck => {
  return { level: 'MUST', section, text, run };
};
export const should = (section: string, text: string, run: CheckBody): ProtocolCheck => {
  return { level: 'SHOULD', section, text, run };
};
