/**
 * Every HTTP client treats a redirect as a failure. fetch() would repeat a POST as a GET without a body after status
 * 301, 302 or 303 ("HTTP-redirect fetch" in the Fetch standard), so a success would not mean that the request arrived.
 */

/**
 * Describes a reply to a request for `url`, or returns null if the reply is no redirect. The text names only the
 * scheme, host and port of the new location, because the other parts of a URL can contain a secret.
 * @param location the reply's Location header
 */
export function describeRedirect(
  url: string | URL,
  status: number,
  location: string | null | undefined,
): string | null {
  if (status < 300 || status > 399 || typeof location !== 'string') return null;
  const origin = URL.parse(location, String(url))?.origin ?? 'null';
  const path = origin === new URL(url).origin ? 'another path at ' : '';
  const target = origin === 'null' ? 'an invalid location' : path + origin;
  return `HTTP status ${status} redirects to ${target}, and dmiod follows no redirects`;
}
