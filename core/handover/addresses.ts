/*
 * Translates the NBD URIs of another host into URIs for this host, so that an operator has to name
 * only one address: the URI in `dmio create --forward`.
 */
import { formatUri, parseNbdUri, type NbdUri } from '../nbd/uri.ts';

/**
 * Returns the URI by which this host reaches the export that a peer calls `theirs`. `via` is the
 * URI by which this host reaches that peer. Returns `theirs` if either text is not an NBD URI.
 *
 * - A Unix socket or loopback address means the peer's own host, unless the peer is on this host.
 * - TLS connections use the keys or certificates of `via`, because files belong to one host.
 */
export function translateUri(theirs: string, via: string): string {
  const [target, peer] = [parseNbdUri(theirs), parseNbdUri(via)];
  if (typeof target === 'string' || typeof peer === 'string') return theirs;
  const isPeer =
    (isLocal(target) && !isLocal(peer)) ||
    JSON.stringify(target.address) === JSON.stringify(peer.address);
  const translated = isPeer
    ? { ...target, address: peer.address, tls: peer.tls ?? target.tls }
    : {
        ...target,
        tls: target.tls && { ...(peer.tls ?? target.tls), serverName: target.tls.serverName },
      };
  return formatUri(translated) === formatUri(target) ? theirs : formatUri(translated);
}

/** Returns the URI of another export on the server of `uri`, or null if `uri` is not an NBD URI. */
export function withExportName(uri: string, exportName: string): string | null {
  const parsed = parseNbdUri(uri);
  return typeof parsed === 'string' ? null : formatUri({ ...parsed, exportName });
}

function isLocal({ address }: NbdUri): boolean {
  return address.kind === 'unix' || /^(?:localhost|::1|127(?:\.\d+){3})$/i.test(address.host);
}
