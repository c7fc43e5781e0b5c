/**
 * Finds access settings that are valid but have no effect. They are no errors, because a device can be
 * created after its rules, and because attached devices need their daemon to start.
 */
import { formatAddress, type ListenAddress } from '../../nbd/server/address.ts';
import type { Config } from './schema.ts';

/**
 * Returns a message for each `[device.NAME]` section without a device, and for each TCP address in
 * `addresses` if neither a rule nor a credential could admit a client there.
 */
export function listAccessWarnings(
  config: Config,
  addresses: readonly ListenAddress[],
  hasDevice: (name: string) => boolean,
): string[] {
  const unknown = Object.keys(config.device).filter((name) => !hasDevice(name));
  const closed = canAdmitTcp(config) ? [] : addresses.filter(({ kind }) => kind === 'tcp');
  return [
    ...unknown.map(
      (name) =>
        `[device.${name}] has no effect, because no device has that name. Correct the name, or create the device`,
    ),
    ...closed.map(
      (address) =>
        `${formatAddress(address)} refuses all clients. Name them at the top of the configuration file, as in ` +
        'allow = ["uid:0", "address:IP"], or open the server with allow = ["anyone"]',
    ),
  ];
}

function canAdmitTcp(config: Config): boolean {
  const { tls, allow, 'allow-read': allowRead } = config;
  const rules = [config, ...Object.values(config.device)].flatMap((section) => [
    ...(section.allow ?? []),
    ...(section['allow-read'] ?? []),
  ]);
  if (rules.some((rule) => !/^[ug]id:/.test(rule))) return true;
  if (allow !== undefined || allowRead !== undefined) return false;
  if (tls === undefined || tls.mode === 'off') return false;
  return tls['psk-file'] !== undefined || tls['verify-clients'] === true;
}
