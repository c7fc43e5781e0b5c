/** Tries out the witness for `dmiod --check-config` and `dmio doctor`. */
import { getErrorMessage } from '../../core/control/error.ts';
import type { WitnessCheck } from '../../core/control/status.ts';
import { isLoopback } from '../nbd/server/address.ts';
import type { WitnessConfig } from '../nbd/remote/peers.ts';
import { WitnessError } from './endpoint.ts';
import { connectMember } from './etcd.ts';

/** Tries a write on a new connection to each endpoint, without changing anything. Never rejects. */
export async function checkWitness(config: WitnessConfig | null): Promise<WitnessCheck[]> {
  if (config === null) return [];
  const checks = await Promise.all(config.urls.map((url) => checkMember(config, url)));
  return [...checks, ...config.urls.filter(isExposed).map(warnOfPlainHttp)];
}

async function checkMember(config: WitnessConfig, url: string): Promise<WitnessCheck> {
  try {
    await connectMember(config, url, 0);
    return { result: 'ok', message: `${url} accepts reads and writes` };
  } catch (error) {
    const mayBeOutage = error instanceof WitnessError && error.mayBeOutage;
    return { result: mayBeOutage ? 'down' : 'misconfigured', message: getErrorMessage(error) };
  }
}

function isExposed(url: string): boolean {
  const { protocol, hostname } = new URL(url);
  return protocol === 'http:' && !isLoopback(hostname.replace(/^\[(.*)\]$/, '$1'));
}

function warnOfPlainHttp(url: string): WitnessCheck {
  const message = `the witness ${url} does not use TLS, so anyone on the network can make a host serve stale data. Use https:// with client certificates`;
  return { result: 'insecure', message };
}
