import { Export } from '../../../core/export/export.ts';
import { createNodeLoop } from '../../../daemon/host/os/timing.ts';
import { ProtocolErrorReporter } from '../../../daemon/nbd/server/protocol-errors.ts';
import { MemoryDevice } from '../../support/fakes/memory-device.ts';

it('reports at most three clients per device and day', () => {
  const reports: string[] = [];
  const reporter = new ProtocolErrorReporter((device, client) =>
    reports.push(`${device} ${client}`),
  );
  const device = new MemoryDevice({ loop: createNodeLoop(), sectors: 8 });
  const drop = (name: string, address: string, hour: number): void => {
    const identity = { kind: 'tcp', address, credentials: null, tls: null } as const;
    const connection = { identity, peer: address, target: new Export({ name, device }) };
    reporter.onConnected(connection);
    reporter.onClosed(connection, 'invalid-magic', hour * 3_600_000);
  };
  for (let hour = 0; hour < 24; hour += 1) drop('a', `::${hour + 1}`, hour);
  drop('b', '::1', 23);
  drop('a', '::1', 24);
  expect(reports).toEqual(['a ::1', 'a ::2', 'a ::3', 'b ::1', 'a ::1']);
});
