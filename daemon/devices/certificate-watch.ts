// Finds the certificates and revocation lists that a device depends on, and that expire soon.
import { checkValidities, type Validity } from '../../core/control/certificates.ts';
import { isLegDeviceName } from '../../core/control/leg-name.ts';
import type { Condition, DeviceStatus } from '../../core/control/status.ts';
import { parseNbdUri, type NbdUri } from '../../core/nbd/uri.ts';
import { connectNbd } from '../nbd/remote/connect.ts';
import { getConnectTimeoutMs } from '../nbd/remote/dialer.ts';
import { getHostName } from '../nbd/remote/peers.ts';
import { getServerKey, listValidities } from '../nbd/remote/validities.ts';

const PROBE_INTERVAL_MS = 60_000;

export class CertificateWatch {
  private readonly probedAtMs = new Map<string, number>();

  /** Returns the conditions for the legs of a device, and for `own`, the credentials of this host's server. */
  listConditions(device: DeviceStatus, own: readonly Validity[]): Condition[] {
    const nowMs = Date.now();
    const legs = device.leg === undefined ? device.legs.map(({ leg }) => leg) : [device.leg];
    const ofLegs = legs.flatMap((leg) => {
      const uri = leg.startsWith('nbds') ? parseNbdUri(leg) : '';
      if (typeof uri === 'string') return [];
      const found = checkValidities(listValidities(uri), { leg }, nowMs);
      if (found.length > 0) this.probe(uri);
      return found;
    });
    // Only peers use the device of a leg file, and they need no certificate.
    if (isLegDeviceName(device.name)) return ofLegs;
    return [...checkValidities(own, { host: getHostName() }, nowMs), ...ofLegs];
  }

  /**
   * Repeats the TLS handshake in the background, without opening the export. The connections of a leg
   * can last for months, so the warning would otherwise outlast the renewal.
   */
  private probe(uri: NbdUri): void {
    const key = getServerKey(uri);
    if (performance.now() - (this.probedAtMs.get(key) ?? -Infinity) < PROBE_INTERVAL_MS) return;
    this.probedAtMs.set(key, performance.now());
    const discovery = { selectExport: () => undefined };
    connectNbd(uri, getConnectTimeoutMs(uri), undefined, discovery).connected.then(
      ({ socket }) => socket.destroy(),
      () => undefined,
    );
  }
}
